"""The result of a window has the start and the end of that window, wherever it is read."""

import csv
import json
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.window_results import HOUR_NS, hourly_result
from meshfold.connectors import Setup
from meshfold.core.errors import Rejected
from meshfold.testing import SimulatedMesh
from meshfold_native import pack_events, unpack_events

pytestmark = pytest.mark.slow

READINGS = mf.route("depot/fuel/readings", float, retention="7d")
HOURS = mf.route("depot/fuel/hours", float, retention="7d")
HIGH = mf.route("depot/fuel/high", float, retention="7d")
LIVE = mf.route("depot/fuel/live", float)


def hours(event: mf.Event[Any]) -> tuple[float | None, ...]:
    return tuple(None if ns is None else ns / HOUR_NS for ns in (event.window_start, event.window_end))


def hourly(pipe: Any) -> Any:
    return pipe.tumbling_window("1h", aggregate=mf.mean())


@pytest.mark.parametrize(
    ("build", "wanted"),
    [
        (hourly, [(22, 23)]),
        (lambda pipe: pipe.hopping_window("2h", "1h", aggregate=mf.mean()), [(21, 23), (22, 24)]),
        (lambda pipe: pipe.calendar_window("1d", zone="Europe/Berlin", aggregate=mf.mean()), [(-1, 23)]),
        (lambda pipe: pipe.session_window("1h", aggregate=mf.mean()), [(22.25, 23.5)]),
        (lambda pipe: pipe.tumbling_window("1h", aggregate=sum), [(22, 23)]),
        (lambda pipe: hourly(pipe).filter(mf.value > 0).map(lambda mean: 2 * mean).distinct(), [(22, 23)]),
        (lambda pipe: hourly(pipe).results("first").filter(bool), [(22, 23)]),
        (lambda pipe: hourly(pipe).tumbling_window("1d", aggregate=mf.mean()), [(0, 24)]),
        (lambda pipe: hourly(pipe).sliding_count_window(3, aggregate=mf.mean()), [(None, None)]),
        (lambda pipe: hourly(pipe).map(mf.mean(3)), [(None, None)]),
        (lambda pipe: hourly(pipe).scan(mf.sum_()), [(None, None)]),
        (lambda pipe: pipe, [(None, None)] * 2),
    ],
)
def test_an_event_has_bounds_while_it_describes_one_window(
    build: Callable[[Any], Any], wanted: list[tuple[float | None, ...]]
) -> None:
    results: list[mf.Event[float]] = []
    with mf.Graph() as graph:
        build(graph.pipe(READINGS)).into(LIVE)
        graph.observe(LIVE, results.append)
        graph.publish_many(READINGS, [1.0, 3.0], times=[89 * HOUR_NS // 4, 90 * HOUR_NS // 4])
        graph.finish()
    assert list(map(hours, results)) == wanted


def test_a_packed_event_keeps_its_window() -> None:
    (event,) = unpack_events(HOURS, pack_events([hourly_result(HOURS, 22)]))
    assert hours(event) == (22, 23)


class RejectsOnce:
    def __init__(self) -> None:
        self.attempts: list[mf.Event[Any]] = []

    async def open(self, setup: Setup) -> None:
        pass

    async def write(self, events: Sequence[mf.Event[Any]], offset: bytes) -> None:
        self.attempts += events
        if len(self.attempts) == 1:
            raise Rejected("not now")

    async def close(self) -> None:
        pass


async def test_the_bounds_reach_other_nodes_later_pipelines_dead_letters_and_exports(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    depot, office = await mesh.start("depot", "office")
    live: list[mf.Event[float]] = []
    depot.bridge.graph.observe(LIVE, live.append)
    await hourly(depot.pipe(READINGS)).into(HOURS, name="hours").ready()
    await depot.pipe(HOURS).filter(mf.value > 0).into(HIGH, name="high").ready()
    await depot.pipe(HOURS).into(LIVE, name="live").ready()
    await depot.sink("table", sink := RejectsOnce(), of=HIGH).ready()
    for hour in (22, 23):
        await depot.publish(READINGS, 1.0, time=hour * HOUR_NS)
    await mesh.until(lambda: sink.attempts and live)
    await mesh.advance(2)
    await mesh.command("consumer redrive table")
    await mesh.until(lambda: len(sink.attempts) == 2)
    past = await office.history(HIGH)
    assert list(map(hours, [*live, *sink.attempts, *past])) == [(22, 23)] * 4

    (row,) = past.to_arrow().select(["window_start", "window_end"]).to_pylist()
    assert list(row.values()) == [datetime(1970, 1, 1, hour, tzinfo=UTC) for hour in (22, 23)]
    for name in ("hours.csv", "hours.jsonl"):
        await office.export(HOURS, tmp_path / name)
    for row in (
        *csv.DictReader((tmp_path / "hours.csv").read_text().splitlines()),
        json.loads((tmp_path / "hours.jsonl").read_text()),
    ):
        assert row["window_start"] == "1970-01-01T22:00:00.000000000Z"
        assert row["window_end"] == "1970-01-01T23:00:00.000000000Z"
    assert "window_end" not in (await office.history(READINGS)).to_arrow().column_names

    watch = f"route watch {HOURS.text} --count 1"
    line = (await mesh.command(watch)).out
    assert "window 1970-01-01T22:00:00.000000000Z to 1970-01-01T23:00:00.000000000Z" in line
    document = json.loads((await mesh.command(f"{watch} --json")).out)
    assert (document["window_start"], document["window_end"]) == (22 * HOUR_NS, 23 * HOUR_NS)
