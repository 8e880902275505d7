"""A node that has joined once records without a broker, a voter or a right clock,
and sends when the mesh is back.
"""

import asyncio
from datetime import UTC, datetime

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import BLOBS, COUNTS, collect, store, values
from meshfold.core import Schema, route
from meshfold.core.errors import GrantDenied, TransportTimeout
from meshfold.mesh import Node, Publisher
from meshfold.testing import SimulatedMesh
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.durable.entry import unpack
from meshfold_mesh.durable.offset import RUNS_MAX
from meshfold_security import Header
from meshfold_security.epochs import unpack_vector

pytestmark = pytest.mark.slow

LIVE = route("edge", "line", "live", schema=Schema.int())
ORDERS = route("office", "line", "orders", schema=Schema.int())
MARKER = b"a secret of the line"


async def record(node: Node, numbers: list[int]) -> Publisher:
    bridge = await node.bridge.share(COUNTS).ready(1)
    for number in numbers:
        node.bridge.graph.publish(COUNTS, number)
        await bridge.reached("local", 1)
    return bridge


async def stored_epochs(node: Node) -> list[tuple[int, ...]]:
    """Return the key epochs of each frame with events that the broker has."""
    epochs = list[tuple[int, ...]]()
    entries = parts_of(node).store.routes.log.readers.entries([COUNTS])
    while not entries.caught_up:
        if (entry := await entries.poll()) is not None:
            headers = map(Header.parse, unpack(entry.data))
            epochs += (unpack_vector(header.key_epochs) for header in headers if header.n_events)
    await entries.close()
    return epochs


async def test_a_node_starts_without_a_broker_and_every_kind_of_bridge_begins_later(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    _, office = await mesh.start("edge", "office")
    counts = collect(office)
    blobs = collect(office, BLOBS)
    await mesh.stop("broker")
    began_s = mesh.elapsed_s
    edge = await mesh.restart("edge")
    assert mesh.elapsed_s - began_s < 3
    await record(edge, [1, 2])
    large = MARKER * 100_000
    shared = edge.bridge.share(BLOBS)
    edge.bridge.graph.publish(BLOBS, large)
    await shared.reached("local", 1)
    with pytest.raises(TransportTimeout, match="buffered on disk"):
        await shared.reached("broker", 1)
    with pytest.raises(GrantDenied):
        edge.bridge.share(ORDERS.with_options(retention="7d"))
    assert "started offline" in "".join(parts_of(edge).diagnostics.problems.lines())
    assert not any(MARKER in path.read_bytes() for path in mesh.folder("edge").glob("durable*"))

    # The next run sends what this one has recorded.
    mesh.kill("edge")
    edge = await mesh.restart("edge")
    await record(edge, [3])
    edge.bridge.share(BLOBS)
    await edge.bridge.share(LIVE).ready(1)
    orders = collect(edge, ORDERS)
    reading = edge.bridge.read(ORDERS)
    await mesh.restart("broker")
    office.bridge.read(COUNTS)
    office.bridge.read(BLOBS)
    await mesh.until(lambda: len(counts) == 3 and blobs)
    assert values(counts) == [1, 2, 3] and values(blobs) == [large]
    assert [event.seq for event in counts] == [1, 2, 1]
    office.bridge.share(ORDERS)
    await reading.ready(30)
    office.bridge.graph.publish(ORDERS, 7)
    await mesh.until(lambda: orders)
    await mesh.advance(5)
    assert not (await mesh.status()).problems


async def test_without_a_voter_the_grace_period_limits_only_sending(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    edge = await mesh.start("edge")
    await (await record(edge, [1])).reached("broker")
    await mesh.stop("hub")
    await mesh.skip("2h")
    await record(edge, [2])
    edge = await mesh.restart("edge")
    bridge = await record(edge, [3])
    await mesh.advance(5)
    assert bridge.counters["unsent"] == 2
    hub = await mesh.start("hub")
    counts = collect(hub)
    hub.bridge.read(COUNTS, since="first")
    await mesh.until(lambda: len(counts) == 3)
    assert values(counts) == [1, 2, 3]


async def test_a_node_that_was_retired_during_an_outage_has_no_key_of_its_events(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge, office, _ = await mesh.start("edge", "office", "spy")
    bridge = await record(edge, [1])
    await bridge.reached("broker")
    await mesh.advance(3)
    with mesh.disconnect("edge"):
        await mesh.advance(20)
        await record(edge, [2])
        await mesh.command("node retire spy")
        mesh.kill("spy")
        # The next run has to fetch the key under which the 2 waits.
        mesh.kill("edge")
        await mesh.advance(60)
        bridge = await record(await mesh.restart("edge"), [3])
    await bridge.reached("broker")
    before, *during = await Reply(stored_epochs(office), parts_of(office).scope.loop)
    assert len(during) == 2 and all(epochs[0] > before[0] for epochs in during)


async def test_runs_whose_clock_is_behind_are_not_taken_for_earlier_ones(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    _, office = await mesh.start("edge", "office")
    counts = collect(office)
    office.bridge.read(COUNTS)
    numbers = list(range(RUNS_MAX + 3))
    with mesh.disconnect("edge"):
        for number in numbers:
            mesh.kill("edge")
            with mesh.set_clock("edge", datetime(1970, 1, 2, tzinfo=UTC)):
                await record(await mesh.restart("edge"), [number])
                mesh.kill("edge")
    edge = await mesh.restart("edge")
    await store(edge, await record(edge, []), [])
    await asyncio.sleep(2)
    assert values(counts) == numbers
