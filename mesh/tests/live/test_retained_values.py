"""A reader that comes late: first the newest value of every key, then what is published."""

import asyncio
import time
from typing import Any

import pytest

from mesh.tests.support.node_parts import handler_of, parts_of
from mesh.tests.support.waiting import until
from meshfold.core import Action, Event, Route, Schema, Taint, route
from meshfold.core.errors import TransportTimeout
from meshfold.mesh import Node
from meshfold.security import Capability, Caveat, CaveatKind
from meshfold_mesh.live.catch_up import INCARNATIONS_MAX, Producer
from meshfold_mesh.live.retained_client import RetainedClient, RetainedValues
from meshfold_mesh.member.enrolment import AuthorityFolder, identity_of
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.contacts import CONTACTS
from meshfold_mesh.protocol.flow_totals import refetched_text, totals_of
from meshfold_mesh.protocol.grants import GRANT_ISSUE, IssueGrant
from meshfold_mesh.protocol.live import RETAINED, LiveStart, RetainedQuery, RetainedResponse

pytestmark = pytest.mark.slow

WAIT_S = 60.0
STATE = route("edge", "machine", "state", schema=Schema.int())
PICTURE = route("edge", "camera", "picture", schema=Schema.bytes())


async def reading(node: Node, r: Route[Any]) -> list[Event[Any]]:
    """Read a route; returns what comes, with what came until the bridge was ready."""
    seen: list[Event[Any]] = []
    node.bridge.graph.observe(r, seen.append)
    await node.bridge.read(r).ready(WAIT_S)
    return seen


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_a_late_reader_gets_the_newest_value_of_every_key_before_anything_newer(
    mesh: LocalMesh,
) -> None:
    keys = [f"machine-{number}" for number in range(3000)]
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("panel") as panel:
        for value in range(2):
            edge.bridge.graph.publish_many(STATE, [value] * len(keys), keys=keys)
        await edge.bridge.share(STATE).ready(WAIT_S)
        stop = asyncio.Event()

        async def publish() -> None:
            value = 2
            while not stop.is_set():
                edge.bridge.graph.publish(STATE, value, key=keys[value % len(keys)])
                value += 1
                await asyncio.sleep(0)

        publishing = asyncio.ensure_future(publish())
        seen = await reading(panel, STATE)
        await until(lambda: len(seen) > len(keys) + 100)
        stop.set()
        await publishing
        assert {event.key for event in seen} == set(keys)
        numbers = [event.seq for event in seen]
        assert numbers == sorted(set(numbers)), "in order, and none twice"
        last = {event.key: event.value for event in seen}
        await until(lambda: seen[-1].seq == edge.bridge.graph.flow.published(STATE))
        last = {event.key: event.value for event in seen}
        assert last == {key: event.value for key, event in edge.bridge.graph.latest_by_key(STATE).items()}
        flow = await panel.diagnostics.audit_flow()
        assert flow.unexplained == 0


async def test_a_thousand_routes_are_ready_and_have_their_values_together(mesh: LocalMesh) -> None:
    routes = [route("edge", "test", f"s{number}", schema=Schema.int()) for number in range(1000)]
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("panel") as panel:
        await asyncio.gather(*(edge.bridge.share(r).ready(WAIT_S) for r in routes))
        for number, r in enumerate(routes):
            edge.bridge.graph.publish(r, number)
        asked = parts_of(panel).connection.transport.counters().get("sent", 0)
        await asyncio.gather(*(panel.bridge.read(r).ready(WAIT_S) for r in routes))
        assert [event and event.value for event in map(panel.bridge.graph.latest, routes)] == list(
            range(1000)
        )
        # Questions and heartbeats: not one for each route.
        assert parts_of(panel).connection.transport.counters()["sent"] - asked < 200


async def test_a_value_larger_than_a_message_arrives_whole(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("panel") as panel:
        pictures = {key: bytes([number]) * 1_500_000 for number, key in enumerate("abc", 1)}
        await edge.bridge.share(PICTURE).ready(WAIT_S)
        for key, picture in pictures.items():
            edge.bridge.graph.publish(PICTURE, picture, key=key)
        await until(lambda: parts_of(edge).bridges.outgoing[PICTURE.address].next_seq == 4)
        seen = await reading(panel, PICTURE)
        assert {event.key: event.value for event in seen} == pictures


async def test_a_reader_follows_any_number_of_restarts_and_keeps_their_losses(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def two_events_ago(*_: object) -> RetainedValues:
        return RetainedValues(producer.incarnation, STATE.schema.id, next_seq=3, began=LiveStart(1, -1))

    monkeypatch.setattr(RetainedClient, "fetch", two_events_ago)
    async with mesh.node("hub") as hub:
        bridge: Any = hub.bridge.read(STATE)
        for number in range(300):
            producer = Producer(bytes(8), number.to_bytes(8))
            bridge._catch_up.heartbeat(producer)
            await until(lambda one=producer: bridge._catch_up.follows(one))
        assert bridge.counters["dropped"] == {"link_loss": 600}
        assert 0 < len(bridge._accounts._lost_heads) <= INCARNATIONS_MAX


async def test_a_durable_route_sends_its_first_events_before_a_waiting_reader_asks(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(vars(CONTACTS), "timeout_s", WAIT_S)
    async with mesh.node("hub") as hub, mesh.node("panel") as panel:
        bridge: Any = panel.bridge.read(STATE)
        await until(lambda: parts_of(hub).trust.directory.users("d", STATE.address))
        bridge.pause()
        async with mesh.node("edge") as edge:
            edge.bridge.share(STATE.with_options(retention="7d"))
            edge.bridge.graph.publish_many(STATE, range(17))
            sender = parts_of(edge).bridges.outgoing[STATE.address]
            await until(lambda: sender.next_seq == 18)
            assert sender.counters["frames"]


@pytest.mark.parametrize("on_demand", [False, True])
async def test_lost_first_events_count_only_for_a_reader_that_was_there_before(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, on_demand: bool
) -> None:
    async with mesh.node("hub") as late, mesh.node("panel") as panel:
        bridge: Any = panel.bridge.read(STATE)
        await until(lambda: bridge._subscribed_ms)
        bridge._subscribed_ms -= 60_000
        bridge.pause()
        async with mesh.node("edge") as edge:
            sender: Any = await edge.bridge.share(STATE).ready(WAIT_S)
            if on_demand:
                sender._queue.suspend()
            monkeypatch.setattr(sender._writer, "_publish", lambda *_: None)
            edge.bridge.graph.publish_many(STATE, range(17))
            sender.record_stored(lambda: 17)
            await until(lambda: sender.next_seq == 18)
            bridge.unpause()
            await bridge.ready(WAIT_S)
            (row,) = bridge.flow("panel")
            # The last one came as the retained value.
            assert (row.offered, row.dropped, row.unexplained) == (16, {"link_loss": 16}, 0)
            assert bridge.counters["dropped"] == {"link_loss": 16}
            assert not (await late.bridge.read(STATE).ready(WAIT_S)).counters["dropped"]


async def test_an_owner_that_restarted_has_its_values_again_when_it_publishes_them(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("panel") as panel:
        async with mesh.node("edge") as edge:
            await edge.bridge.share(STATE).ready(WAIT_S)
            edge.bridge.graph.publish(STATE, 1, key="a")
            known = await reading(panel, STATE)
            await until(lambda: bool(known))
        async with mesh.node("edge") as edge, mesh.node("late") as late:
            await edge.bridge.share(STATE).ready(WAIT_S)
            seen = await reading(late, STATE)
            assert seen == []
            # Who read it before keeps it.
            assert [event.value for event in panel.bridge.graph.latest_by_key(STATE).values()] == [1]
            edge.bridge.graph.publish(STATE, 2, key="a")
            await until(lambda: [event.value for event in seen] == [2])


async def test_a_reader_of_metadata_gets_keys_and_times_without_values(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(STATE).ready(WAIT_S)
        edge.bridge.graph.publish(STATE, 7, key="a")
        await grant(mesh, hub, "outsider", Action.META_READ)
        async with mesh.node("outsider", granted=False) as outsider:
            seen = await reading(outsider, STATE)
            assert [(event.key, event.payload) for event in seen] == [("a", None)]
            edge.bridge.graph.publish(STATE, 8, key="b")
            await until(lambda: len(seen) == 2)
            assert (seen[1].key, seen[1].payload) == ("b", None)


async def test_a_grant_for_what_is_new_brings_no_older_value(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(STATE).ready(WAIT_S)
        edge.bridge.graph.publish(STATE, 1, key="old")
        edge.bridge.graph.publish(STATE, 1, key="both")
        since_ms = time.time_ns() // 1_000_000 + 1
        await until(lambda: time.time_ns() // 1_000_000 > since_ms)
        whole = Action.META_READ | Action.PAYLOAD_OPEN
        await grant(mesh, hub, "outsider", whole, Caveat(CaveatKind.SINCE_MS, (since_ms,)))
        edge.bridge.graph.publish(STATE, 2, key="both")
        async with mesh.node("outsider", granted=False) as outsider:
            seen = await reading(outsider, STATE)
            assert [(event.key, event.value) for event in seen] == [("both", 2)]


async def grant(mesh: LocalMesh, hub: Node, name: str, action: Action, *caveats: Caveat) -> None:
    """Let a node that is a stranger otherwise read STATE."""
    assert mesh.context is not None and mesh.context.authority_dir is not None
    now_ms = time.time_ns() // 1_000_000
    async with mesh.node(name, granted=False):
        pass
    made = AuthorityFolder.open(mesh.context.authority_dir).issuer.issue_grant(
        identity_of(mesh.context, name).node_pub,
        (Capability(action, STATE.address, caveats),),
        not_before_ms=now_ms,
        not_after_ms=now_ms + 3_600_000,
        policy_epoch=0,
    )
    async with mesh.node("operator") as operator:
        await operator.admin.query(GRANT_ISSUE, IssueGrant(made.raw), node="hub")


async def test_the_next_event_says_so_where_the_owner_does_not_answer_and_it_is_asked_again(
    mesh: LocalMesh,
) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("panel") as panel:
        await edge.bridge.share(STATE).ready(WAIT_S)
        edge.bridge.graph.publish(STATE, 1, key="a")
        true = handler_of(edge, "retained")
        silent = True

        async def answer(sender: Any, query: RetainedQuery) -> RetainedResponse:
            if silent:
                raise TransportTimeout("not now")
            retained: RetainedResponse = await true(sender, query)
            return retained

        parts_of(edge).responder.serve(RETAINED, answer)
        await until(lambda: parts_of(edge).bridges.outgoing[STATE.address].next_seq == 2)
        seen = await reading(panel, STATE)
        assert not seen
        for count, key in enumerate("bc", 1):
            edge.bridge.graph.publish(STATE, 1, key=key)
            await until(lambda: len(seen) == count)  # noqa: B023 - awaited at once
        assert [Taint.DELIVERY_DROPPED in event.taints for event in seen] == [True, False]
        silent = False
        await until(lambda: len(seen) == 3)
        assert seen[2].key == "a" and Taint.ORDER_KEYED in seen[2].taints


async def test_a_value_that_is_fetched_after_a_loss_does_not_overtake_frames(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("panel") as panel:
        await edge.bridge.share(STATE).ready(WAIT_S)
        seen = await reading(panel, STATE)
        bridge: Any = panel.bridge.read(STATE)
        edge.bridge.graph.publish(STATE, 1)
        await until(lambda: seen)
        bridge.pause()
        edge.bridge.graph.publish_many(STATE, [2, 3])
        await until(lambda: parts_of(edge).bridges.outgoing[STATE.address].next_seq == 4)
        catch_up = bridge._catch_up
        producer = Producer(edge.bridge.graph.producer, edge.bridge.graph.incarnation)
        catch_up.lost(producer, 0)
        await until(lambda: catch_up.heartbeat(producer) or catch_up.complete(producer))
        bridge.unpause()
        await until(lambda: bridge.counters["delivered"] == 3)
        assert [event.value for event in seen] == [1, 2, 3]


async def test_what_was_lost_on_the_way_comes_back_if_it_is_the_newest_of_its_key(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("panel") as panel:
        await edge.bridge.share(STATE).ready(WAIT_S)
        seen = await reading(panel, STATE)
        send = parts_of(edge).connection.transport.send

        def lose(subject: str, data: bytes, **options: Any) -> None:
            if ".d." not in subject:
                send(subject, data, **options)

        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(parts_of(edge).connection.transport, "send", lose)
            for key in ("a", "a", "b"):
                edge.bridge.graph.publish(STATE, 1, key=key)
            await until(lambda: parts_of(edge).bridges.outgoing[STATE.address].next_seq == 4)
        edge.bridge.graph.publish(STATE, 2, key="b")
        await until(lambda: len(seen) == 2)
        assert sorted((event.key, event.seq) for event in seen) == [("a", 2), ("b", 4)]
        row = parts_of(panel).bridges.incoming[STATE.address].flow("panel")[0]
        assert (row.dropped, row.unexplained) == ({"link_loss": 3}, 0)
        assert refetched_text(row) == ", of which 1 came later"
        assert totals_of([row]).lost == 2
