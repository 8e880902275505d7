"""Both ends of a link count what does not cross, and `verify` compares what was published with
what can be read.
"""

import os
from collections.abc import Iterable
from typing import Any

import pytest

from mesh.tests.support.storing import COUNTS, collect, store, values
from meshfold.core import Route, Schema, route
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

PICTURES = route("edge", "gate", "picture", schema=Schema.bytes(), retention="7d")
SMALL = 'retention_bytes = "1MiB"'


async def linked(mesh: SimulatedMesh, options: str = "") -> SimulatedMesh:
    centre = await mesh.add_site("centre")
    await mesh.start("edge")
    await mesh.link(centre, routes=["edge/>"], options=f'copy_retention = "30d"\n{options}')
    await mesh.advance(10)
    return centre


async def run_producer(
    mesh: SimulatedMesh, items: Iterable[Any], retention: str, r: Route[Any] = COUNTS
) -> None:
    edge = await mesh.restart("edge")
    bridge = edge.bridge.share(r.with_options(retention=retention))
    for item in items:
        await store(edge, bridge, [item])


async def verdict_of(mesh: SimulatedMesh) -> tuple[int, str, int, int]:
    result = await mesh.command("link verify --json", check=False)
    ((row,),) = (link["routes"] for link in result.json["links"])
    return result.code, row["result"], row["published"], row["readable"]


async def row_of(mesh: SimulatedMesh) -> Any:
    other = "local" if mesh.name == "centre" else "centre"
    (row,) = (await mesh.command(f"link show {other} --json")).json["routes"]
    return row


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("before", "after"),
    [(0, 1), *(pytest.param(*case, marks=pytest.mark.slow) for case in ((2, 1), (2, 0), (0, 0)))],
)
async def test_whole_runs_that_expire_before_the_link_sees_them_are_counted_at_both_ends(
    simulated_mesh: SimulatedMesh, before: int, after: int
) -> None:
    mesh = simulated_mesh
    centre = await linked(mesh)
    if before:
        await run_producer(mesh, range(before), "1m")
        await mesh.advance(10)
        assert await verdict_of(mesh) == await verdict_of(centre) == (0, "equal", before, before)
    await mesh.stop("link-1")
    assert (await mesh.command("link verify", check=False)).code == 1
    await run_producer(mesh, range(3), "1m")
    await mesh.advance(120)
    await run_producer(mesh, range(after), "1m")
    await mesh.restart("link-1")
    await mesh.advance(20)
    expected = (1, "gaps", before + 3 + after, before + after)
    assert await verdict_of(mesh) == await verdict_of(centre) == expected
    assert (await row_of(centre))["skipped"] == 3


async def test_events_that_expire_before_a_new_journal_lists_their_route_are_counted(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.start("edge")
    await run_producer(mesh, range(2), "1m")
    await mesh.advance(120)
    centre = await mesh.add_site("centre")
    await mesh.link(centre, routes=["edge/>"])
    await mesh.stop("link-1")
    (journal,) = mesh.folder("link-1").rglob("journal.db")
    journal.unlink()
    await run_producer(mesh, range(3), "1m")
    await mesh.advance(120)
    await run_producer(mesh, range(1), "1m")
    await mesh.restart("link-1")
    await mesh.advance(20)
    assert await verdict_of(mesh) == await verdict_of(centre) == (1, "gaps", 4, 1)


async def test_what_had_expired_before_there_was_a_link_is_no_loss(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    bridge = edge.bridge.share(COUNTS.with_options(retention="1m"))
    await store(edge, bridge, [1, 2])
    await mesh.advance(120)
    await mesh.link(await mesh.add_site("centre"), routes=["edge/>"])
    await store(edge, bridge, [3])
    await mesh.advance(20)
    assert await verdict_of(mesh) == (0, "equal", 1, 1)


async def test_events_that_wait_for_a_full_journal_are_backlog_and_are_counted_when_they_expire(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    centre = await linked(mesh, SMALL)
    with mesh.disconnect("relay"):
        await run_producer(mesh, (os.urandom(100_000) for _ in range(20)), "3m", PICTURES)
        await mesh.advance(40)
        assert (await row_of(mesh))["backlog"] == 20
        await mesh.advance(240)
    await mesh.advance(90)
    for site in (mesh, centre):
        row = await row_of(site)
        assert (row["delivered"], row["skipped"], row["backlog"]) == (11, 9, 0)


async def test_a_backlog_of_small_events_that_fits_the_journal_fits_the_mirror(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    centre = await linked(mesh, SMALL)
    edge = await mesh.restart("edge")
    bridge = edge.bridge.share(COUNTS)
    await mesh.advance(10)
    await centre.command(f"route retention {COUNTS.text}@local --bytes 1MiB --yes")
    with mesh.disconnect("relay"):
        for number in range(720):
            await store(edge, bridge, [number])
            await mesh.advance(0.3)
    await bridge.reached("replicated", 60)
    await mesh.advance(10)
    reader = await centre.start("reader")
    events = collect(reader, COUNTS.at_site(mesh.name))
    reader.bridge.read(COUNTS.at_site(mesh.name), since="first")
    await mesh.until(lambda: values(events) == list(range(720)))


async def test_the_history_of_a_lost_mirror_has_a_gap_until_its_link_returns(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    centre = await linked(mesh)
    office = await centre.start("office")
    await run_producer(mesh, range(3), "7d")
    await mesh.advance(20)
    mirror = COUNTS.with_options(retention="7d").at_site("local")
    await centre.stop("link-1")
    for _ in range(2):
        centre.wipe_broker()
        await mesh.advance(10)
        assert [(gap.reason, gap.events) for gap in (await office.history(mirror)).gaps] == [("lost", None)]
    await centre.start("link-1")
    await mesh.advance(20)
    past = await office.history(mirror)
    assert (values(past), past.gaps) == ([0, 1, 2], ())
