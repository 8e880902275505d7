"""The only writer of a route reads it from its outbox, and downloads nothing."""

import asyncio

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.own_consumers import passed_and_missed
from meshfold.core import route
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.voter.voter_services import VoterServices

pytestmark = pytest.mark.slow

RULES = """
[roles.site]
publishes = ["line/>"]
[nodes]
site = ["edge", "spare"]
"""
TEXTS = route("line/in/texts", str, retention="1d")
SIZE = 200_000


class Line:
    """The node `edge`, whose handler lists the numbers at the start of each text."""

    def __init__(self, mesh: SimulatedMesh) -> None:
        self.mesh = mesh
        self.handled: list[int] = []

    async def app(self, node: Node, stop: asyncio.Event) -> None:
        node.on(TEXTS, name="list")(lambda text: self.handled.append(int(text)))

    async def copies_of(self, node: Node, *numbers: int) -> int:
        """Publish large events, and return how often each has crossed the connection of `edge`."""
        before = self.mesh.network_bytes("edge")
        for number in numbers:
            await node.publish(TEXTS, str(number).ljust(SIZE), until="broker")
        await self.mesh.advance(3)
        return (self.mesh.network_bytes("edge") - before) // (SIZE * len(numbers))


@pytest.fixture
async def line(simulated_mesh: SimulatedMesh) -> Line:
    await simulated_mesh.apply(RULES)
    return Line(simulated_mesh)


async def test_it_downloads_nothing_even_after_restarts_and_outages(line: Line) -> None:
    mesh = line.mesh
    edge = await mesh.start(("edge", line.app))
    assert await line.copies_of(edge, 1, 2) == 1
    before = mesh.network_bytes("edge")
    mesh.kill("edge")
    edge = await mesh.restart("edge")
    await mesh.restart("broker")
    await mesh.advance(10)
    assert mesh.network_bytes("edge") - before < SIZE
    assert await line.copies_of(edge, 3, 4) == 1
    assert line.handled == [1, 2, 3, 4] and passed_and_missed(edge) == [(4, 0)]
    await mesh.check_accounting()


@pytest.mark.parametrize("is_notified", [True, False])
async def test_a_second_writer_ends_it_without_loss_or_duplicates(
    line: Line, monkeypatch: pytest.MonkeyPatch, is_notified: bool
) -> None:
    if not is_notified:
        monkeypatch.setattr(VoterServices, "_notify", lambda *_: asyncio.sleep(0))
    mesh = line.mesh
    edge, spare = await mesh.start(("edge", line.app), "spare")
    assert await line.copies_of(edge, 1, 2) == 1
    await spare.publish(TEXTS, "3", until="broker")
    await edge.publish(TEXTS, "4", until="broker")
    await mesh.until(lambda: len(line.handled) == 4, 3 if is_notified else 70)
    edge = await mesh.restart("edge")
    await spare.publish(TEXTS, "5", until="broker")
    await mesh.advance(5)
    assert sorted(line.handled) == [1, 2, 3, 4, 5] and passed_and_missed(edge) == [(5, 0)]


async def test_evicted_events_come_from_the_broker_and_then_it_resumes(line: Line) -> None:
    mesh = line.mesh
    edge = await mesh.start(("edge", line.app))
    await line.copies_of(edge, 1)
    edge = await mesh.restart("edge", lambda node, stop: asyncio.sleep(0))
    await line.copies_of(edge, 2, 3)
    await mesh.advance(10)
    routes = parts_of(edge).store.routes
    evicting = routes._shares[TEXTS.address].outbox.evict_up_to(2)
    await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(evicting, routes._scope.loop))
    edge = await mesh.restart("edge", line.app)
    await mesh.advance(70)
    assert await line.copies_of(edge, 4) == 1
    assert line.handled == [1, 2, 3, 4] and passed_and_missed(edge) == [(4, 0)]
