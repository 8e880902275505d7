"""A copy of a node that an operator has refused stores nothing, and the one that goes on loses nothing."""

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.storing import COUNTS, collect, store, values
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


def publish(node: Node, number: int) -> None:
    node.bridge.share(COUNTS)
    node.bridge.graph.publish(COUNTS, number)


async def test_status_names_all_copies_and_one_decision_refuses_the_others_on_stored_routes(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    edge, office = await mesh.start("edge", "office")
    counts = collect(office)
    office.bridge.read(COUNTS)
    await store(edge, edge.bridge.share(COUNTS), [0])
    await mesh.stop("edge")
    for name in ("second", "third"):
        mesh.clone("edge", name)
    edge = await mesh.start("edge")
    # A copy that has started later stores before the clone is noticed.
    with mesh.pause("edge"):
        second = await mesh.start("second")
        await store(second, second.bridge.share(COUNTS), [1])
        await mesh.advance(1)
    await mesh.advance(2)
    third = await mesh.start("third")
    await mesh.advance(3)
    copies = (edge, second, third)
    alarm = next(problem for problem in (await mesh.status()).problems if "copies of edge" in problem)
    assert all(copy.incarnation in alarm for copy in copies)

    for number, copy in enumerate(copies):
        publish(copy, 10 + number)
    await mesh.advance(5)
    assert values(counts) == [0, 1]
    await mesh.command(f"node decide edge {edge.incarnation}")
    # This one sends although it knows better.
    monkeypatch.setattr(parts_of(second).store.routes.log, "require_only_copy", lambda: None)
    for number, copy in enumerate(copies):
        publish(copy, 20 + number)
    await mesh.advance(10)
    assert values(counts) == [0, 1, 10, 20]
    await mesh.until(lambda: edge.bridge.share(COUNTS).counters["unconfirmed"] == 0, within=150)

    # The voter forgets what it has heard, and the copy stays refused.
    # What was stored before the decision stays readable.
    mesh.kill("second")
    for _ in range(2):
        await mesh.restart("third")
    await mesh.stop("third")
    hub = await mesh.restart("hub")
    publish(await mesh.start("third"), 32)
    publish(edge, 30)
    history = collect(hub)
    hub.bridge.read(COUNTS, since="first")
    await mesh.advance(10)
    assert values(history) == values(counts) == [0, 1, 10, 20, 30]
