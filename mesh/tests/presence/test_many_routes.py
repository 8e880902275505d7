"""No message between nodes grows with the number of routes,
and routes on which nothing happens cost nothing.
"""

import asyncio
import dataclasses
from collections import Counter
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import Route, Schema, route
from meshfold.core.errors import WiringError
from meshfold.mesh import Node
from meshfold_core.model.registry import DROP_REASONS
from meshfold_mesh.live.outgoing import OutgoingBridge
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.presence.heartbeats import Heartbeats
from meshfold_mesh.protocol import paging
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.records import CONTROL_BYTES_MAX, Heartbeat, Tally, decode, encode
from meshfold_security.grant import CHAIN_BYTES_MAX
from meshfold_security.grant_store import GRANTS_EACH_MAX

pytestmark = pytest.mark.slow

Reading = dataclasses.make_dataclass("Reading", [(f"channel_{number}", float) for number in range(40)])
ROUTES: list[Route[Any]] = [
    route("edge", "plant", f"tag-{number:040}", schema=Schema.of(Reading)) for number in range(300)
]
#: With pages of 8 routes, every message is smaller than this. The addresses of all routes are not.
MESSAGE_BYTES_MAX = 16_000


@pytest.fixture
def sizes(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Makes pages small.

    Has the bytes of the largest heartbeat, and of the largest request or answer of each call.
    """
    for module in ("protocol.paging", "presence.introductions", "live.retained_client", "live.declarer"):
        monkeypatch.setattr(f"meshfold_mesh.{module}.PAGE_ROUTES_MAX", 8)
    largest = Counter[str]()

    def measuring(method: Callable[..., Any]) -> Callable[..., Any]:
        def measured(owner: object, data: Any, *rest: object) -> Any:
            name = owner.name if isinstance(owner, Call) else "heartbeats"
            largest[name] = max(largest[name], len(encode(data, 1) if isinstance(data, Heartbeat) else data))
            return method(owner, data, *rest)

        return measured

    for owner, name in ((Call, "decode_request"), (Call, "decode_response"), (Heartbeats, "_send")):
        monkeypatch.setattr(owner, name, measuring(getattr(owner, name)))
    return largest


async def publish_on_all(edge: Node, panel: Node, value: float) -> None:
    reading = Reading(*[value] * 40)
    for r in ROUTES:
        edge.bridge.graph.publish(r, reading)
    await until(
        lambda: all((event := panel.bridge.graph.latest(r)) and event.value == reading for r in ROUTES)
    )


async def test_no_message_grows_with_the_number_of_routes(
    mesh: LocalMesh, sizes: Counter[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("resumption", "missed_frames"):
        monkeypatch.setattr(f"meshfold_mesh.live.{module}.HOLD_S", WAIT_S)
    assert sum(len(r.address) for r in ROUTES) > MESSAGE_BYTES_MAX
    async with mesh.node("hub"), mesh.node("panel") as panel:
        async with mesh.node("edge") as edge:
            await asyncio.gather(*[edge.bridge.share(r).ready(WAIT_S) for r in ROUTES])
            readers = await asyncio.gather(*[panel.bridge.read(r).ready(WAIT_S) for r in ROUTES])
            await publish_on_all(edge, panel, 1.0)
            for value, node in ((2.0, edge), (3.0, panel)):
                node.diagnostics.transport._connection.client._transport.close()
                await publish_on_all(edge, panel, value)
        directory = parts_of(panel).trust.directory
        await until(lambda: (last := directory.last(edge.bridge.graph.producer)) is None or last.closing)
        rows = [row for bridge in parts_of(panel).bridges.readers() for row in bridge.flow("panel")]
        assert len(rows) == len(readers) and not any(row.unexplained or row.unknown_tail for row in rows)
        assert {row.offered for row in rows} == {3}
    assert sizes.keys() >= {"heartbeats", "contacts", "retained", "frames"}
    # A key packet is larger, with or without routes.
    assert {name for name, size in sizes.items() if size >= MESSAGE_BYTES_MAX} <= {
        "keys",
        "keys_of",
        "relay_keys",
    }


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_a_heartbeat_looks_only_at_routes_that_have_changed(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        await asyncio.gather(*[edge.bridge.share(r).ready(WAIT_S) for r in ROUTES[:20]])
        bridges = parts_of(edge).bridges
        before = bridges.tallies()
        with mock.patch.object(
            OutgoingBridge, "tally", autospec=True, side_effect=OutgoingBridge.tally
        ) as spy:
            assert bridges.tallies() is before and bridges.reads() is bridges.reads()
            edge.bridge.graph.publish(ROUTES[7], Reading(*[0.0] * 40))
            assert [route.address for route in bridges.tallies() if route.published] == [ROUTES[7].address]
            assert spy.call_count == 1


async def test_contacts_that_do_not_fit_one_answer_come_in_the_next(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.voter.members.contact_handlers.CONTACTS_BYTES", 1)
    async with mesh.node("hub") as hub, mesh.node("panel") as panel, mesh.node("edge") as edge:
        hub.bridge.read(ROUTES[0])
        panel.bridge.read(ROUTES[0])
        await until(lambda: parts_of(hub).trust.directory.users("d", ROUTES[0].address))
        await edge.bridge.share(ROUTES[0]).ready(WAIT_S)
        await until(
            lambda: (
                parts_of(edge).presence.contacts.audience.introduced.keys()
                == {hub.bridge.graph.producer, panel.bridge.graph.producer}
            )
        )


async def test_a_node_refuses_more_routes_than_others_accept_of_it(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.live.bridges.ROUTES_MAX", 2)
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("panel") as panel:
        for add in (edge.bridge.share, panel.bridge.read):
            bridges = [add(r) for r in ROUTES[:2]]
            with pytest.raises(WiringError, match="at most 2 routes"):
                add(ROUTES[2])
            await bridges[0].close()
            add(ROUTES[0])


def test_the_largest_message_of_a_heartbeat_fits_a_frame() -> None:
    address = ".".join(["x" * 48] * 6)
    count = 2**63 - 1
    dropped = dict.fromkeys(DROP_REASONS, count)
    largest = Tally(address, bytes(8), "x" * 48, count, count, count, count, count, dropped, 2**32 - 1, count)
    heartbeat = Heartbeat(
        name="edge",
        grants=[bytes(CHAIN_BYTES_MAX)] * GRANTS_EACH_MAX,
        pid=1,
        counter=1,
        heard={},
        routes=[largest] * paging.PAGE_ROUTES_MAX,
        reads=[f"d {address}"] * paging.PAGE_ROUTES_MAX,
        gone=[f"d {address}"] * paging.PAGE_ROUTES_MAX,
    )
    assert len(encode(heartbeat, 1)) < CONTROL_BYTES_MAX
    assert decode(encode(heartbeat, 1), Heartbeat) == heartbeat
