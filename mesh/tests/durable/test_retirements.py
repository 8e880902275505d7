"""The voters store the end of a retired node's origins, and nobody else can."""

import time

import pytest

import meshfold as mf
from mesh.tests.durable.test_gaps import COPIES, FLEET, SUMS, summing, sums, wait_for_sums
from mesh.tests.durable.test_progress_reports import read
from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, RETIREMENT_SEQ, EntryHeader, Sections, pack
from meshfold_mesh.protocol.retirements import RETIREMENTS, Retirements
from meshfold_mesh.protocol.store import Retention
from meshfold_native import end_report, report_gaps

pytestmark = pytest.mark.slow

LITRES = FLEET.of("truck-1")


async def store_report(node: mf.Node, r: mf.Route[int], first_seq: int, content: bytes) -> None:
    await Reply(_store_report(node, r, first_seq, content), parts_of(node).scope.loop)


async def _store_report(node: mf.Node, r: mf.Route[int], first_seq: int, content: bytes) -> None:
    log = parts_of(node).store.routes.log
    declared = await log.declare(r, "at_least_once", Retention(7 * 86_400))
    stamp = await log.sealer.wait_for_stamp(r)
    frames = log.sealer.seal(r, Sections(first_seq, 0, content, b""), stamp, EntryHeader(), PROGRESS_SCHEMA)
    await log.entry_store.store(r, pack(frames), 0, declared)


async def test_a_retirement_crosses_a_link_and_ends_the_outputs_of_tasks(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    centre = await mesh.add_site("centre")
    truck = await mesh.start("truck-1")
    truck.pipe(LITRES).into(COPIES)
    await mesh.link(centre, routes=[COPIES.text])
    office = await centre.start(summing(COPIES.at_site("local"), "2m"))
    await truck.publish(LITRES, 1)
    await mesh.advance(3)
    mesh.kill(truck)
    await mesh.command("node retire truck-1")
    assert await wait_for_sums(mesh, office, 1, None) == ["tainted"]


async def test_a_retirement_outlasts_its_leader_and_the_store(simulated_mesh: SimulatedMesh) -> None:
    mesh = await simulated_mesh.add_site("plant", voters=("a", "b", "c"))
    _, truck = await mesh.start(summing(FLEET), "truck-1")
    await truck.publish(LITRES, 1, until="broker")
    mesh.kill(truck)
    await mesh.advance(3)
    await mesh.stop("office")
    await mesh.command("node retire truck-1")
    await mesh.skip("20m")
    await mesh.advance(10)
    for voter in "abc":
        mesh.kill(voter)
    mesh.wipe_broker()
    await mesh.start("b", "c")
    office = await mesh.start("office")
    await mesh.advance(30)
    assert await sums(office) == ["tainted"]


async def test_a_successor_of_the_same_name_is_waited_for(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    office, truck = await mesh.start(summing(FLEET), "truck-1")
    await truck.publish(LITRES, 1, until="broker")
    truck = await mesh.replace("truck-1")
    await mesh.advance(20 - time.time() % 10)
    await truck.publish(LITRES, 2, until="broker")
    with mesh.disconnect("truck-1"):
        await truck.publish(LITRES, 4)
        await mesh.advance(60)
    assert await wait_for_sums(mesh, office, 2) == ["tainted", 6]


@pytest.mark.parametrize("is_lost", [True, False], ids=["lost outbox", "clean stop"])
async def test_a_state_that_a_successor_continues_is_tainted_unless_nothing_is_missing(
    simulated_mesh: SimulatedMesh, is_lost: bool
) -> None:
    mesh = simulated_mesh
    office, truck = await mesh.start("office", "truck-1")
    office.pipe(FLEET).scan(mf.sum_()).map(int).into(SUMS)
    await truck.publish(LITRES, 1, until="broker")
    await mesh.advance(3)
    if is_lost:
        with mesh.disconnect("truck-1"):
            # What it sends before it notices the outage would still arrive.
            await mesh.advance(20)
            await truck.publish(LITRES, 2, key="new")
            mesh.kill(truck)
    else:
        await mesh.stop(truck)
    truck = await mesh.replace("truck-1")
    for key in (None, "new"):
        await truck.publish(LITRES, 4, key=key, until="broker")
    await mesh.advance(3)
    assert await sums(office) == ([1, "tainted", "tainted"] if is_lost else [1, 5, 4])


async def test_a_writer_cannot_retire_another(simulated_mesh: SimulatedMesh) -> None:
    office, truck, thief = await simulated_mesh.start("office", "truck-1", "thief")
    await truck.publish(COPIES, 1, until="broker")
    content = RETIREMENTS.encode(Retirements({bytes.fromhex(truck.id): time.time_ns()}))
    await store_report(thief, COPIES, RETIREMENT_SEQ, content)
    assert not any(batch.findings.reports for batch in await read(office, ReaderOffset(), COPIES, own=False))
    assert parts_of(office).diagnostics.refusals.rejected["role"] == 1


def hostile_report() -> bytes:
    """Return 2**14 expected producers and 2**15 ends. Quadratic work would exceed the timeout."""
    end = end_report()[2:]
    expected = (end_report([number.to_bytes(8)])[2:].removesuffix(end) for number in range(2**14))
    content = b"\0\x80\x80\x03" + b"".join(expected) + end * 2**15
    assert report_gaps(content, bytes(8), None) == []
    return content


async def test_no_result_waits_for_what_a_retired_node_has_reported(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    office, truck, stolen = await mesh.start("office", "truck-1", "truck-2")
    office.pipe(FLEET).key_by(lambda _: "fleet").tumbling_window("4s", aggregate=mf.sum_()).map(int).into(
        SUMS
    )
    await store_report(stolen, FLEET.of("truck-2"), 1, hostile_report())
    mesh.kill(stolen)
    await mesh.command("node retire truck-2")
    await mesh.advance(10)
    await truck.publish(LITRES, 1)
    await mesh.advance(20)
    assert await sums(office, None) == [1]
