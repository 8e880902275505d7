"""Durable routes when the broker, disks, voters and members fail or lie."""

import asyncio
import contextlib
import hashlib
import itertools
import json
import os
import shutil
import signal
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from benchmarks.cluster import clustered, stream_info
from benchmarks.takeover import takeover
from mesh.tests.support.forked_command import run_forked
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.open_broker import wide_open
from mesh.tests.support.plain_server import PlainServer
from mesh.tests.support.shreddable import make_shreddable
from mesh.tests.support.store_faults import MIB, api, confirmed, state_of, stream_shrinks
from mesh.tests.support.storing import (
    BLOBS,
    COUNTS,
    LATEST_COUNTS,
    LIVE_COUNTS,
    POLL_S,
    collect,
    consume,
    consume_all,
    disable_clock_reports,
    eventually,
    grant,
    read_all,
    restart_server,
    store,
    values,
)
from mesh.tests.support.voting import NAMES, Voters
from mesh.tests.support.waiting import WAIT_S
from meshfold.core import Event, Schema, route
from meshfold.core.errors import ConfigError, GrantDenied, QueueFull, StoreUnavailable, TransportTimeout
from meshfold.core.ports import Message, MessageHandler
from meshfold.mesh import Node
from meshfold_core.model.registry import Action
from meshfold_mesh.durable import Retention
from meshfold_mesh.durable.entry import LABEL_HEADER, EntryHeader, EntryLabel, pack
from meshfold_mesh.durable.writing import outgoing, sealing_queue, writer
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.flow_totals import ACCOUNTING
from meshfold_mesh.protocol.grants import GRANT_REVOKE, RevokeGrant
from meshfold_mesh.protocol.keys import KEY_ROTATE, KEY_SHRED, RotateKey, ShredKey
from meshfold_mesh.protocol.purge import DURABLE_PURGE, PurgeRequest
from meshfold_mesh.protocol.route_rows import ROWS, RowsQuery
from meshfold_mesh.protocol.store import DURABLE_STORE, DURABLE_TRIM, TrimRequest
from meshfold_mesh.transport.broker import server as embedded
from meshfold_mesh.voter.store.monitor import scrubber, stream_monitor
from meshfold_ops.cli.store_check import assess_store, inspect_store

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_monitor, "SETTLE_S", 0.2)
    monkeypatch.setattr(stream_monitor, "CHECK_S", 0.5)
    for module in (outgoing, writer):
        monkeypatch.setattr(module, "CONFIRM_S", 0.1)
        monkeypatch.setattr(module, "IDLE_S", 0.2)


@pytest.mark.soak_variants
@pytest.mark.parametrize("loss", ["wiped", "rolled back"])
@pytest.mark.real_server("the failures of the server's own store")
async def test_a_broker_that_lost_data_is_refilled(mesh: LocalMesh, tmp_path: Path, loss: str) -> None:
    def lose(folder: Path) -> None:
        shutil.rmtree(folder)
        if loss == "rolled back":
            shutil.copytree(tmp_path / "backup", folder)

    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        seen: list[Event[Any]] = []
        shared = edge.bridge.share(COUNTS)
        consume(hub, seen)
        await store(edge, shared, range(10))
        if loss == "rolled back":
            await confirmed(shared)
            restart_server(mesh, lambda folder: shutil.copytree(folder, tmp_path / "backup"))
        await store(edge, shared, range(10, 20))
        await confirmed(shared)
        restart_server(mesh, lose)
        await store(edge, shared, range(20, 30))
        await eventually(lambda: len(seen) >= 30 and shared.counters["refilled"])
        assert values(seen) == sorted(values(await read_all(mesh))) == list(range(30))
        assert shared.counters["refilled"] == (20 if loss == "wiped" else 10)


async def test_an_entry_lost_in_the_middle_is_a_gap_until_its_producer_returns(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        async with mesh.node("edge") as edge:
            shared = edge.bridge.share(COUNTS)
            for number in range(3):
                await store(edge, shared, [number])
            await confirmed(shared)
        second = await api(hub, "MSG.GET", seq=2, next_by_subj=parts_of(hub).connection.subjects.every("s"))
        await api(hub, "MSG.DELETE", seq=second["message"]["seq"])
        seen: list[Event[Any]] = []
        reader = consume(hub, seen)
        await eventually(lambda: len(seen) == 2)
        assert reader.counters["dropped"] == {"link_loss": 1}
        await reader.close()
        consume(hub, seen)
        async with mesh.node("edge") as edge:
            edge.bridge.share(COUNTS)
            await eventually(lambda: len(seen) == 3)
        assert values(seen) == [0, 2, 1] and "ORDER_POSSIBLY_OUT_OF_ORDER" in seen[2].taints


async def test_deliveries_and_acknowledgements_that_get_lost_are_repeated(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose(node: Node, *numbers: int) -> None:
        subscribe = node.diagnostics.transport.subscribe
        count = itertools.count(1)

        async def lossy(subject: str, handler: MessageHandler) -> object:
            def receive(message: Message) -> None:
                if not message.data or next(count) not in numbers:
                    handler(message)

            return await subscribe(subject, receive)

        monkeypatch.setattr(node.diagnostics.transport, "subscribe", lossy)

    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("reader") as reader:
        lose(edge, 2)
        shared = edge.bridge.share(COUNTS)
        for number in range(4):
            await store(edge, shared, [number])
        # One in the middle, and then the last one, which only a heartbeat reveals.
        lose(reader, 4, 7)
        seen = collect(reader)
        bridge = reader.bridge.read(COUNTS, since="first")
        await eventually(lambda: len(seen) == 4)
        assert values(seen) == [0, 1, 2, 3] and bridge.counters["duplicates"] >= 1


@pytest.mark.real_server("the failures of the server's own store")
async def test_events_that_may_be_repeated_after_a_crash_are_marked(mesh: LocalMesh, tmp_path: Path) -> None:
    folder = mesh.state_dir / "nodes" / "reader"
    async with mesh.node("hub"), mesh.node("edge") as edge:
        shared = edge.bridge.share(COUNTS)
        async with mesh.node("reader") as reader:
            entered = asyncio.Event()
            may_return = asyncio.Event()

            @reader.on(COUNTS)
            async def billing(number: int) -> None:
                if number == 2:
                    entered.set()
                    await may_return.wait()

            await store(edge, shared, [1])
            await shared.reached("processed", WAIT_S)
            await store(edge, shared, [2])
            await eventually(entered.is_set)
            crashed = {one: one.read_bytes() for one in folder.glob("durable.db*")}
            may_return.set()
        for path, content in crashed.items():
            path.write_bytes(content)
        (event,) = await consume_all(mesh)
        assert event.value == 2 and "DELIVERY_DUPLICATED" in event.taints


@pytest.mark.real_server("the failures of the server's own store")
async def test_a_sender_does_not_wait_for_the_voters_long_after_a_reconnect(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.durable.writing.sender.VERIFY_S", 2 * WAIT_S)
    monkeypatch.setattr("meshfold_mesh.durable.writing.writer.IDLE_S", 2 * WAIT_S)
    disable_clock_reports(monkeypatch)
    async with mesh.node("hub") as hub:
        own = route("hub", "line", "own", schema=Schema.int(), retention="7d")
        log = parts_of(hub).store.routes.log
        shared = await hub.bridge.share(own).ready(WAIT_S)
        monkeypatch.setattr(log, "declare", lambda *_, **__: asyncio.Event().wait())
        restart_server(mesh, lambda _: None)
        await eventually(lambda: log.jetstream.reconnected_at)
        log.jetstream.reconnected_at = parts_of(hub).scope.loop.time() - 2 * WAIT_S
        await store(hub, shared, [1])


async def test_a_revocation_that_ends_before_the_producer_notices_keeps_the_order(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    owns = iter([True, False])
    monkeypatch.setattr(
        "meshfold_mesh.voter.store.ledger.owners.OwnershipHistory.owned", lambda *_: next(owns, True)
    )
    monkeypatch.setattr("meshfold_mesh.voter.store.ledger.held_entries.REGRANTED_NS", int(WAIT_S * 1e9))
    async with mesh.node("hub"), mesh.node("operator") as operator:
        owning = await grant(mesh, operator, "spare", Action.OWN)
        async with mesh.node("spare") as spare:
            shared = spare.bridge.share(COUNTS)
            for number in (1, 2, 3):
                await store(spare, shared, [number])
            await confirmed(shared)
        await operator.admin.query(GRANT_REVOKE, RevokeGrant(owning.hash.hex()), node="hub", timeout=WAIT_S)
        assert values(await read_all(mesh)) == [1, 2, 3]


@pytest.mark.real_server("the failures of the server's own store")
async def test_events_that_waited_for_a_full_disk_are_stored_when_it_has_room(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outgoing, "STAGED_MAX", 1)
    async with mesh.node("hub") as hub:
        own = route("hub", "line", "own", schema=Schema.int(), retention="7d")
        shared = await hub.bridge.share(own).ready(WAIT_S)
        with monkeypatch.context() as full:
            write = Mock(side_effect=StoreUnavailable("the disk is full", because="full"))
            full.setattr("meshfold_mesh.durable.disk.local_store.LocalStore.write", write)
            hub.bridge.graph.publish(own, 1)
            await eventually(lambda: write.called)
            hub.bridge.graph.publish(own, 2)
            tried = write.call_count
            await eventually(lambda: write.call_count > tried + 1)
        await eventually(lambda: not shared.counters["pending"])


async def test_a_revoked_producer_stays_readable_and_can_add_nothing(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The reader is to see the entry before the voter removes it.
    monkeypatch.setattr("meshfold_mesh.voter.store.ledger.held_entries.REGRANTED_NS", int(WAIT_S * 1e9))
    async with mesh.node("hub"), mesh.node("operator") as operator:
        owning = await grant(mesh, operator, "spare", Action.OWN)
        async with mesh.node("spare") as spare:
            shared = spare.bridge.share(COUNTS)
            log = parts_of(spare).store.routes.log
            await store(spare, shared, [1, 2])
            await confirmed(shared)
            await shared.close()
            declared = await log.declare(COUNTS, "at_least_once", Retention())
            tap = spare.bridge.graph.links.tap(COUNTS)
            spare.bridge.graph.publish(COUNTS, 3)
            batch = tap.drain()
            parts = parts_of(spare)
            assert batch is not None
            entry = pack(log.sealer.seal(COUNTS, batch, parts.me.clock.stamp(), EntryHeader()))
        await operator.admin.query(GRANT_REVOKE, RevokeGrant(owning.hash.hex()), node="hub", timeout=WAIT_S)
        # With the broker's help it stores a frame from before the revocation, with a valid label.
        broker = wide_open(mesh)
        subject = parts.connection.subjects.entries(COUNTS.address)
        label = EntryLabel(parts.me.identity.tag, 2**63, 1, 1, hashlib.sha256(entry).digest())
        await broker.connect()
        await broker.request(
            subject,
            entry,
            timeout_s=WAIT_S,
            headers={LABEL_HEADER: label.encode(declared.ticket, subject, len(entry))},
        )
        await broker.close()
        async with mesh.node("reader") as reader:
            seen = collect(reader)
            reader.bridge.read(COUNTS, since="first")
            await eventually(
                lambda: parts_of(reader).diagnostics.refusals.rejected["role"] and len(seen) >= 2
            )
            assert values(seen) == [1, 2]


@pytest.mark.real_server("the failures of the server's own store")
async def test_shredded_events_are_skipped_and_counted(mesh: LocalMesh) -> None:
    r = route("edge", "line", "personal", schema=Schema.int(), retention="7d")
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("operator") as operator:
        await make_shreddable(operator, r)
        parts = parts_of(edge)
        await eventually(lambda: parts.trust.is_shreddable(r))
        shared = edge.bridge.share(r)
        await store(edge, shared, [1])
        epoch = parts.sealing.keyring.epochs.vector(r.addr.tokens, parts.me.clock.now_ms())[-1]
        assert epoch == 1
        await operator.admin.query(KEY_SHRED, ShredKey(r.address, epoch=epoch), node="hub", timeout=WAIT_S)
        await store(edge, shared, [2])
        async with mesh.node("reader") as reader:
            seen = collect(reader, r)
            bridge = reader.bridge.read(r, since="first")
            await eventually(lambda: seen)
            assert (values(seen), bridge.counters["dropped"]) == ([2], {"epoch_unknown": 1})


@pytest.mark.real_server("the failures of the server's own store")
async def test_a_member_can_neither_command_the_store_nor_change_another_route(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    disable_clock_reports(monkeypatch)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("liar") as liar:
        shared = edge.bridge.share(COUNTS)
        parts = parts_of(liar)
        await store(edge, shared, [1])
        await confirmed(shared)
        info = await api(hub, "INFO")
        victim = parts.connection.subjects.entries(COUNTS.address)
        own = parts.connection.subjects.entries(COUNTS.address.replace(".edge.", ".liar."))
        delete = f"$JS.API.STREAM.DELETE.{info['config']['name']}"
        entries = parts_of(liar).store.routes.log.readers.entries([COUNTS])
        while (original := await entries.poll()) is None:
            pass
        # A request to itself would open the reply subject for a login with `allow_responses`.
        await liar.diagnostics.transport.publish(
            parts.connection.subjects.node("q", parts.me.identity.tag), b"", reply=delete
        )
        await liar.diagnostics.transport.barrier()
        await liar.diagnostics.transport.publish(
            delete, b"", reply=f"{parts.connection.subjects.inbox(parts.me.identity.tag)}.x"
        )
        for headers in (
            {},
            {"Nats-Rollup": "all"},
            {"Nats-Msg-Id": "2"},
            {"Status": "100"},
            {"Pad": "x" * 9000},
        ):
            await liar.diagnostics.transport.publish(own, b"junk", reply=victim, headers=headers)
        # The acknowledgement reaches the API. Only the server's strict mode refuses it there.
        await liar.diagnostics.transport.publish(own, b"junk", reply=delete.replace("DELETE", "PURGE"))
        broker = wide_open(mesh)
        await broker.connect()
        for data in (original.data, original.data[:-1], original.data[:-70] + bytes(70)):
            await broker.request(victim, data, timeout_s=WAIT_S, headers=original.headers)
        await broker.close()
        assert values(await read_all(mesh, since="last")) == [1]
        await eventually(lambda: parts_of(hub).diagnostics.refusals.rejected["header"] >= 12)
        await stream_shrinks(hub, "messages", info["state"]["messages"])
        await store(edge, shared, [2])
        assert values(await read_all(mesh)) == [1, 2]
        assert (await hub.admin.query(DURABLE_STORE, NOTHING, node="hub")).losses == 0
        with pytest.raises(GrantDenied):
            await liar.admin.query(
                DURABLE_TRIM, TrimRequest(COUNTS.address, before_seq=9, generation=""), node="hub"
            )
        with pytest.raises(GrantDenied):
            await liar.admin.query(DURABLE_PURGE, PurgeRequest(COUNTS.address), node="hub")
        async with mesh.node("outsider", granted=False) as outsider:
            with pytest.raises(GrantDenied):
                await parts_of(outsider).store.routes.log.readers.entries([COUNTS]).poll()


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "limit", [{"retention_bytes": MIB}, {"retention_events": 8}, {"retention": "4s"}], ids=str
)
@pytest.mark.real_server("the failures of the server's own store")
async def test_a_route_is_purged_to_its_limit_and_others_keep_their_events(
    mesh: LocalMesh, limit: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrubber, "EVERY_S", 0.2)
    monkeypatch.setattr(scrubber, "PAUSE_S", 0.2)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await store(edge, edge.bridge.share(COUNTS), [1])
        reader = consume(hub, [], BLOBS)
        shared = edge.bridge.share(BLOBS.with_options(**limit))
        await reader.ready(WAIT_S)
        await store(edge, shared, [b"first"])
        await shared.reached("processed", WAIT_S)
        await reader.close()
        for _ in range(30):
            await store(edge, shared, [os.urandom(100_000)])
        await stream_shrinks(hub, "bytes", MIB + 10_000)
        seen: list[Event[Any]] = []
        reader = consume(hub, seen, BLOBS)
        await reader.ready(WAIT_S)
        await store(edge, shared, [b"last"])
        await eventually(lambda: values(seen[-1:]) == [b"last"] and shared.counters["outbox_bytes"] <= MIB)
        assert reader.counters["dropped"] == {"expired": 31 - len(seen)}
        assert len(seen) >= (1 if "retention" in limit else 8)
        assert values(await read_all(mesh)) == [1]
        assert (await hub.admin.query(DURABLE_STORE, NOTHING, node="hub")).losses == 0


@pytest.mark.real_server("the failures of the server's own store")
async def test_a_full_store_refuses_events_and_loses_none(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sealing_queue, "TAP_EVENTS_MAX", 4)
    blob = os.urandom(2 * MIB)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        shared = await edge.bridge.share(BLOBS, outbox_bytes=MIB).ready(WAIT_S)
        config = (await api(hub, "INFO"))["config"]
        await api(hub, "UPDATE", **config | {"max_bytes": MIB})
        with pytest.raises(StoreUnavailable, match="store is full"):
            await store(edge, shared, [blob])
        edge.bridge.graph.publish_many(BLOBS, [b"waits"] * 4)
        with pytest.raises(QueueFull):
            edge.bridge.graph.publish(BLOBS, b"refused")
        await api(hub, "UPDATE", **config)
        await eventually(lambda: not shared.counters["pending"])
        await shared.reached("broker", WAIT_S)
        assert values(await read_all(mesh, BLOBS)) == [blob, *[b"waits"] * 4]


@pytest.mark.real_server("the failures of the server's own store")
async def test_snapshots_keep_latest_small_and_readable_after_a_rotation_and_a_wipe(mesh: LocalMesh) -> None:
    keys = [f"key-{number}" for number in range(10_000)]
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        async with mesh.node("edge") as edge:
            await store(edge, edge.bridge.share(LATEST_COUNTS), [-1], "old")
        async with mesh.node("edge") as edge:
            shared = edge.bridge.share(LATEST_COUNTS)
            for turn in range(14, 20):
                edge.bridge.graph.publish_many(COUNTS, [turn] * len(keys), keys=keys)
            await shared.reached("broker", WAIT_S)
            await operator.admin.query(KEY_ROTATE, RotateKey(">"), node="hub", timeout=WAIT_S)
            async with mesh.node("reader") as reader:
                parts = parts_of(reader)
                await eventually(lambda: parts.sealing.keyring.epochs.vector((), parts.me.clock.now_ms())[0])
            async with mesh.node("reader") as reader:
                bridge = reader.bridge.read(COUNTS, latest=True)
                await eventually(lambda: bridge.state == "ready" and shared.counters["outbox_bytes"] < MIB)
            await stream_shrinks(hub, "bytes", MIB)
            restart_server(mesh)
            await store(edge, shared, [99], keys[0])
        events = await read_all(mesh, latest=True)
        assert len(events) == len(keys) + 1
        assert {one.key: one.value for one in events} == dict.fromkeys(keys, 19) | {"old": -1, keys[0]: 99}


@pytest.mark.usefixtures("fast_rate")
async def test_any_voter_keeps_the_store_and_one_alone_serves_readers(three: LocalMesh) -> None:
    voters = Voters(three)
    await voters.start(*NAMES)
    try:
        async with three.node("edge") as edge, three.node("reader") as reader:
            shared = edge.bridge.share(COUNTS)
            for number in range(2):
                await store(edge, shared, [number])
                await confirmed(shared)
                await voters.stop(await voters.leader())
            seen = collect(reader)
            await reader.bridge.read(COUNTS, since="first").ready(WAIT_S)
            await voters.stop(*voters.nodes)
            await store(edge, shared, [2])
            await eventually(lambda: values(seen) == [0, 1, 2])
    finally:
        await voters.stop(*voters.nodes)


@pytest.mark.parametrize("flags", [None, "js_ack_fc_v2: true"])
@pytest.mark.real_server("the failures of the server's own store")
async def test_other_servers_work_or_say_what_is_missing(
    mesh: LocalMesh, tmp_path: Path, flags: str | None
) -> None:
    config = f'jetstream {{ store_dir: "{tmp_path}/js" }}\nfeature_flags {{ {flags} }}' if flags else ""
    server = PlainServer(tmp_path / "plain", f"max_control_line: 65536\n{config}")
    try:
        mesh.announce(f"nats://127.0.0.1:{await server.port()}")
        async with mesh.node("hub") as hub, mesh.node("edge") as edge:
            shared = edge.bridge.share(BLOBS)
            blobs = [bytes(500_000)] * 12
            if flags:
                await store(edge, shared, blobs)
                assert values(await read_all(mesh, BLOBS)) == blobs
                return
            for bridge in (shared, hub.bridge.read(BLOBS, since="first")):
                with pytest.raises(ConfigError, match="need JetStream"):
                    await bridge.ready(WAIT_S)
            assert "need JetStream" in assess_store({}, await inspect_store(edge))[0]
            edge.bridge.share(LIVE_COUNTS)
            await hub.bridge.read(LIVE_COUNTS).ready(WAIT_S)
    finally:
        server.stop()


@pytest.mark.real_server("the failures of the server's own store")
async def test_a_cluster_loses_no_event_with_the_leader_of_the_stream(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    with clustered(mesh) as servers:
        async with mesh.node("hub") as hub, mesh.node("edge") as edge:
            seen: list[Event[Any]] = []
            shared = edge.bridge.share(COUNTS)
            consume(hub, seen)
            await store(edge, shared, range(10))
            info = await stream_info(hub)
            assert info["config"]["num_replicas"] == 3
            os.killpg(servers[info["cluster"]["leader"]].pid, signal.SIGKILL)
            await store(edge, shared, range(10, 20))
            await confirmed(shared)
            await shared.reached("processed", WAIT_S)
            assert values(seen) == list(range(20))
            assert values(await read_all(mesh)) == list(range(20))
            await stores_a_payload(edge, hub, tmp_path)
            async with asyncio.timeout(WAIT_S):
                while "only 2 of 3" not in assess_store({}, await inspect_store(hub))[0]:  # noqa: ASYNC110 - it depends on the server
                    await asyncio.sleep(10 * POLL_S)


async def stores_a_payload(owner: Node, reader: Node, folder: Path) -> None:
    (folder / "file").write_bytes(b"scan")
    scans = BLOBS.with_options(lazy_bytes=4)
    owner.bridge.share(scans)
    event = owner.bridge.graph.payloads.publish_file(scans, folder / "file")
    await owner.bridge.store_payload(event, WAIT_S)
    owner.bridge.graph.payloads.evict(event)
    assert (await reader.bridge.graph.payloads.aopen(event)).value == b"scan"


def test_work_is_taken_over_while_the_leader_of_the_stream_dies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The benchmark raises if an output is missing or wrong."""
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path))
    takeover(0, True, cluster=True)


@pytest.mark.real_server("the failures of the server's own store")
async def test_commands_show_check_and_purge_the_store(mesh: LocalMesh) -> None:
    async def run(*words: str) -> Any:
        return json.loads((await asyncio.to_thread(run_forked, [*words, "--json"])).stdout)

    async with mesh.node("hub") as hub:
        async with mesh.node("edge") as edge:
            shared = edge.bridge.share(COUNTS.with_options(retention="1h", retention_events=50))
            await store(edge, shared, range(7))
            await confirmed(shared)
        shown = await run("route", "show", COUNTS.text)
        assert shown["retention"] == {"age_s": 3600, "size_bytes": 2**50, "events": 50}
        assert ("latest" in shown, shown["stored"]["events"]) == (False, 7)
        (row,) = [one for one in (await run("status", "--checks"))["checks"] if one["name"] == "store"]
        assert "sync_interval always" in row["detail"] and not row["warn"]
        assert (await run("route", "purge", COUNTS.text, "--yes"))["events"] == 7
        assert (await api(hub, "INFO"))["state"]["messages"] == 0


@pytest.mark.real_server("the failures of the server's own store")
async def test_an_owner_cannot_hide_the_size_of_its_entries(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        parts = parts_of(edge)
        log = parts_of(edge).store.routes.log
        declared = await log.declare(BLOBS, "at_least_once", Retention(size_bytes=MIB))
        subject = parts.connection.subjects.entries(BLOBS.address)
        transport: Any = edge.diagnostics.transport
        # The server replaces the last two bytes with the true size,
        # which so becomes part of an unfinished line.
        ends = ("Pad: ", "Pad", f"Nats-Expected-Stream: {declared.stream}\r\n Nats-Expected-Stream: ")
        for number, end in enumerate(ends, 1):
            label = EntryLabel(parts.me.identity.tag, 1, number, 1, bytes(32)).encode(
                declared.ticket, subject, 1
            )
            block = f"NATS/1.0\r\n{LABEL_HEADER}: {label}\r\nNats-Msg-Size: 1\r\n{end}\r\n"
            command = f"HPUB {subject} {len(block)} {len(block) + 900_000}\r\n{block}{'x' * 900_000}\r\n"
            transport._checked(subject, b"", "", None).client._transport.write(command.encode())
        rejected = parts_of(hub).diagnostics.refusals.rejected
        counted = 0
        async with asyncio.timeout(WAIT_S):
            while counted + rejected["header"] < len(ends):
                await asyncio.sleep(POLL_S)
                counted = (await state_of(hub, BLOBS)).events
        assert not counted
        await stream_shrinks(hub, "messages", 0)


@pytest.mark.real_server("the failures of the server's own store")
async def test_a_share_closes_although_its_first_cancellation_is_lost(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def declare(*args: object, **options: object) -> None:
        asking.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    asking = asyncio.Event()
    monkeypatch.setattr("meshfold_core.concurrency.tasks.RECANCEL_S", 0.05)
    async with mesh.node("hub"), mesh.node("edge") as edge, asyncio.timeout(WAIT_S):
        monkeypatch.setattr(parts_of(edge).store.routes.log, "declare", declare)
        shared = edge.bridge.share(COUNTS)
        await asking.wait()
        await shared.close()


@pytest.mark.soak_variants
@pytest.mark.parametrize("damage", ["flipped bit", "flipped bit, no reader", "truncated", "deleted stream"])
@pytest.mark.real_server("the failures of the server's own store")
async def test_a_damaged_store_is_noticed_and_refilled(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, damage: str
) -> None:
    def spoil(folder: Path) -> None:
        (block,) = folder.rglob("*.blk")
        data = bytearray(block.read_bytes())
        data[len(data) // 2] ^= 1
        block.write_bytes(data if "flipped" in damage else data[: len(data) // 2])

    if unread := "no reader" in damage:
        monkeypatch.setattr(scrubber, "EVERY_S", 0.2)
        monkeypatch.setattr(scrubber, "PAUSE_S", 0.2)
        monkeypatch.setattr(scrubber, "FILTERS_MAX", 0)
    blobs = [os.urandom(20_000) for _ in range(3)]
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        shared = edge.bridge.share(BLOBS)
        for blob in blobs:
            await store(edge, shared, [blob])
        await confirmed(shared)
        if damage == "deleted stream":
            await api(hub, "DELETE")
        else:
            restart_server(mesh, spoil)
        await eventually(lambda: not unread or shared.counters["refilled"])
        seen = collect(hub, BLOBS)
        hub.bridge.read(BLOBS, since="first")
        await eventually(lambda: len(seen) >= 3 and shared.counters["refilled"])
        assert sorted(values(seen)) == sorted(blobs)
        assert (await hub.admin.query(DURABLE_STORE, NOTHING, node="hub")).losses == 1


@pytest.mark.real_server("the failures of the server's own store")
async def test_a_reader_whose_queue_overflows_loses_nothing(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        shared = edge.bridge.share(COUNTS)
        for number in range(6):
            await store(edge, shared, [number])
        monkeypatch.setattr("meshfold_mesh.durable.client.consumer_buffer.QUEUE_BYTES_MAX", 1000)
        async with parts_of(hub).store.routes.log.follow([COUNTS]) as log_reader, asyncio.timeout(WAIT_S):
            await log_reader.entries.open()
            await eventually(lambda: vars(log_reader.entries)["_consumer"].broken)
            assert [(await log_reader.next()).first_seq for _ in range(6)] == [1, 2, 3, 4, 5, 6]


@pytest.mark.real_server("the failures of the server's own store")
async def test_a_killed_server_loses_nothing_and_ends_the_requests_under_way(mesh: LocalMesh) -> None:
    assert mesh.server is not None
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        shared = edge.bridge.share(COUNTS)
        await store(edge, shared, [1])
        await shared.close()
        pid = mesh.server.pid

        async def kill(reply: str) -> None:
            os.killpg(pid, signal.SIGKILL)

        with pytest.raises(TransportTimeout):
            await asyncio.wait_for(
                parts_of(hub).store.routes.log.jetstream.receive(kill, "", object, 3600), WAIT_S
            )
        mesh.restart_server()
        await eventually(lambda: hub.diagnostics.transport.connected)
        seen = collect(hub)
        hub.bridge.read(COUNTS, since="first")
        await eventually(lambda: values(seen) == [1])


@pytest.mark.real_server("the failures of the server's own store")
async def test_an_entry_that_a_busy_server_refuses_is_sent_again(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        shared = await edge.bridge.share(COUNTS).ready(WAIT_S)
        publish = edge.diagnostics.transport.publish
        refusals = [b'{"error":{"code":429,"err_code":10167,"description":"too many requests"}}']

        async def busy(subject: str, data: bytes, **options: Any) -> None:
            if refusals and LABEL_HEADER in (options.get("headers") or ()):
                await hub.diagnostics.transport.publish(options["reply"], refusals.pop())
            else:
                await publish(subject, data, **options)

        monkeypatch.setattr(edge.diagnostics.transport, "publish", busy)
        await store(edge, shared, [1])
        assert not refusals and values(await read_all(mesh)) == [1]


@pytest.mark.real_server("the failures of the server's own store")
async def test_doctor_finds_a_server_that_is_not_strict(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = embedded.jetstream_config
    monkeypatch.setattr(
        embedded, "jetstream_config", lambda *given: config(*given).replace(" }", ", strict: false }")
    )
    mesh.restart_server()
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(COUNTS).ready(WAIT_S)
        assert "strict: false" in assess_store(hub.diagnostics.transport.server, await inspect_store(hub))[1]


@pytest.mark.real_server("the failures of the server's own store")
async def test_a_producer_that_crashed_leaves_an_unknown_tail(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        async with mesh.node("edge") as edge:
            seen = collect(hub)
            hub.bridge.read(COUNTS, since="first")
            await store(edge, edge.bridge.share(COUNTS), [1])
        await eventually(lambda: seen and parts_of(hub).trust.directory.silent(seen[0].producer))
        for clean in (True, False):
            parts_of(hub).bridges.producer_ended(seen[0].producer, seen[0].incarnation, clean=clean)
            (row,) = (await hub.admin.query(ROWS, RowsQuery(ACCOUNTING), node="hub")).flow
            assert bool(row.unknown_tail) != clean


@pytest.mark.real_server("the failures of the server's own store")
async def test_a_stored_payload_whose_index_has_several_parts_opens(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As that of a file above 8 GiB has.
    monkeypatch.setattr("meshfold_mesh.durable.payloads.CHUNK_BYTES", 20)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await stores_a_payload(edge, hub, tmp_path)
