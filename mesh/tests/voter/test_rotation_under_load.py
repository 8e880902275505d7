"""Rotation, revocation and shredding, while events flow."""

import asyncio
import time
from dataclasses import replace
from typing import Any, Self

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.open_broker import wide_open
from mesh.tests.support.sealed_routes import FLOW, VAULT, WAIT_S, delivered, lost, signed
from mesh.tests.support.shreddable import make_shreddable, rules_for
from mesh.tests.support.waiting import until
from meshfold.core import Schema, route
from meshfold.core.errors import (
    FrameRejected,
    KeyMissing,
    TransportTimeout,
    WiringError,
)
from meshfold.core.ports import Message
from meshfold.mesh import Node
from meshfold_core.model.registry import Action
from meshfold_mesh.member.policy_sync import WRAP_OVERLAP_S
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.grants import (
    GRANT_ISSUE,
    GRANT_LIST,
    GRANT_REVOKE,
    IssueGrant,
    RevokeGrant,
)
from meshfold_mesh.protocol.keys import (
    KEY_LIST,
    KEY_ROTATE,
    KEY_SHRED,
    RotateKey,
    ShredKey,
)
from meshfold_mesh.protocol.paging import PageQuery
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_security import Keyring
from meshfold_security.policy_record import GRACE_MS
from meshfold_security.stamps import Stamp
from meshfold_security.wrap_record import WrapRecord

pytestmark = pytest.mark.slow

#: Events a second of the load, and how long it lasts around the change.
RATE_HZ = 5_000
TICK_S = 0.005


class Load:
    """Publishes consecutive numbers at a steady rate, in the node's loop."""

    def __init__(self, node: Node, r: Any = FLOW) -> None:
        self._node = node
        self._route = r
        self.sent = 0
        self._job: asyncio.Task[None] | None = None

    async def _run(self) -> None:
        begun = time.monotonic()
        while True:
            due = int((time.monotonic() - begun) * RATE_HZ)
            # After a pause of the machine the load does not burst: it measures loss, and not queues.
            step = min(due - self.sent, RATE_HZ // 10)
            if step > 0:
                self._node.bridge.graph.publish_many(self._route, list(range(self.sent, self.sent + step)))
                self.sent += step
            await asyncio.sleep(TICK_S)

    def __enter__(self) -> Self:
        self._job = asyncio.get_running_loop().create_task(self._run())
        return self

    def __exit__(self, *error: object) -> None:
        assert self._job is not None
        self._job.cancel()


def vector(frame: bytes) -> bytes:
    """Which epochs a recorded frame names."""
    return frame[80:94]


async def test_a_rotation_under_load_loses_nothing(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(FLOW).ready(WAIT_S)
        await hub.bridge.read(FLOW).ready(WAIT_S)
        with Load(edge) as load:
            await until(lambda: delivered(hub) > 2000)
            for target in (FLOW.address, "read.logical.edge.>", ">"):
                answer = await operator.admin.query(KEY_ROTATE, RotateKey(target), node="hub")
                seen = delivered(hub)
                assert answer.change.epoch >= 1
                await until(lambda seen=seen: delivered(hub) > seen + 5000)
        await until(lambda: delivered(hub) == load.sent)
        assert lost(hub) == {}
        rows = [row for row in (await operator.diagnostics.audit_flow()).routes if row.route == FLOW.text]
        assert all(row.unexplained == 0 and row.dropped == {} for row in rows)
        assert len((await operator.admin.query(KEY_LIST, NOTHING, node="hub")).epochs) >= 3


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_a_route_continues_when_its_keys_arrive_after_the_policy(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.live.outgoing.REPORT_S", 0.0)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(FLOW).ready(WAIT_S)
        await hub.bridge.read(FLOW).ready(WAIT_S)
        parts = parts_of(edge)
        with monkeypatch.context() as late:
            late.setattr(parts.sealing.keyring, "install", lambda packet, voters: 0)
            await operator.admin.query(KEY_ROTATE, RotateKey(">"), node="hub")
            await until(
                lambda: any(parts.sealing.keyring.epochs.vector(FLOW.addr.tokens, parts.me.clock.now_ms()))
            )
            edge.bridge.graph.publish(FLOW, 1)
            await until(lambda: "waiting for keys" in str(parts.diagnostics.problems.lines()))
        await until(
            lambda: delivered(hub) == 1 and "waiting for keys" not in str(parts.diagnostics.problems.lines())
        )


async def test_a_revoked_reader_cannot_open_the_next_epoch_and_others_see_no_gap(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(FLOW).ready(WAIT_S)
        await hub.bridge.read(FLOW).ready(WAIT_S)
        async with mesh.node("outsider", granted=False):
            pass
        grant = signed(mesh, "outsider", FLOW.address)
        await operator.admin.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")
        async with mesh.node("outsider", granted=False) as reader:
            await reader.bridge.read(FLOW).ready(WAIT_S)
            recorded: list[bytes] = []
            tap = parts_of(reader).connection.subjects.route_any_site("d", FLOW.addr)

            def record(message: Message) -> None:
                recorded.append(message.data)

            await parts_of(reader).connection.transport.subscribe(tap, record)
            # The thief keeps its keys: what the node itself forgets does not count.
            stolen: Keyring = parts_of(reader).sealing.keyring
            with Load(edge) as load:
                await until(lambda: delivered(reader) > 1000 and delivered(hub) > 1000)
                before = vector(recorded[-1])
                begun = time.monotonic()
                await operator.admin.query(GRANT_REVOKE, RevokeGrant(grant.hash.hex()), node="hub")
                frames: list[bytes] = []

                def catch(message: Message) -> None:
                    frames.append(message.data)

                await parts_of(hub).connection.transport.subscribe(tap, catch)
                await until(lambda: any(vector(frame) != before for frame in frames))
                took_s = time.monotonic() - begun
                seen = delivered(hub)
                await until(lambda: delivered(hub) > seen + 5000)
            await until(lambda: delivered(hub) == load.sent)
            assert lost(hub) == {}, "another reader saw a gap"
            first = next(frame for frame in frames if vector(frame) != before)
            from meshfold_security.epochs import unpack_vector

            for key_class in ("m", "d"):
                with pytest.raises(KeyMissing):
                    stolen.key_at(key_class, FLOW.addr, unpack_vector(vector(first)))
            assert stolen.key_at("d", FLOW.addr, unpack_vector(before))
            assert took_s < WAIT_S
            assert not parts_of(hub).trust.book.decide(grant.tag, Action.META_READ, FLOW.addr).allowed


async def test_a_lost_key_packet_is_asked_for_and_nothing_is_lost(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(FLOW).ready(WAIT_S)
        reader_grant_below = "read.logical.edge.line.>"
        async with mesh.node("outsider", granted=False):
            pass
        grant = signed(mesh, "outsider", reader_grant_below)
        await operator.admin.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")
        async with mesh.node("outsider", granted=False) as reader:
            await reader.bridge.read(FLOW).ready(WAIT_S)
            # The packet goes missing on its way: the node has to notice by the first frame it cannot open.
            await next(iter(parts_of(reader).policy_sync._subscriptions.values())).close()
            with Load(edge) as load:
                await until(lambda: delivered(reader) > 1000)
                await operator.admin.query(KEY_ROTATE, RotateKey("read.logical.edge.>"), node="hub")
                seen = delivered(reader)
                await until(lambda: delivered(reader) > seen + 8000)
            await until(lambda: delivered(reader) == load.sent - attach(reader) + 1)
            assert lost(reader) == {}
            assert parts_of(reader).policy_sync.pending.added > 0
            assert parts_of(reader).policy_sync.pending.discarded == 0
        assert hub.name == "hub"


async def test_a_heartbeat_does_not_count_events_as_lost_that_wait_for_their_key(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.member.pending_frames.AGE_MS_MAX", 60_000)
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("panel") as reader:
        sender: Any = edge.bridge.share(FLOW)
        bridge: Any = reader.bridge.read(FLOW)
        await bridge.ready(WAIT_S)

        def without_key(*_: object, **__: object) -> None:
            raise KeyMissing("the key is late", because="epoch")

        with monkeypatch.context() as patched:
            patched.setattr(parts_of(reader).sealing.opener, "open_events", without_key)
            edge.bridge.graph.publish_many(FLOW, range(207))
            await until(lambda: sender.next_seq == 208 and bridge.flow("panel")[0].offered == 207)
            (row,) = bridge.flow("panel")
            assert (row.dropped, row.pending, row.unexplained) == ({}, 207, 0)
        parts_of(reader).policy_sync.pending.release()
        assert (delivered(reader), lost(reader)) == (207, {})


async def test_a_route_that_is_shared_before_its_key_arrives_waits_for_it(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        refused: list[object] = []

        def without_key(*wanted: object) -> None:
            refused.append(wanted)
            raise KeyMissing("the key is late", because="epoch")

        with monkeypatch.context() as patched:
            patched.setattr(parts_of(edge).sealing.keyring, "key_for", without_key)
            await edge.bridge.share(FLOW).ready(WAIT_S)
            await hub.bridge.read(FLOW).ready(WAIT_S)
            edge.bridge.graph.publish_many(FLOW, range(5))
            await until(lambda: refused)
        await until(lambda: delivered(hub) == 5)
        assert lost(hub) == {}


async def test_frames_whose_key_never_comes_are_lost_for_a_reason_that_is_named(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.member.pending_frames.AGE_MS_MAX", 50)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(FLOW).ready(WAIT_S)
        async with mesh.node("outsider", granted=False):
            pass
        await operator.admin.query(
            GRANT_ISSUE, IssueGrant(signed(mesh, "outsider", "read.logical.edge.line.>").raw), node="hub"
        )
        async with mesh.node("outsider", granted=False) as reader:
            await reader.bridge.read(FLOW).ready(WAIT_S)
            # Neither the packet nor the answer to asking for it arrives.
            await next(iter(parts_of(reader).policy_sync._subscriptions.values())).close()

            async def silence(_: float) -> dict[str, Any]:
                raise TransportTimeout("no voter answered", subject="", timeout_s=0.0)

            monkeypatch.setattr(parts_of(reader).presence.credentials, "_ask_keys", silence)
            with Load(edge) as load:
                await until(lambda: delivered(reader) > 100)
                await operator.admin.query(KEY_ROTATE, RotateKey("read.logical.edge.>"), node="hub")
                await until(lambda: parts_of(reader).policy_sync.pending.discarded > 0)
            bridge: Any = reader.bridge.read(FLOW)
            await until(lambda: bridge.flow("outsider")[0].dropped.get("epoch_unknown", 0) > 0)
            assert bridge.flow("outsider")[0].unexplained == 0
            assert load.sent > bridge.counters["delivered"]
        assert hub.name == "hub"


def attach(node: Node) -> int:
    """The first number the reader counted."""
    bridge: Any = node.bridge.read(FLOW)
    (known,) = bridge.inlet.producers()
    producer = known.producer
    incarnation = known.incarnation
    return int(bridge.inlet.attach_seq(producer, incarnation))


async def test_a_revoked_producer_is_refused_at_once_even_backdated(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(FLOW).ready(WAIT_S)
        await hub.bridge.read(FLOW).ready(WAIT_S)
        edge.bridge.graph.publish(FLOW, 1)
        await until(lambda: delivered(hub) == 1)
        listed = (await operator.admin.query(GRANT_LIST, PageQuery(), node="hub")).grants
        own = [row.id for row in listed if row.subject == "edge"]
        for grant_id in own:
            await operator.admin.query(GRANT_REVOKE, RevokeGrant(grant_id), node="hub")
        # A producer that will not hear goes on under its old keys, with an old stamp and an old policy epoch.
        before = parts_of(hub).sealing.opener.counters().get("revoked", 0)
        keyring = parts_of(edge).sealing.keyring
        for number in range(20):
            hlc = (time.time_ns() // 1_000_000 - 5_000) << 16
            try:
                frame = parts_of(edge).sealing.sealer.events(
                    FLOW.addr,
                    schema_id=FLOW.schema.id,
                    first_seq=number + 2,
                    count=1,
                    meta=b"m",
                    payload=b"p",
                    hlc=Stamp(hlc),
                    policy_epoch=0,
                )
            except KeyMissing:
                continue
            with pytest.raises(FrameRejected) as caught:
                parts_of(hub).sealing.opener.open_events("d", FLOW.addr, frame.whole())
            assert caught.value.reason == "revoked"
        assert parts_of(hub).sealing.opener.counters()["revoked"] > before
        assert keyring.held()
        assert delivered(hub) == 1


async def test_a_shredded_epoch_is_gone_at_voter_and_grantees(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The voter asks as often as usual, but for longer.
    monkeypatch.setattr("meshfold_mesh.voter.key_handlers.CONFIRM_S", WAIT_S)
    monkeypatch.setattr("meshfold_mesh.voter.key_handlers.CONFIRM_TRIES", int(5 * WAIT_S))
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await make_shreddable(operator, VAULT)
        await until(lambda: all(parts_of(node).trust.is_shreddable(VAULT) for node in (hub, edge)))
        await edge.bridge.share(VAULT).ready(WAIT_S)
        await hub.bridge.read(VAULT).ready(WAIT_S)
        edge.bridge.graph.publish(VAULT, 7)
        await until(lambda: delivered(hub, VAULT) == 1)
        with pytest.raises(WiringError, match="shreddable"):
            await operator.admin.query(KEY_SHRED, ShredKey(FLOW.address, epoch=0), node="hub")
        wraps = {node.name: parts_of(node).me.keys.wrap_pub for node in (hub, edge)}
        report = await operator.admin.query(
            KEY_SHRED, ShredKey(VAULT.address, epoch=1), node="hub", timeout=WAIT_S
        )
        assert set(report.change.confirmed) >= {"edge", "hub"}
        for node in (hub, edge):
            assert parts_of(node).me.keys.wrap_pub != wraps[node.name]
            with pytest.raises(KeyMissing):
                parts_of(node).sealing.keyring.key_at("d", VAULT.addr, (65535,) * 6 + (1,))
        assert not mesh_store(hub).holds_outside("d", VAULT.addr.tokens, 1)
        # The route goes on under its next epoch, and queries to the new wrapping keys arrive.
        edge.bridge.graph.publish(VAULT, 8)
        await until(lambda: delivered(hub, VAULT) == 2)
        assert (await operator.admin.query(REPORT, ReportQuery(), node="edge")).name == "edge"
        # What was sealed to the replaced keys opens for a while, and never after.
        for node in (hub, edge):
            sync = parts_of(node).policy_sync
            keys = parts_of(node).me.keys
            clock = parts_of(node).me.clock
            late_ms = clock.mono_ms() + int(WRAP_OVERLAP_S * 1000)
            sync._tick()
            assert [*keys.wrap_privates][1:]
            with monkeypatch.context() as later:
                later.setattr(clock, "mono_ms", lambda late_ms=late_ms: late_ms)
                sync._tick()
            (newest,) = [*keys.wrap_privates]
            assert newest.public_key().public_bytes_raw() == keys.wrap_pub
            # The same time has passed for the channels of the operator.
            parts_of(operator).sealing.channels.expire(late_ms)
        assert (await operator.admin.query(REPORT, ReportQuery(), node="edge")).name == "edge"
        with pytest.raises(WiringError, match="no epoch"):
            await operator.admin.query(KEY_SHRED, ShredKey(VAULT.address, epoch=99), node="hub")


async def test_who_was_away_when_a_voter_replaced_its_wrapping_key_is_told_the_newer_one(
    mesh: LocalMesh,
) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        await make_shreddable(operator, VAULT)
        async with mesh.node("edge") as edge:
            await edge.bridge.share(VAULT).ready(WAIT_S)
        before = parts_of(hub).me.identity.wrap_pub
        await operator.admin.query(KEY_SHRED, ShredKey(VAULT.address, epoch=1), node="hub", timeout=WAIT_S)
        assert parts_of(hub).me.keys.wrap_pub != before
    async with mesh.node("hub") as hub:
        # In memory it has only the newest key now; edge knows the one of the voter's identity.
        assert len(parts_of(hub).me.keys.wrap_privates) == 1
        async with mesh.node("edge") as edge:
            voter = parts_of(edge).trust.directory.lookup(parts_of(hub).me.identity.tag)
            assert voter is not None and voter.wrap_pub == parts_of(hub).me.keys.wrap_pub
            assert parts_of(edge).sealing.keyring.key_for("d", VAULT.addr, parts_of(edge).me.clock.now_ms())
        assert parts_of(hub).diagnostics.refusals.rejected["unwrap"] == 1


async def test_a_node_that_opens_nothing_and_tells_no_newer_key_is_asked_once(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        # It has compared its clock: no question but the one below is under way.
        await until(lambda: bool(parts_of(edge).presence.clock_check.offsets))
        record = WrapRecord.issue(parts_of(hub).me.keys, parts_of(hub).me.context.cluster, 1)
        monkeypatch.setattr(parts_of(hub).me, "wrap_record", record.raw)
        directory = parts_of(edge).trust.directory
        voter = parts_of(hub).me.identity
        directory.take_wrap(voter.tag, record.raw)
        lost = X25519PrivateKey.generate().public_key().public_bytes_raw()
        directory._identities[voter.tag] = replace(voter, wrap_pub=lost)
        # Only a box uses the wrapping key.
        monkeypatch.setattr("meshfold_security.channel_table.ROTATE_MS", 0)
        with pytest.raises(FrameRejected) as caught:
            await parts_of(edge).requester.ask(voter, REPORT, ReportQuery(), WAIT_S)
        assert caught.value.reason == "unwrap"
        assert parts_of(hub).diagnostics.refusals.rejected["unwrap"] == 1


def mesh_store(hub: Node) -> Any:
    """The voter's key store."""
    return control_of(hub).policy_store.tree.store


@pytest.mark.covers("HG14")
async def test_without_a_voter_nothing_new_opens_and_after_the_grace_nothing_is_sent(
    mesh: LocalMesh,
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(FLOW).ready(WAIT_S)
        await hub.bridge.read(FLOW).ready(WAIT_S)
        keeper = parts_of(edge).trust.policy
        heard = keeper._heard_ms
        assert heard is not None
        keeper._heard_ms = parts_of(edge).me.clock.mono_ms() - GRACE_MS + 60_000
        edge.bridge.graph.publish(FLOW, 1)
        await until(lambda: delivered(hub) == 1)
        keeper._heard_ms = parts_of(edge).me.clock.mono_ms() - GRACE_MS - 1000
        shared = await edge.bridge.share(VAULT).ready(WAIT_S)
        edge.bridge.graph.publish(FLOW, 2)
        for node in (edge, hub, edge, hub):
            await node.diagnostics.transport.barrier()
        assert shared.state == "starting" and delivered(hub) == 1
        # The voter's next word, at most five seconds away, lets it go on: nothing was lost meanwhile.
        await until(lambda: delivered(hub) == 2)
        assert lost(hub) == {}
        await until(lambda: shared.state == "ready")


async def test_a_restarted_reader_takes_no_recorded_frame_again(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        await edge.bridge.share(FLOW).ready(WAIT_S)
        recorded: list[Message] = []
        async with mesh.node("third") as third:
            await third.bridge.read(FLOW).ready(WAIT_S)
            await parts_of(third).connection.transport.subscribe(
                parts_of(third).connection.subjects.route_any_site("d", FLOW.addr), recorded.append
            )
            edge.bridge.graph.publish_many(FLOW, list(range(100)))
            await until(lambda: delivered(third) == 100 and len(recorded) > 0)
        async with mesh.node("third") as third:
            await third.bridge.read(FLOW).ready(WAIT_S)
            frames = [message.data for message in recorded]
            for raw in frames:
                with pytest.raises(FrameRejected) as caught:
                    parts_of(third).sealing.opener.open_events("d", FLOW.addr, raw)
                assert caught.value.reason == "replay"
            edge.bridge.graph.publish(FLOW, 100)
            await until(lambda: delivered(third) == 1)


@pytest.mark.covers("HK15")
async def test_a_revoked_node_that_goes_on_to_listen_hears_ciphertext(mesh: LocalMesh) -> None:
    words = route("edge", "line", "words", schema=Schema.str())
    canary = "canary-71c0ffee55"
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(words).ready(WAIT_S)
        await hub.bridge.read(words).ready(WAIT_S)
        async with mesh.node("outsider", granted=False):
            pass
        grant = signed(mesh, "outsider", words.address)
        await operator.admin.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")
        listener = wide_open(mesh)
        await listener.connect()
        try:
            async with mesh.node("outsider", granted=False) as reader:
                await reader.bridge.read(words).ready(WAIT_S)
                edge.bridge.graph.publish(words, canary)
                await until(lambda: delivered(reader, words) == 1)
                # What it knows stays with it: a thief forgets nothing, whatever the honest code does.
                stolen: Keyring = parts_of(reader).sealing.keyring
                before = dict(stolen._slots)
                heard: list[bytes] = []
                subject = parts_of(reader).connection.subjects.route_any_site("d", words.addr)
                await listener.subscribe(subject, lambda message: heard.append(message.data))
                await operator.admin.query(GRANT_REVOKE, RevokeGrant(grant.hash.hex()), node="hub")
                await until(lambda: not parts_of(reader).me.grants)
                # The producer may hear of the revocation later than the reader.
                await until(lambda: grant.hash in parts_of(edge).trust.policy.record.revoked)
                for number in range(100):
                    edge.bridge.graph.publish(words, f"{canary} {number}")
                    await until(lambda number=number: delivered(hub, words) == number + 2)
                await until(lambda: len(heard) >= 100)
                assert all(canary.encode() not in frame for frame in heard)
                counted = parts_of(reader).sealing.opener.counters().get("epoch", 0)
                for frame in heard[:100]:
                    stolen._slots |= before
                    with pytest.raises(KeyMissing):
                        parts_of(reader).sealing.opener.open_events("d", words.addr, frame)
                assert parts_of(reader).sealing.opener.counters().get("epoch", 0) >= counted
                assert delivered(reader, words) == 1
            assert lost(hub, words) == {}
        finally:
            await listener.close()


async def test_a_full_record_takes_a_revocation_and_further_shreddable_routes(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge"), mesh.node("operator") as operator:
        routes = [route("edge", "greedy", str(number), schema=Schema.int()) for number in range(8)]
        await make_shreddable(operator, *routes)
        await until(lambda: parts_of(hub).sealing.keyring.epochs.outside(routes[0].addr.tokens))
        size = parts_of(hub).sealing.keyring.epochs.size_bytes
        monkeypatch.setattr("meshfold_security.epochs.ROTATIONS_BYTES_MAX", size)
        rows = (await operator.admin.query(GRANT_LIST, PageQuery(), node="hub")).grants
        (wide,) = [row.id for row in rows if row.subject == "edge"]
        before = parts_of(hub).trust.policy_epoch
        assert (
            await operator.admin.query(GRANT_REVOKE, RevokeGrant(wide), node="hub")
        ).change.policy_epoch == before + 1
        epochs = (await operator.admin.query(KEY_LIST, NOTHING, node="hub")).epochs
        assert sorted(row.epoch for row in epochs if "greedy" in row.node) == [1] * 8 + [2] * 8
        await operator.admin.query(RULES_APPLY, RulesText(rules_for(*routes, VAULT)), timeout=WAIT_S)
        await until(lambda: parts_of(hub).trust.is_shreddable(VAULT))
