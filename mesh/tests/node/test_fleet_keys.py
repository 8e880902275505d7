"""A reader of a fleet keeps the tags of each gateway apart: in state, partitions, results and queries."""

from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.writing import indexer

TAGS = mf.route("{site}/line/tags", float, retention="1d")
LIMITS = mf.route("office/line/limits", float, retention="1d")
COPIES = mf.route("office/line/copies", float, retention="1d")
RESULTS = mf.route("office/line/results", float, retention="1d")
READINGS = {
    (site, tag): 100.0 * number + place
    for number, site in enumerate(("site-1", "site-2", "site-3"))
    for place, tag in enumerate(("load", "celsius", "speed"))
}

pytestmark = pytest.mark.slow


async def _publish(mesh: SimulatedMesh, rounds: int) -> None:
    sites = {node.name: node for node in await mesh.start("site-1", "site-2", "site-3")}
    for _ in range(rounds):
        for (site, tag), number in READINGS.items():
            await sites[site].publish(TAGS.of(site), number, key=tag)
        await mesh.advance("1s")
    await mesh.advance("3s")


def _values(latest: Any) -> dict[Any, float]:
    return {full_key: event.value for full_key, event in latest.items()}


async def test_queries_select_by_device_and_by_key(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(indexer, "BLOCK_BYTES_MIN", 256)
    office = await simulated_mesh.start("office")
    await office.pipe(TAGS).map(mf.value).into(COPIES).ready()
    await _publish(simulated_mesh, 8)
    for route in (TAGS, COPIES):
        for device, key in (
            (None, None),
            ("site-2", None),
            (None, "load"),
            ("site-2", "load"),
            ("load", None),
        ):
            expected = {
                pair: number
                for pair, number in READINGS.items()
                if device in (None, pair[0]) and key in (None, pair[1])
            }
            assert _values(await office.latest(route, device=device, key=key)) == expected
            history = await office.history(route, device=device, key=key)
            assert sorted(event.value for event in history) == sorted([*expected.values()] * 8)
    await office.export(TAGS, tmp_path / "tags.csv", device="site-2", key="speed")
    head, row, *_ = (line.split(",") for line in (tmp_path / "tags.csv").read_text().splitlines())
    assert (head[1:4], row[1:4]) == (["device", "key", "value"], ["site-2", "speed", "102.0"])


@pytest.mark.soak_variants
@pytest.mark.parametrize("readings", [TAGS, COPIES], ids=["placeholder", "results"])
async def test_a_partitioned_table_reaches_every_reading_that_it_applies_to(
    simulated_mesh: SimulatedMesh, readings: mf.Route[float]
) -> None:
    def look_up(graph: mf.Graph) -> None:
        graph.pipe(readings).lookup_join(LIMITS, lambda _, limit: limit).into(RESULTS)

    office = await simulated_mesh.start("office")
    await office.pipe(TAGS).map(mf.value).into(COPIES).ready()
    await office.pipeline("limits", partitions=4, key_by={readings: None, LIMITS: None})(look_up).ready()
    table = {(None, None): 1.0, (None, "load"): 2.0, ("site-2", None): 3.0, ("site-2", "speed"): 4.0}
    for (device, key), limit in table.items():
        await office.publish(LIMITS, limit, device=device, key=key, until="broker")
    await _publish(simulated_mesh, 1)
    assert _values(await office.latest(RESULTS)) == {
        (site, tag): next(
            table[at] for at in ((site, tag), (site, None), (None, tag), (None, None)) if at in table
        )
        for site, tag in READINGS
    }
