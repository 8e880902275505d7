"""Random outages of tags and of their gateway, against a model that looks at each second by itself."""

import math
import time
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from random import Random
from statistics import fmean
from typing import Any

import pytest

import meshfold as mf
from meshfold.connectors import Reading
from meshfold.core import time_weighted_mean
from meshfold.core.sensors import ChangeFilter
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

S = 10**9
WIDTH, DELAY, SECONDS = 10, 6, 150
TAGS: tuple[str, ...] = ("polled", "quiet", "healthy")
FILE = """format = "meshfold-network/1"
name = "line"
connections = [
  { source = "raw", sink = "band.in" }, { source = "band.out", sink = "changes" },
  { source = "raw", sink = "thin.in" }, { source = "thin.out", sink = "samples" },
  { source = "raw", sink = "alarm.in" }, { source = "alarm.out", sink = "alarms" },
  { source = "raw", sink = "window.in" }, { source = "window.out", sink = "means" },
]
routes.raw = { address = "site/line/raw", schema = "float", retention = "1d" }
routes.changes = { address = "site/line/changes", schema = "float", retention = "1d" }
routes.samples = { address = "site/line/samples", schema = "float", retention = "1d" }
routes.means = { address = "site/line/means", schema = "float", retention = "1d" }
routes.alarms = { address = "site/line/alarms", schema = "bool", retention = "1d" }
actors.band = { use = "deadband", config.by = 1 }
actors.thin = { use = "resample", config.every = 5 }
actors.alarm = { use = "hysteresis", config = { low = 80, high = 90, high_for = "5500ms" } }
actors.window = { use = "window", config = { width = "10s", aggregate = "time_weighted_mean", empty = true } }
[sources.meter]
into = "raw"
"""
POLLER = 'use = "modbus"\nconfig = { url = "tcp://plc", tags = [{ key = "a", holding = 0, type = "int16" }] }'
REPLAYING = 'use = "mqtt"\nconfig = { url = "mqtt://plc.local", topics = ["#"] }'
RAW, CHANGES, SAMPLES, MEANS = (
    mf.route(f"site/line/{name}", float, retention="1d") for name in ("raw", "changes", "samples", "means")
)
ALARMS = mf.route("site/line/alarms", bool, retention="1d")
LATER = mf.route("centre/line/means", float, retention="1d")
FILTERED = mf.route("centre/line/changes", float, retention="1d")


@dataclass
class Tag:
    #: its value in each second, or None if that was not measured
    values: list[float | None] = field(default_factory=list[float | None])

    def means(self) -> list[float]:
        windows = (self.values[start : start + WIDTH] for start in range(0, SECONDS, WIDTH))
        return [fmean([value for value in own if value is not None] or [float("nan")]) for own in windows]

    def runs(self) -> list[tuple[int, int, float | None]]:
        runs = (list(run) for _, run in groupby(enumerate(self.values), lambda pair: pair[1]))
        return [(run[0][0], run[-1][0] + 1, run[0][1]) for run in runs]

    def alarms(self) -> list[tuple[int, bool]]:
        changes, high_s = [(0, False)], 0
        for second, value in enumerate(self.values):
            if value is not None:
                high_s = high_s + 1 if value >= 90 else 0
                if (value <= 80) if changes[-1][1] else (high_s == DELAY):
                    changes.append((second, not changes[-1][1]))
        return changes


def means_of(values: mf.Pipeline[float, Any]) -> mf.Pipeline[float, Any]:
    return values.tumbling_window("10s", aggregate=time_weighted_mean(), empty=True)


async def start(mesh: SimulatedMesh, folder: Path, source: str = POLLER) -> Node:
    (folder / "line.toml").write_text(FILE + source)
    _, centre = await mesh.start(("site", folder / "line.toml"), "centre")
    await mesh.advance(2 * WIDTH - time.time() % WIDTH)
    return centre


async def run_plant(mesh: SimulatedMesh, random: Random, start_s: int) -> dict[str, Tag]:
    tags = {name: Tag() for name in TAGS}
    meter = mesh.gateway("site").source("meter")
    stop_s, offline_s = random.randrange(20, 90), random.randrange(20, 110)
    down = range(stop_s, stop_s + random.randrange(15, 30))
    is_crash = random.random() < 0.5
    levels = dict.fromkeys(TAGS, 95.0)
    offline = None
    for second in range(SECONDS):
        await mesh.advance(max(0, start_s + second + 0.001 - time.time()))
        if second == offline_s:
            offline = mesh.disconnect("site")
        elif second == offline_s + 25 and offline is not None:
            offline.end()
        if second == down.start and is_crash:
            meter.send(0.0, key="last")
            await mesh.advance(0.3)
            mesh.kill("site")
        elif second == down.start:
            await mesh.stop("site")
        elif second == down.stop - 10:
            mesh.launch("site")
        for name, tag in tags.items():
            before = tag.values[-1] if second else None
            if random.random() < 0.1:
                levels[name] = random.choice([70.0, 85.0, 95.0, 99.0])
            is_bad = (
                name != "healthy" and 0 < second < SECONDS - 1 and random.random() < (0.1 if before else 0.7)
            )
            tag.values.append(None if is_bad or second in down else levels[name])
            if is_bad and second not in down and (before or name == "polled"):
                meter.send(Reading(key=name, quality="bad"))
            elif tag.values[-1] and (name == "polled" or levels[name] != before):
                meter.send(levels[name], key=name)
    await mesh.advance(240)
    return tags


@pytest.mark.seeds([0], new=16)
async def test_no_stage_holds_a_value_that_was_not_measured(
    mesh: SimulatedMesh, tmp_path: Path, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    centre = await start(mesh, tmp_path)
    means_of(centre.pipe(CHANGES).distinct()).into(LATER)
    centre.pipe(RAW).filter(ChangeFilter(1)).into(FILTERED)
    await mesh.advance(WIDTH)
    start_s = round(time.time())
    tags = await run_plant(mesh, Random(seed), start_s)

    def second_of(time_ns: int | None) -> int:
        assert time_ns is not None
        return (time_ns + S // 4) // S - start_s

    for name, tag in tags.items():
        routes: list[mf.Route[Any]] = [RAW, MEANS, LATER, CHANGES, FILTERED, SAMPLES, ALARMS]
        past = {r: await centre.history(r, key=name, until=(start_s + SECONDS) * S) for r in routes}
        backtest = past[RAW].through(lambda graph: means_of(graph.pipe(RAW)).into(LATER))[LATER]
        for means in (past[MEANS], past[LATER], backtest):
            expected = tag.means()[: len(means) if means is backtest else None]
            # A window that begins with an outage has a few milliseconds of the value before it.
            for number, (event, mean) in enumerate(zip(means, expected, strict=True)):
                edge = tag.values[number * WIDTH - 1] if math.isnan(mean) else None
                assert event.value == pytest.approx(edge or mean, abs=0.5, nan_ok=True), (name, means, number)
        timed = {r: [(second_of(event.time), event.value) for event in past[r]] for r in routes}
        assert timed[CHANGES] == [(since, value) for since, _, value in tag.runs() if value], name
        assert timed[FILTERED] == timed[CHANGES], name
        assert timed[ALARMS] == tag.alarms(), name
        assert all(tag.values[second] == value for second, value in timed[SAMPLES])
        for history in past.values():
            assert not any("STATE_PARTIAL" in event.taints for event in history)
            assert {gap.reason for gap in history.gaps} == {"not_measured"}
            shown = {at for gap in history.gaps for at in range(second_of(gap.since), second_of(gap.until))}
            assert shown == {at for at, value in enumerate(tag.values) if value is None}, (name, history)
    assert "may be incomplete" not in caplog.text
    assert "gaps" not in (await mesh.command("status", check=False)).out
    result = (await centre.history(LATER, key="quiet"))[tags["quiet"].values.index(None) // WIDTH]
    assert "were not measured" in (await mesh.command(f"why {result.id}")).out


async def test_a_source_that_can_replay_records_no_downtime(mesh: SimulatedMesh, tmp_path: Path) -> None:
    centre = await start(mesh, tmp_path, REPLAYING)
    mesh.gateway("site").source("meter").send(95.0, key="quiet")
    await mesh.advance(5)
    await mesh.restart("site")
    await mesh.advance(5)
    # So does the `http` source with a cursor report that a poll has failed.
    mesh.gateway("site").source("meter").send(Reading(quality="bad"))
    await mesh.advance(60)
    means = await centre.history(MEANS)
    assert ({event.value for event in means}, means.gaps) == ({95.0}, ())


async def test_bad_readings_give_only_the_gaps_that_they_state(mesh: SimulatedMesh, tmp_path: Path) -> None:
    centre = await start(mesh, tmp_path)
    meter = mesh.gateway("site").source("meter")
    meter.send(95.0, key="quiet")
    meter.send(Reading(key="without a clock", time=1, quality="bad"))
    meter.send(Reading(quality="bad", follows_loss=True))
    await mesh.advance(2)
    gaps = {(gap.reason, gap.key) for gap in (await centre.history(RAW)).gaps}
    assert gaps == {("not_measured", "without a clock"), ("source", None)}


async def test_a_source_that_never_returns_after_a_crash_is_not_held(
    mesh: SimulatedMesh, tmp_path: Path
) -> None:
    centre = await start(mesh, tmp_path)
    means_of(centre.pipe(RAW).key_by(lambda _: "oven")).into(LATER)
    mesh.gateway("site").source("meter").send(95.0, key="quiet")
    await mesh.advance(9)
    mesh.kill("site")
    await mesh.advance(30)

    async def without_source(node: Node, stop: Any) -> None:
        await stop.wait()

    await mesh.start(("site", without_source))
    await mesh.advance(30)
    assert [str(event.value) for event in await centre.history(LATER)][:4] == ["95.0", "nan", "nan", "nan"]


async def test_history_ends_the_outages_of_more_tags_than_it_lists(
    mesh: SimulatedMesh, tmp_path: Path
) -> None:
    centre = await start(mesh, tmp_path)
    meter = mesh.gateway("site").source("meter")
    for quality in ("bad", "good"):
        for number in range(300):
            meter.send(Reading(1.0, key=str(number), quality=quality))
        await mesh.advance(2)
        assert {gap.until is None for gap in (await centre.history(RAW)).gaps} == {quality == "bad"}
    assert not (await centre.history(RAW, since=time.time_ns())).gaps
