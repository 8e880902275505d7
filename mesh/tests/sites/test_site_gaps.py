"""The ends of origins, and the gaps that no later frame reveals, cross a link."""

import asyncio
import time

import pytest

import meshfold as mf
from mesh.tests.durable.test_gaps import COPIES, SUMS, remove_outboxes, summing, sums, wait_for_sums
from mesh.tests.durable.test_retirements import store_report
from mesh.tests.support.store_faults import disk_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.entry import WITH_GAPS_SEQ
from meshfold_native import Gap, Report

pytestmark = pytest.mark.slow

COPY = COPIES.at_site("local")


async def linked_centre(mesh: SimulatedMesh, options: str = "") -> SimulatedMesh:
    centre = await mesh.add_site("centre")
    await mesh.link(centre, routes=[COPIES.text], options=options)
    return centre


async def begin_hour(mesh: SimulatedMesh) -> None:
    await mesh.skip(3660 - time.time() % 3600)
    await mesh.advance(10)


async def pass_minutes(mesh: SimulatedMesh, minutes: int) -> None:
    await mesh.skip(60 * minutes)
    await mesh.advance(40)


@pytest.mark.soak_variants
@pytest.mark.parametrize("place", ["journal", "store", "nowhere"])
async def test_the_last_events_of_a_stopped_producer_are_a_gap_if_they_expire_before_they_cross(
    simulated_mesh: SimulatedMesh, place: str
) -> None:
    mesh = simulated_mesh
    r = COPIES.with_options(retention="10m") if place == "store" else COPIES
    centre = await linked_centre(mesh, 'retention = "10m"' * (place == "journal"))
    office = await centre.start(summing(COPY, "1h"))
    await begin_hour(mesh)
    truck = await mesh.start("truck-1")
    await truck.publish(r, 1, until="replicated")
    await mesh.stop(truck)
    await mesh.advance(5)
    stopped = mesh if place == "store" else centre
    await stopped.stop("link-1")
    truck = await mesh.start("truck-1")
    await truck.publish(r, 2, until="broker")
    await mesh.stop(truck)
    await mesh.advance(5)
    await pass_minutes(mesh, 6)
    await pass_minutes(mesh, 15)
    await stopped.start("link-1")
    await mesh.advance(30)
    # The retirement only advances the time of storage, because the producer has stopped cleanly.
    await mesh.command("node retire truck-1")
    await pass_minutes(mesh, 60)
    assert await wait_for_sums(mesh, office, 1, None) == [3 if place == "nowhere" else "tainted"]


@pytest.mark.soak_variants
@pytest.mark.parametrize("fate", ["lost", "crossed before"])
async def test_appended_events_that_the_store_has_lost_are_a_gap_unless_they_had_crossed(
    simulated_mesh: SimulatedMesh, fate: str
) -> None:
    async def append(node: mf.Node, litres: int) -> None:
        await node.bridge.append(COPIES, [(litres, {})])
        await mesh.advance(3)

    mesh = simulated_mesh
    mesh.allow_failures("lost")
    centre = await linked_centre(mesh)
    office = await centre.start(summing(COPY, "1h"))
    await begin_hour(mesh)
    server = await mesh.start("server")
    await append(server, 1)
    await mesh.advance(10)
    if fate == "lost":
        await mesh.stop("link-1")
    (stream,) = disk_of(mesh).streams.values()
    first_seq = stream.last_seq + 1
    await append(server, 2)
    await mesh.stop(server)
    for seq in range(first_seq, stream.last_seq + 1):
        stream.remove(seq)
    remove_outboxes(mesh, "server")
    await mesh.advance(40)
    await mesh.restart("link-1")
    server = await mesh.start("server")
    await pass_minutes(mesh, 60)
    await append(server, 4)
    assert (await wait_for_sums(mesh, office, 1, None))[0] == ("tainted" if fate == "lost" else 3)


async def test_a_new_consumer_waits_for_an_offline_producer_whose_entries_have_expired(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    r = COPIES.with_options(retention="30d")
    centre = await linked_centre(mesh)
    truck, other = await mesh.start("truck-1", "truck-2")
    await begin_hour(mesh)
    await truck.publish(r, 1, until="replicated")
    await other.publish(r, 0)
    await centre.command(f"route retention {COPY.text} --for 30m --yes")
    with mesh.disconnect("truck-1"):
        await pass_minutes(mesh, 6)
        await begin_hour(mesh)
        await truck.publish(r, 2)
        await other.publish(r, 4, until="replicated")
        await pass_minutes(mesh, 12)
        office = await centre.start("office")
        fleet = office.pipe(COPY).key_by(lambda _: "fleet")
        fleet.tumbling_window("10m", aggregate=mf.sum_()).map(int).into(SUMS)
        await mesh.advance(10)
        assert await sums(office, None) == []
    assert await wait_for_sums(mesh, office, 1, None) == [6]


async def test_the_history_of_another_site_has_the_gaps_that_a_producer_has_reported(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    centre = await linked_centre(mesh)
    truck = await mesh.start("truck-1")
    office = await centre.start("office")
    await truck.publish(COPIES, 1, until="replicated")
    await mesh.advance(5)
    await store_report(truck, COPIES, WITH_GAPS_SEQ, Report().gap(Gap("source", 1, time.time_ns())).encode())
    await mesh.advance(5)
    assert [gap.reason for gap in (await office.history(COPY)).gaps] == ["source"]


@pytest.mark.soak_variants
@pytest.mark.parametrize("fault", ["revoked", "short journal"])
async def test_events_that_a_refill_of_a_copy_lacks_are_a_gap_unless_they_were_read(
    simulated_mesh: SimulatedMesh, fault: str
) -> None:
    mesh = simulated_mesh
    centre = await linked_centre(mesh, 'retention = "20s"' * (fault == "short journal"))
    office = await centre.start("office")
    truck, other = await mesh.start("truck-1", "truck-2")
    early = mf.route("office/tank/early", int, retention="7d")
    office.pipe(COPY).tumbling_window("1h", aggregate=mf.sum_()).map(int).into(early)
    await truck.publish(COPIES, 1, until="replicated")
    await mesh.stop(truck)
    await mesh.command("node retire truck-1 --nothing-unsent")
    await mesh.advance(90 if fault == "revoked" else 25)
    await other.publish(COPIES, 2, until="replicated")
    centre.wipe_broker()
    await mesh.advance(20)
    history = await office.history(COPY)
    assert (history.values, [gap.reason for gap in history.gaps]) == ([2], ["lost"])
    await summing(COPY, "1h")(office, asyncio.Event())
    await mesh.advance(5)
    await begin_hour(mesh)
    await other.publish(COPIES, 4, until="replicated")
    await begin_hour(mesh)
    assert await wait_for_sums(mesh, office, 2, None) == ["tainted", 4]
    first = (await office.history(early))[0]
    assert (first.value, "STATE_PARTIAL" in first.taints) == (3, False)


async def test_the_history_of_another_site_has_a_gap_for_a_run_that_the_link_has_lost(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    centre = await linked_centre(mesh, 'retention = "10m"')
    office = await centre.start("office")
    first = await (await mesh.start("truck-1")).publish(COPIES, 1, until="replicated")
    await centre.stop("link-1")
    lost = await (await mesh.restart("truck-1")).publish(COPIES, 2, until="broker")
    await mesh.advance(5)
    await pass_minutes(mesh, 15)
    await centre.start("link-1")
    for litres in (3, 4):
        await (await mesh.restart("truck-1")).publish(COPIES, litres, until="replicated")
    history = await office.history(COPY)
    assert history.values == [1, 3, 4]
    assert [(gap.reason, gap.since, gap.until) for gap in history.gaps] == [("lost", first.time, lost.time)]
