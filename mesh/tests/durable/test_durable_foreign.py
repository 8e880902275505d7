"""Foreign messages in the store: bursts of members, and what former owners send."""

import asyncio
import contextlib
import hashlib
import itertools
import shutil
import time
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.open_broker import wide_open
from mesh.tests.support.store_faults import MIB, api, confirmed, state_of, stream_shrinks
from mesh.tests.support.storing import (
    BLOBS,
    COUNTS,
    POLL_S,
    disable_clock_reports,
    eventually,
    grant,
    read_all,
    store,
    values,
)
from mesh.tests.support.voting import NAMES, Voters
from mesh.tests.support.waiting import WAIT_S
from meshfold.mesh import Node
from meshfold_core.model.registry import Action
from meshfold_mesh.durable import Retention
from meshfold_mesh.durable.client.consumer_buffer import WINDOW_MESSAGES
from meshfold_mesh.durable.entry import LABEL_HEADER, EntryLabel
from meshfold_mesh.durable.writing import outgoing, writer
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.grants import GRANT_REVOKE, RevokeGrant
from meshfold_mesh.protocol.store import DURABLE_STORE
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.transport.nats import NatsTransport
from meshfold_mesh.voter.store.jetstream.store_times import StoreTimes
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_mesh.voter.store.ledger import held_entries, ledger
from meshfold_mesh.voter.store.ledger.foreign_messages import BURST_MIN, patterns_of
from meshfold_mesh.voter.store.monitor import stream_monitor

pytestmark = pytest.mark.slow

LONG = "x" * 30_000
#: More bytes of such subjects than a server buffers for one client.
LONG_BURST = 3000


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream_monitor, "SETTLE_S", 0.1)
    monkeypatch.setattr(stream_monitor, "CHECK_S", 0.2)
    monkeypatch.setattr(held_entries, "REGRANTED_NS", 10**8)
    for module in (outgoing, writer):
        monkeypatch.setattr(module, "CONFIRM_S", 0.1)
        monkeypatch.setattr(module, "IDLE_S", 0.2)


@contextlib.asynccontextmanager
async def any_login(mesh: LocalMesh) -> AsyncGenerator[NatsTransport]:
    """A connection that may publish anywhere, as a member can through reply subjects,
    or with a login that is still accepted.
    """
    transport = wide_open(mesh)
    await transport.connect()
    try:
        yield transport
    finally:
        await transport.close()


async def send_burst(mesh: LocalMesh, subject: Callable[[int], str], count: int) -> None:
    """Store empty messages. Their subjects are not checked."""
    assert mesh.context is not None
    async with any_login(mesh) as transport:
        socket: Any = transport._checked("a", b"", "", None).client._transport
        for number in range(count):
            socket.write(f"PUB {subject(number)} 0\r\n\r\n".encode("latin-1"))
            if not number % 100:
                await transport.barrier()
        await transport.request(f"{Subjects(mesh.context.cluster).root}.s.last", b"", timeout_s=WAIT_S)


async def losses(hub: Node) -> int:
    return (await hub.admin.query(DURABLE_STORE, NOTHING, node=hub.name)).losses


@pytest.mark.parametrize(
    "subject",
    [
        "s.0.read.logical.gate.{number}{long}",
        "s.{number}{long}.{address}",
        "sp.{number}{long}.{address}",
    ],
    ids=["below a name", "beside the entries of a route", "among its chunks"],
)
@pytest.mark.real_server("what the server does with hostile messages")
async def test_long_subjects_cost_neither_the_voter_nor_a_reader_its_connection(
    mesh: LocalMesh, subject: str
) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        shared = edge.bridge.share(COUNTS)
        await store(edge, shared, [1])
        await confirmed(shared)
        root = parts_of(edge).connection.subjects.root
    await send_burst(
        mesh,
        lambda number: f"{root}.{subject}".format(number=number, long=LONG, address=COUNTS.address),
        LONG_BURST,
    )
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        shared = edge.bridge.share(COUNTS)
        await store(edge, shared, [2])
        assert values(await read_all(mesh)) == [1, 2]
        await confirmed(shared)
        await stream_shrinks(hub, "bytes", len(LONG))
        assert await losses(hub) == 0
    assert "Slow Consumer" not in (mesh.state_dir / "server" / "log").read_text()


@pytest.mark.real_server("what the server does with hostile messages")
async def test_a_burst_that_filled_the_store_is_removed_without_reading_all_of_it(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    disable_clock_reports(monkeypatch)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(COUNTS).ready(WAIT_S)
        await api(hub, "UPDATE", **(await api(hub, "INFO"))["config"] | {"max_bytes": MIB})
        prefix = parts_of(hub).connection.subjects.entries(COUNTS.address).replace(".edge.", ".gate.")
    await send_burst(mesh, lambda number: f"{prefix}{number}", 20_000)
    async with mesh.node("hub") as hub:
        await stream_shrinks(hub, "messages", 0)
        assert parts_of(hub).diagnostics.refusals.rejected["header"] <= 4 * WINDOW_MESSAGES
        async with mesh.node("edge") as edge:
            shared = edge.bridge.share(COUNTS)
            await store(edge, shared, [1])
            await confirmed(shared)


@pytest.mark.real_server("what the server does with hostile messages")
async def test_a_running_voter_removes_a_burst_with_wildcards_and_keeps_the_entries(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    disable_clock_reports(monkeypatch)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        shared = edge.bridge.share(COUNTS)
        await store(edge, shared, [1])
        await confirmed(shared)
        messages = (await api(hub, "INFO"))["state"]["messages"]
        subjects = parts_of(hub).connection.subjects
        own = subjects.entries(COUNTS.address)
        wildcards = (subjects.route_any_site("s", COUNTS.addr), subjects.every("s"))
        for subject in (own, *wildcards, f"{own}.a.b.c", f"{own}\xff\x01"):
            await send_burst(mesh, Mock(return_value=subject), 2 * WINDOW_MESSAGES)
        await stream_shrinks(hub, "messages", messages)
        assert values(await read_all(mesh)) == [1]
        assert await losses(hub) == 0


def test_the_patterns_of_bursts_cover_no_durable_route() -> None:
    def patterns(*addresses: str) -> list[str]:
        subjects = [f"mf.id.s.here.{address}{number}" for number in range(BURST_MIN) for address in addresses]
        return patterns_of([tuple(subject.split(".")) for subject in subjects], ["a.b.c.d.e.f"])

    assert patterns("a.b.x.d.e.") == ["mf.id.s.here.a.b.x.d.e.*"]
    assert patterns("a.b.c.d.") == ["mf.id.s.here.a.b.c.d.*"]
    assert patterns("a.b.c.d.e.") == []
    assert patterns("a.b.c.d.e.", "a.b.x.d.e.") == ["mf.id.s.here.a.b.x.d.e.*"]


async def test_routes_are_checked_in_turn_until_a_loss_is_found(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ledger, "CHECKED_MAX", 1)
    async with mesh.node("hub") as hub:
        async with mesh.node("edge") as edge:
            await parts_of(edge).store.routes.log.declare(BLOBS, "at_least_once", Retention())
            shared = edge.bridge.share(COUNTS)
            await store(edge, shared, [1])
            await confirmed(shared)
        await api(hub, "PURGE", filter=parts_of(hub).connection.subjects.entries(COUNTS.address))
        await loss_is_noticed(hub)


async def loss_is_noticed(hub: Node) -> None:
    async with asyncio.timeout(WAIT_S):
        while not await losses(hub):  # noqa: ASYNC110 - it depends on the server
            await asyncio.sleep(POLL_S)


class Contractor:
    """A node that owns `COUNTS` for a while, and keeps its ticket."""

    def __init__(self, mesh: LocalMesh, node: Node, ticket: bytes) -> None:
        self._mesh = mesh
        self._tag = parts_of(node).me.identity.tag
        self._subjects = parts_of(node).connection.subjects
        self._ticket = ticket
        self._numbers = itertools.count(1)

    @classmethod
    async def declare(cls, mesh: LocalMesh, node: Node) -> Contractor:
        declared = await parts_of(node).store.routes.log.declare(
            COUNTS, "at_least_once", Retention(size_bytes=MIB)
        )
        return cls(mesh, node, declared.ticket)

    async def send_junk(self) -> None:
        """Store more than the route keeps, with valid labels, as each kind of message."""
        junk = bytes(300_000)
        subjects = (
            self._subjects.entries(COUNTS.address),
            self._subjects.chunk(b"chunk", COUNTS.addr),
        )
        async with any_login(self._mesh) as transport:
            for subject in 5 * subjects:
                label = EntryLabel(self._tag, 2**63, next(self._numbers), 1, hashlib.sha256(junk).digest())
                headers = {LABEL_HEADER: label.encode(self._ticket, subject, len(junk))}
                await transport.request(subject, junk, timeout_s=WAIT_S, headers=headers)


async def only_events_are_left(mesh: LocalMesh, hub: Node, expected: list[int]) -> None:
    await stream_shrinks(hub, "bytes", 100_000)
    assert values(await read_all(mesh)) == expected


async def test_an_expired_owner_keeps_what_it_stored_while_no_voter_ran_and_erases_nothing(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with contextlib.AsyncExitStack() as later:
        async with mesh.node("hub") as hub, mesh.node("operator") as operator:
            owning = await grant(mesh, operator, "spare", Action.OWN)
            spare = await later.enter_async_context(mesh.node("spare"))
            books = [parts_of(node).trust.book for node in (hub, operator, spare)]
            contractor = await Contractor.declare(mesh, spare)
            shared = spare.bridge.share(COUNTS.with_options(retention_bytes=MIB))
            await store(spare, shared, [1])
        await store(spare, shared, [2])
    # The grant ends now, which is earlier than the stopped nodes have cached.
    for book in books:
        book._decisions.clear()
    ended_ms = time.time_ns() // 10**6 + 1
    for module in ("mesh.voter.store.ledger.owners", "security.grant_store"):
        monkeypatch.setattr(f"meshfold_{module}.SKEW_MS", ended_ms - owning.not_after_ms)
    await eventually(lambda: time.time_ns() // 10**6 > ended_ms)
    await contractor.send_junk()
    async with mesh.node("hub") as hub:
        await only_events_are_left(mesh, hub, [1, 2])
        assert await losses(hub) == 0


async def test_a_revoked_owner_keeps_what_no_voter_had_counted_and_erases_nothing_after_a_change_of_leader(
    three: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    voters = Voters(three)
    await voters.start(*NAMES)
    try:
        await voters.lead("hub")
        with monkeypatch.context() as behind:
            behind.setattr(ledger.Ledger, "count", AsyncMock())
            behind.setattr(StoreTimes, "reach", Mock())
            async with three.node("operator") as operator:
                owning = await grant(three, operator, "spare", Action.OWN)
                async with three.node("spare") as spare:
                    contractor = await Contractor.declare(three, spare)
                    await store(spare, spare.bridge.share(COUNTS.with_options(retention_bytes=MIB)), [1])
                await operator.admin.query(
                    GRANT_REVOKE, RevokeGrant(owning.hash.hex()), node="hub", timeout=WAIT_S
                )
            await contractor.send_junk()
            await voters.stop(*NAMES)
        await voters.start(*NAMES[1:])
        await only_events_are_left(three, voters.nodes[await voters.leader()], [1])
    finally:
        await voters.stop(*voters.nodes)


async def test_the_events_of_a_revoked_owner_stay_when_the_stream_is_counted_again(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        owning = await grant(mesh, operator, "spare", Action.OWN)
        async with mesh.node("spare") as spare:
            contractor = await Contractor.declare(mesh, spare)
            shared = spare.bridge.share(COUNTS.with_options(retention_bytes=MIB))
            await store(spare, shared, [1, 2])
            await confirmed(shared)
        await operator.admin.query(GRANT_REVOKE, RevokeGrant(owning.hash.hex()), node="hub", timeout=WAIT_S)
        await contractor.send_junk()
        await only_events_are_left(mesh, hub, [1, 2])
    async with mesh.node("hub") as hub:
        with pytest.MonkeyPatch.context() as damaged:
            answers = iter([0])
            damaged.setattr(StoreStream, "entries", AsyncMock(side_effect=lambda *_: next(answers, 1)))
            await loss_is_noticed(hub)
        await contractor.send_junk()
        await only_events_are_left(mesh, hub, [1, 2])
        assert (await state_of(hub, COUNTS)).events == 2
        assert await losses(hub) == 1


@pytest.mark.real_server("what the server does with hostile messages")
async def test_a_voter_from_a_backup_keeps_the_entries_of_a_writer_that_it_does_not_know(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge:
        await edge.bridge.share(COUNTS).ready(WAIT_S)
    (folder,) = mesh.state_dir.glob("voter/*/raft")
    backup = shutil.copytree(folder, tmp_path / "backup")
    async with mesh.node("hub"), mesh.node("operator") as operator:
        await grant(mesh, operator, "spare", Action.OWN)
        async with mesh.node("spare") as spare:
            shared = spare.bridge.share(COUNTS)
            await store(spare, shared, [1, 2])
            await confirmed(shared)
    shutil.rmtree(folder)
    shutil.copytree(backup, folder)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        shared = edge.bridge.share(COUNTS)
        await store(edge, shared, [3])
        await confirmed(shared)
        assert (await state_of(hub, COUNTS)).events == 3


def test_a_message_behind_an_end_of_the_stream_is_not_older_than_that_end() -> None:
    times = StoreTimes(after_ms=0)
    times.observe(Mock(now_ns=5000 * 10**6, state=Mock(last_seq=7)), asked_ms=5000, answered_ms=5001)
    times.reach(6)
    assert times.stored_ms(1000 * 10**6) == 1000
    times.reach(7)
    assert times.stored_ms(1000 * 10**6) == 5000


def test_an_end_that_is_not_reached_yet_does_not_hide_a_later_one() -> None:
    times = StoreTimes(after_ms=0)
    for last_seq, at_ms in ((7, 5000), (8, 6000), (9, 7000)):
        times.observe(Mock(now_ns=0, state=Mock(last_seq=last_seq)), asked_ms=at_ms, answered_ms=at_ms)
    times.reach(7)
    assert times.stored_ms(0) == 5000
    times.reach(9)
    assert times.stored_ms(0) == 7000


def test_a_broker_whose_clock_is_ahead_makes_no_message_younger() -> None:
    times = StoreTimes(after_ms=0)
    times.observe(Mock(now_ns=65_000 * 10**6, state=Mock(last_seq=7)), asked_ms=5000, answered_ms=5000)
    assert times.stored_ms(61_000 * 10**6) == 1000
