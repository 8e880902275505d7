"""The ledger charges, cuts off and removes the messages that a model expects, also after a crash."""

import asyncio
import hashlib
from collections import Counter
from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import cache
from random import Random
from types import SimpleNamespace
from typing import Any, NamedTuple, cast
from unittest.mock import patch

import pytest
from hypothesis import example, given, note, settings
from hypothesis import strategies as st
from msgspec import structs, to_builtins

from meshfold_consensus.key_value_store import Index
from meshfold_consensus.raft_log import RaftLog
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.ports.control_log import Versioned
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import LABEL_HEADER, REFILL_HEADER, EntryLabel, EntryRows, ticket_for
from meshfold_mesh.protocol.purge import Tombstone
from meshfold_mesh.protocol.store import Quota, Retention, Writer
from meshfold_mesh.protocol.streams import DEFAULT_STREAM
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.voter.state.rules_log import RulesLog
from meshfold_mesh.voter.store.catalog.counted_messages import CountedMessages
from meshfold_mesh.voter.store.catalog.revocation_times import RevocationTimes
from meshfold_mesh.voter.store.catalog.store_catalog import RouteRecord, StoreCatalog, StreamHead
from meshfold_mesh.voter.store.ledger import foreign_messages, ledger
from meshfold_mesh.voter.store.ledger.ledger import IDLE_HEAD_MS, SKEW_MS_MAX, Ledger
from meshfold_mesh.voter.store.retention.entry_sum import EntrySum
from meshfold_mesh.voter.store.retention.expiry_schedule import ExpirySchedule
from meshfold_mesh.voter.store.retention.quotas import Quotas
from meshfold_security import Capability
from meshfold_security.grant_store import GrantStore, Policy
from security.tests.parties import CLUSTER, NOW_MS, Mesh

pytestmark = pytest.mark.slow

SUBJECTS = Subjects(CLUSTER)
PLAIN, LATEST, OTHER = (Address.of("edge", "line", name).text for name in ("plain", "latest", "other"))
MIRROR = Address.parse(PLAIN).at_site("ship").text
ROUTES = [PLAIN, LATEST, OTHER, MIRROR]
AGE_MS = 10**8
SIZE_BYTES = 2**20
OVER_QUOTA_BYTES = 10**9 - 1
HEADERS_BYTES = 100
MIRRORED_MAX = 2
FOREIGN_MAX = 2
REJECTED_COPY = b"rejected"
#: Builds a stand-in that has only the attributes which the ledger uses.
parts: Any = SimpleNamespace


@cache
def members() -> Mesh:
    mesh = Mesh()
    for party in (mesh.edge, mesh.hub):
        party.grants = [mesh.grant(party, Capability(Action.OWN, ">"), not_after_ms=2 * NOW_MS)]
    return mesh


class MemoryLog:
    """The part of a control log that the catalog uses."""

    def __init__(self) -> None:
        self.state = self
        self.values: dict[str, Versioned] = {}
        self._observers: list[tuple[str, Callable[[str, bytes, int], None]]] = []

    def snapshot(self, prefix: str) -> dict[str, Versioned]:
        return {key: saved for key, saved in self.values.items() if key.startswith(prefix)}

    def observe(self, prefix: str, update: Callable[[str, bytes, int], None]) -> None:
        self._observers.append((prefix, update))
        for key, saved in self.snapshot(prefix).items():
            update(key, saved.value, 1)

    def _notify(self, key: str, times: int) -> None:
        for prefix, update in self._observers:
            if key.startswith(prefix) and key in self.values:
                update(key, self.values[key].value, times)

    def add_index(self, index: object) -> None:
        pass

    def find(self, index: Index, term: object) -> dict[str, Versioned]:
        records = self.snapshot(index.prefix).items()
        return {key: saved for key, saved in records if term in index.terms_of(key, saved.value)}

    async def put_many(self, prefix: str, values: dict[str, bytes]) -> None:
        for key, value in values.items():
            await self.put(prefix + key, value)

    async def put(self, key: str, value: bytes) -> None:
        self._notify(key, -1)
        self.values[key] = Versioned(value, 1)
        self._notify(key, 1)

    async def delete(self, key: str) -> None:
        self._notify(key, -1)
        self.values.pop(key, None)


class MemoryStream:
    """The part of `StoreStream` that the ledger uses."""

    def __init__(self, model: Model) -> None:
        self.jetstream = model
        self.entries_subject = SUBJECTS.entries
        self.messages: dict[int, StreamMessage] = {}
        self.last_seq = 0
        self.ahead_ms = 0
        self.max_bytes: int | None = None
        self.reads = 0
        self.is_clustered = False

    async def info(self, name: str) -> Any:
        return parts(
            state=parts(last_seq=self.last_seq),
            settings=parts(max_bytes=self.max_bytes),
            cluster=None,
            removed=self.last_seq - len(self.messages),
            now_ns=(self.jetstream.now_ms + self.ahead_ms) * 10**6,
        )

    def matching(self, pattern: str) -> list[int]:
        return [seq for seq, message in self.messages.items() if fnmatchcase(message.subject, pattern)]

    async def entries(self, name: str, address: str) -> int:
        self.reads += 1
        return len(self.matching(SUBJECTS.entries(address)))

    async def message(self, name: str, seq: int) -> StreamMessage | None:
        return self.messages.get(seq)

    async def delete(self, name: str, seq: int) -> None:
        self.messages.pop(seq, None)

    async def purge(self, name: str, pattern: str, before_seq: int, timeout_s: float) -> None:
        for seq in self.matching(pattern or "*"):
            if seq < before_seq:
                del self.messages[seq]


class Charge(NamedTuple):
    address: str
    account: str
    size_bytes: int
    events: int


def digest_of(message: StreamMessage) -> bytes:
    return hashlib.sha256(message.data).digest()


class Model:
    """Each step acts on `address` as `writer`."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self.mesh = members()
        self.now_ms = NOW_MS
        self.clock = HybridClock(self)
        log = cast("RaftLog", MemoryLog())
        self.stream: Any = MemoryStream(self)
        self.catalog = StoreCatalog(log, RulesLog(log, self.clock, is_open=True))
        self.book = GrantStore(CLUSTER, self.mesh.roots, clock=self)
        self.revocations = RevocationTimes(self.clock, self.book, self.catalog)
        self.rejected_copies = {REJECTED_COPY}
        self.secrets: dict[str, bytes] = {}
        #: the messages that the stream must keep, by number
        self.kept: dict[int, Charge] = {}
        #: the entries that were stored, by number
        self.entries: dict[int, tuple[StreamMessage, EntryLabel]] = {}
        #: the numbers of those that their writers were not authorized to store
        self.unauthorized: set[int] = set()
        #: the epoch that was announced when each was stored
        self.epochs: dict[int, int] = {}
        self.address = PLAIN
        self.writer = self.mesh.edge
        self.writer_run = 1

    def now(self) -> tuple[int, int]:
        return self.now_ms * 10**6, (self.now_ms - NOW_MS) * 10**6

    @property
    def head(self) -> StreamHead:
        return self.catalog.head(DEFAULT_STREAM) or StreamHead("stream", "first")

    async def declare(self, address: str) -> RouteRecord:
        secret = self.secrets[address] = self.random.randbytes(32)
        delivery = "latest" if address == LATEST else "at_least_once"
        record = RouteRecord(delivery, Retention(AGE_MS / 1000, SIZE_BYTES), "sealed", secret, "edge", "edge")
        await self.catalog.put_route(address, record)
        for party in (self.mesh.edge, self.mesh.hub):
            self.book.add(party.grant, NOW_MS)
            await self.catalog.put_writer(
                address, party.keys.tag, Writer(party.identity.raw, [party.grant.raw])
            )
        return record

    def append(self, subject: str = "", size: int = 10, data: bytes = b"", **changes: Any) -> StreamMessage:
        """Store a message with a valid label."""
        subject = subject or SUBJECTS.entries(self.address)
        self.now_ms += 1
        seq = self.stream.last_seq = self.stream.last_seq + 1
        data = data or seq.to_bytes(4)
        rows = EntryRows(seq, seq, 3, self.now_ms, self.now_ms)
        label = EntryLabel(self.writer.keys.tag, self.writer_run, seq, 3, hashlib.sha256(data).digest())
        label = label._replace(**{"schema_tag": seq.to_bytes(4), "rows": rows, **changes})
        ticket = ticket_for(self.secrets.get(subject.split(".", 4)[4], b"unknown"), label.writer)
        headers = {LABEL_HEADER: label.encode(ticket, subject, size), "Nats-Msg-Size": str(size)}
        if seq % 2:
            headers |= {REFILL_HEADER: "1", "Nats-Expected-Stream": "stream"}
        headers_bytes = HEADERS_BYTES + len(f"Nats-Msg-Size: {size}\r\n")
        message = StreamMessage(seq, self.now_ms * 10**6, subject, data, headers, 0, headers_bytes)
        self.stream.messages[seq] = message
        if subject == SUBJECTS.entries(self.address):
            self.entries[seq] = message, label
            self.epochs[seq] = self.real.positions.position.epoch
        return message

    def keep(self, message: StreamMessage, events: int = 3) -> StreamMessage:
        address = message.subject.split(".", 4)[4]
        account = "@ship" if address == MIRROR else self.writer.identity.name
        size_bytes = 34 + len(message.subject) + HEADERS_BYTES + int(message.headers["Nats-Msg-Size"])
        self.kept[message.seq] = Charge(address, account, size_bytes, events)
        return message

    def drop(self, address: str) -> None:
        self.kept = {seq: charge for seq, charge in self.kept.items() if charge.address != address}
        self.entries = {
            seq: entry for seq, entry in self.entries.items() if not entry[0].subject.endswith(address)
        }

    def chunk_subject(self) -> str:
        return SUBJECTS.chunk(b"name", Address.parse(self.address))

    async def count(self) -> None:
        if messages := [
            message for seq, message in self.stream.messages.items() if seq > self.real.counted.seq
        ]:
            await self.real.count(messages)
            assert self.real.counted == messages[-1].stream_offset
        self.real.check_invariants()

    def has_indexed(self, message: StreamMessage) -> bool:
        usage = self.real.usage(self.address)
        has_extent = any(
            low <= message.seq <= high for low, high in usage.index.extents.get(self.writer.keys.tag, ())
        )
        assert has_extent == usage.uses_schema(message.seq.to_bytes(4))
        return has_extent

    async def crash_and_reopen(self) -> None:
        voter = self.mesh.voter
        self.real = Ledger(
            me=parts(
                clock=self.clock, name="voter", keys=voter.keys, identity=voter.identity, context=SUBJECTS
            ),
            trust=parts(
                book=self.book,
                directory=parts(lookup=self.mesh.identities.get, admit=lambda raw: None),
                starts=parts(is_refused=lambda tag, incarnation: incarnation in self.rejected_copies),
            ),
            subjects=SUBJECTS,
            diagnostics=parts(audit=None, refusals=parts(reject=lambda *_: None)),
            catalog=self.catalog,
            stream=self.stream,
            quotas=Quotas(self.catalog.rules.store_limit_bytes),
            revocations=self.revocations,
            head=self.head,
            term=7,
        )
        assert self.real.term == 7 and not self.real.urgent and not self.real.has_counted.is_set()
        assert not await self.real.has_same_messages()
        await self.count()

    async def settle(self) -> None:
        await self.count()
        await self.real.settle()
        assert not self.real.urgent

    async def save(self) -> None:
        await self.settle()
        await self.real.purger.purge_oldest()
        for address in ROUTES:
            await self.real.purger.purge(address)
        await self.real.save()
        await self.real.announce_saved()
        assert self.real.positions.position.saved_seq == self.real.counted.seq
        assert self.stream.messages.keys() == self.kept.keys()
        self.check_entries()

    def check_entries(self) -> None:
        """Readers accept the entries that are kept, and no writer takes another one for confirmed."""
        position = self.real.positions.position
        for seq, (message, label) in self.entries.items():
            is_copy = label.incarnation in self.rejected_copies
            cut_offs = self.real.cut_offs(message.subject.split(".", 4)[4], label.writer)
            is_cut_off = any(own.covers(message.stream_offset, is_rejected_copy=is_copy) for own in cut_offs)
            if seq in self.kept:
                assert not is_cut_off
            else:
                assert is_cut_off or seq not in self.unauthorized
                assert self.epochs[seq] != position.epoch or seq <= dict(position.rejected)[label.writer]

    async def write(self) -> None:
        tag = self.writer.keys.tag
        first = self.keep(self.append(rows=None))
        chunk = self.keep(self.append(self.chunk_subject()), 0)
        is_new_run = self.random.random() < 0.5
        self.writer_run += is_new_run
        last = self.keep(self.append())
        chunk = self.keep(self.append(chunk.subject, run=self.writer_run - is_new_run), 0)
        await self.count()
        usage = self.real.usage(self.address)
        assert self.has_indexed(first) and self.has_indexed(last) and not self.has_indexed(chunk)
        assert (usage.index.extents[tag][-1][0] == last.seq) == is_new_run or len(
            usage.index.extents[tag]
        ) > 8
        assert usage.recorded.last_row(tag)[0] == last.seq
        assert self.real.last_run(self.address, tag) == self.writer_run
        assert self.real.last_run(self.address, bytes(8)) == 0
        await self.random.choice([self.real.save, self.real.save_usages, self.settle, self.count])()

    async def write_foreign(self) -> None:
        await self.settle()
        original = self.keep(self.append())
        defects: list[dict[str, Any]] = [
            {"number": original.seq},
            {"incarnation": REJECTED_COPY},
            {"size": OVER_QUOTA_BYTES},
            {"subject": f"{SUBJECTS.root}.sc.{self.writer.keys.tag.hex()}.{self.address}"},
            {"subject": f"{SUBJECTS.root}.s.wrong.{self.address}"},
            {"subject": SUBJECTS.entries(self.address + "x")},
        ]
        defect = self.random.choice(defects)
        if (seq := self.append(**defect).seq) and "incarnation" in defect:
            self.unauthorized.add(seq)
        await self.count()
        assert not self.real.urgent
        message = self.append()
        del self.entries[message.seq]
        header = self.random.choice([LABEL_HEADER, "Nats-Msg-Size", "Nats-Expected-Stream", "Nats-Rollup"])
        self.stream.messages[message.seq] = message._replace(headers={**message.headers, header: "x"})
        await self.count()
        assert self.real.urgent
        await self.save()

    def revoke(self, *items: bytes) -> None:
        self.book.set_policy(Policy(self.book.policy.epoch + 1, frozenset(items)))
        self.revocations.notice()

    async def lose_ownership(self) -> None:
        await self.save()
        await self.real.has_same_messages()
        last = self.keep(self.append())
        self.revoke(self.writer.grant.hash)
        self.now_ms += 1
        await self.real.has_same_messages()
        late = self.append()
        # The broker's clock is behind, but the ledger has seen the end of the stream after the revocation.
        late = self.stream.messages[late.seq] = late._replace(time_ns=last.time_ns)
        self.entries[late.seq] = late, self.entries[late.seq][1]
        chunk = self.append(self.chunk_subject())
        await self.settle()
        await self.real.save()
        assert self.real.saved_seq == last.seq
        assert late.seq in self.stream.messages and chunk.seq not in self.stream.messages
        if self.random.random() < 0.5:
            self.revoke()
            self.keep(late, 0)
            self.keep(self.append())
            await self.count()
            assert self.has_indexed(late)
        else:
            self.unauthorized.add(late.seq)
            await self.crash_and_reopen()
            self.now_ms += 2001
        await self.save()
        self.revoke()

    async def reject_copy_after_save(self) -> None:
        incarnation = self.random.randbytes(8)
        self.keep(self.append(incarnation=incarnation))
        await self.count()
        await self.random.choice([self.save, self.real.save_usages])()
        self.rejected_copies.add(incarnation)
        await self.crash_and_reopen()
        for _ in range(2):
            self.unauthorized.add(self.append(incarnation=incarnation).seq)
            self.keep(self.append())
        await self.save()

    async def lose_uncounted_entry(self) -> None:
        del self.stream.messages[self.append().seq]
        self.keep(self.append())
        await self.save()

    async def inherit_messages(self) -> None:
        """What an earlier generation has left in the stream needs neither a grant nor a quota."""
        self.append(incarnation=REJECTED_COPY)
        await self.save()
        message = self.keep(self.append(size=OVER_QUOTA_BYTES))
        await self.catalog.put_head(structs.replace(self.head, cleaned_ns=message.time_ns))
        await self.crash_and_reopen()
        assert self.has_indexed(message)
        await self.real.save_usages()
        await self.catalog.put_head(structs.replace(self.head, cleaned_ns=0))
        await self.random.choice([self.crash_and_reopen, self.count])()
        await self.real.has_same_messages()
        await self.real.expire()
        self.drop(self.address)
        await self.save()

    async def exceed_size(self) -> None:
        await self.save()
        overhead = self.kept[self.keep(self.append(size=0)).seq].size_bytes
        used = sum(charge.size_bytes for charge in self.kept.values() if charge.address == self.address)
        excess = self.random.randrange(2)
        self.keep(self.append(size=SIZE_BYTES + SIZE_BYTES // 8 - used - overhead + excess))
        await self.count()
        assert self.real.urgent == excess
        if not excess:
            await self.real.expire()
        self.drop(self.address)
        await self.save()

    async def exceed_age(self) -> None:
        await self.save()
        for wait_ms, ahead_ms in ((0, 2 * AGE_MS), (2 * AGE_MS, -2 * AGE_MS), (0, 0)):
            self.check()
            self.now_ms += wait_ms
            self.stream.ahead_ms = ahead_ms
            await self.real.has_same_messages()
            await self.real.expire()
        self.kept.clear()
        self.entries.clear()
        await self.save()

    async def stay_idle(self) -> None:
        self.keep(self.append())
        await self.settle()
        await self.real.has_same_messages()
        await self.save()
        saved_ms = self.now_ms
        for wait_ms, expected_ms in ((IDLE_HEAD_MS - 1, saved_ms), (1, saved_ms + IDLE_HEAD_MS)):
            self.now_ms += wait_ms
            await self.real.has_same_messages()
            await self.save()
            assert self.head.after_ms == expected_ms

    async def trim(self) -> None:
        await self.save()
        uncounted = self.keep(self.append())
        await self.real.trim(self.address, await self.real.end_seq(), uncounted.seq)
        self.drop(self.address)
        first = self.keep(self.append())
        await self.save()
        assert self.real.usage(self.address).snapshots.mark == uncounted.seq
        assert not await self.real.lacks(self.address, uncounted.seq, b"")
        assert await self.real.lacks("unknown", uncounted.seq, b"")
        with patch.dict(self.stream.messages, clear=True):
            assert await self.real.lacks(self.address, first.seq, b"")

    async def remove_route(self) -> None:
        tag = self.writer.keys.tag
        last = self.keep(self.append())
        await self.save()
        await self.real.remove(self.address)
        self.real.check_invariants()
        self.drop(self.address)
        assert self.address not in self.real.routes and self.catalog.route(self.address) is None
        ticket = ticket_for(self.secrets[self.address], tag)
        expected = Tombstone(
            ticket, "first", self.stream.last_seq + 1, last.seq, last.time_ns // 10**6, self.now_ms
        )
        assert self.catalog.tombstone(self.address, tag) == expected
        assert await self.real.is_intact(self.address)
        self.real.set_route(self.address, await self.declare(self.address))
        assert self.real.last_run(self.address, tag) == 0

    async def check_stream(self) -> None:
        await self.save()
        real = self.real
        self.stream.reads = 0
        self.stream.max_bytes = self.random.choice([None, -1, 10**8])
        assert await real.is_intact(None) and real.needs_check and not await real.has_same_messages()
        assert real.quotas.stream_limit_bytes == (10**8 if self.stream.max_bytes == 10**8 else 0)
        is_changed = self.random.random() < 0.5
        if is_changed:
            self.append(incarnation=REJECTED_COPY)
            await self.save()
        assert await real.is_intact(None)
        assert self.stream.reads == len({charge.address for charge in self.kept.values() if charge.events})
        assert await real.is_intact(self.address)
        for ahead_ms in (-SKEW_MS_MAX - 1, SKEW_MS_MAX, 0):
            self.stream.ahead_ms = ahead_ms
            assert await real.has_same_messages() != is_changed
            assert real.needs_check == (ahead_ms < 0)
        with patch.object(real, "damaged", True):
            assert real.needs_check and not await real.is_intact(None) and not await real.has_same_messages()
        with patch.multiple(self.stream, last_seq=self.stream.last_seq - len(self.kept), messages={}):
            assert self.stream.last_seq >= real.counted.seq or not await real.has_same_messages()

    async def lose_messages(self) -> None:
        real = self.real
        messages = [self.keep(self.append()) for _ in range(MIRRORED_MAX + 1)]
        last = messages[-1]
        await self.count()
        assert await real.lacks(self.address, last.seq, b"other")
        assert not await real.lacks(self.address, last.seq, digest_of(last))
        with patch.object(self.stream, "last_seq", last.seq - 1):
            assert not await real.is_intact(self.address) and await real.end_seq() == last.seq + 1
        with patch.dict(self.stream.messages, {last.seq: last._replace(time_ns=1)}):
            assert not await real.is_intact(self.address)
        with patch.dict(self.stream.messages):
            await self.stream.purge("", last.subject, last.seq + 1, 0)
            assert not await real.is_intact(self.address)
            assert sorted([await real.is_intact(None), await real.is_intact(None)]) == [False, True]
            lacking = [
                await real.lacks(self.address, message.seq, digest_of(message)) for message in messages
            ]
            assert lacking == [True] + [self.address != MIRROR] * MIRRORED_MAX

    async def lose_stream(self) -> None:
        for self.address in (PLAIN, LATEST):
            await self.remove_route()
            self.keep(self.append())
            self.keep(self.append())
        await self.count()
        await self.real.save_usages()
        await self.catalog.put_head(StreamHead("stream", "second", self.real.counted))
        assert self.real.saved_seq == 0
        await self.catalog.put_head(StreamHead("stream", "second"))
        self.stream = MemoryStream(self)
        await self.crash_and_reopen()
        assert await self.real.is_intact(None)
        assert [await self.real.accept_losses([address]) for address in (PLAIN, LATEST, PLAIN)] == [6, 3, 0]
        self.real.begin_refill(PLAIN)
        await self.real.save_usages()
        await self.crash_and_reopen()
        assert [self.real.usage(address).mirror.expected_events for address in (PLAIN, LATEST)] == [0, 6]

    def check(self) -> None:
        self.real.check_invariants()
        quotas = self.real.quotas
        charges = self.kept.values()
        for name in ("edge", "hub", "@ship"):
            used = sum(charge.size_bytes for charge in charges if charge.account == name)
            expected = Quota(
                "first", self.real.counted.seq, used, quotas.limit_bytes(name), quotas.credit_bytes
            )
            assert self.real.quota(name) == expected
        for address in ROUTES:
            assert self.real.usage(address).messages.events == sum(
                charge.events for charge in charges if charge.address == address
            )
        assert self.kept.keys() <= self.stream.messages.keys()

    async def run(self) -> None:
        for address in ROUTES:
            await self.declare(address)
        steps = [self.write, self.write_foreign, self.crash_and_reopen] * 3
        steps += [self.lose_ownership, self.reject_copy_after_save, self.inherit_messages, self.trim]
        steps += [
            self.exceed_size,
            self.exceed_age,
            self.stay_idle,
            self.remove_route,
            self.lose_uncounted_entry,
        ]
        with patch.object(asyncio.get_running_loop(), "time", lambda: self.now()[1] / 1e9):
            await self.crash_and_reopen()
            assert self.real.saved_seq == 0
            for step in self.random.choices([*steps, self.check_stream, self.lose_messages], k=30):
                self.address = self.random.choice(ROUTES)
                self.writer = self.random.choice([self.mesh.edge, self.mesh.hub])
                note(step.__name__)
                await step()
                await self.real.purger.purge_oldest()
                self.check()
            await self.lose_stream()


@settings(max_examples=20)
@given(st.integers(0))
@example(277)  # A revocation after the last message of the stream was removed before it was counted.
def test_a_ledger_agrees_with_the_model(seed: int) -> None:
    limits = patch.multiple(ledger, AT_ONCE=2, CHECKED_MAX=len(ROUTES) - 1, MIRRORED_MAX=MIRRORED_MAX)
    with limits, patch.object(foreign_messages, "AT_ONCE", FOREIGN_MAX):
        asyncio.run(Model(Random(seed)).run())


class Traffic(Model):
    """Mostly regular entries on interleaved routes. Each irregular one differs in a single respect."""

    def __init__(self, seed: int) -> None:
        super().__init__(Random(seed))
        self.rows = Counter[str]()
        self.labels: dict[str, dict[str, Any]] = {address: {"schema_tag": b"same"} for address in ROUTES}

    async def open(self) -> None:
        for address in ROUTES:
            await self.declare(address)
        await self.crash_and_reopen()

    def entry(self, rows: dict[str, int] | None = None, **changes: Any) -> StreamMessage:
        first = self.rows[self.address] + 1
        own = EntryRows(first, first + self.random.randrange(2), 3, self.now_ms, self.now_ms + 1)
        own = own._replace(outbox=7 if self.address == OTHER else 0)
        own = own._replace(**{name: getattr(own, name) + more for name, more in (rows or {}).items()})
        self.rows[self.address] = own.last
        label = {"rows": None if self.address == MIRROR else own, **self.labels[self.address], **changes}
        message = self.append(**label)
        headers = {name: value for name, value in message.headers.items() if name != REFILL_HEADER}
        return message._replace(headers=headers)

    def any_entry(self) -> StreamMessage:
        random = self.random
        self.address = random.choice([PLAIN, PLAIN, *ROUTES])
        self.now_ms += random.choices([0, 1, AGE_MS // 40], [20, 79, 1])[0]
        if random.random() < 0.75:
            return self.entry()
        label = self.labels[self.address]
        earlier = min(5, self.rows[self.address])
        changes: list[dict[str, Any]] = [
            {"number": self.stream.last_seq},
            {"events": 0},
            {"incarnation": REJECTED_COPY},
            {"size": random.choice([SIZE_BYTES // 40, SIZE_BYTES // 3, OVER_QUOTA_BYTES])},
            {"subject": self.chunk_subject()},
            {"writer": self.mesh.hub.keys.tag},
            {"schema_tag": b"else"},
            {"rows": {"first": 2, "last": 2}},
            {"rows": {"first": -earlier, "last": -earlier}},
            {"rows": {"first_ms": -50, "last_ms": -50}},
            {"rows": {"last_ms": -50}},
            {"rows": {"events": -3}},
            {"rows": {"outbox": 1}},
            {"rows": {"last_part": 1}},
        ]
        if (choice := random.randrange(-3, len(changes))) >= 0:
            return self.entry(**changes[choice])
        if choice == -1:
            label["run"] = label.get("run", 1) + 1
            return self.entry()
        message = self.entry()
        if choice == -2:
            return message._replace(time_ns=message.time_ns - 10**9)
        return message._replace(headers={**message.headers, REFILL_HEADER: "1"})

    async def disturb(self) -> None:
        real = self.real
        match self.random.randrange(12):
            case 0:
                self.revoke(self.writer.grant.hash)
            case 1:
                real.quotas.fixed["edge"] = real.quotas.used["edge"] + self.random.randrange(2000)
            case 2:
                retention = Retention(AGE_MS / 1000, SIZE_BYTES, self.random.choice([None, 500]))
                real.set_route(PLAIN, structs.replace(real.routes[PLAIN], retention=retention))
            case 3:
                await real.trim(PLAIN, self.stream.last_seq + self.random.randrange(-5, 5))
            case 4:
                await real.has_same_messages()
                await real.settle()
                await real.expire_and_save()
            case 5:
                await real.save_usages()
                await self.crash_and_reopen()
            case 6:
                real.usage(PLAIN).recorded.begin_generation()
            case _:
                self.revoke()

    async def states(self, batch_size: Callable[[], int]) -> list[object]:
        states: list[object] = []
        with patch.object(asyncio.get_running_loop(), "time", lambda: self.now()[1] / 1e9):
            await self.open()
            for _ in range(25):
                for _ in range(self.random.randrange(5, 25)):
                    message = self.any_entry()
                    self.stream.messages[message.seq] = message
                real = self.real
                waiting = [message for seq, message in self.stream.messages.items() if seq > real.counted.seq]
                while batch := waiting[: batch_size()]:
                    await real.count(batch)
                    del waiting[: len(batch)]
                real.check_invariants()
                states += [real.counted, real.urgent, real.changed_since(0), dict(real.quotas.used)]
                states.append(dict(real.quotas._overdrawn))
                if self.random.random() < 0.5:
                    states += [to_builtins(real.usage(address)) for address in ROUTES]
                await self.disturb()
            await self.real.settle()
        return [*states, self.real.positions.position.rejected, self.stream.messages]


class AgingTraffic(Traffic):
    """Routes also expire while nothing is stored."""

    async def disturb(self) -> None:
        await super().disturb()
        for _ in range(self.random.randrange(4)):
            self.now_ms += self.random.randrange(AGE_MS // 2)
            await self.real.has_same_messages()
            await self.real.settle()
            await self.real.expire_and_save()


@settings(max_examples=12)
@given(st.integers(0))
@example(114)  # Rows that follow a reuse of their numbers.
def test_any_batches_and_sums_give_the_same_ledger_as_single_entries(seed: int) -> None:
    with patch.object(EntrySum, "can_add", lambda *_: False):
        single = asyncio.run(Traffic(seed).states(lambda: 1))
    sizes = Random(seed)
    batched = asyncio.run(Traffic(seed).states(lambda: sizes.randint(1, 20)))
    for state, expected in zip(batched, single, strict=True):
        assert state == expected


@settings(max_examples=12)
@given(st.integers(0))
def test_the_schedule_expires_the_same_as_a_scan_of_all_routes(seed: int) -> None:
    with patch.object(ExpirySchedule, "due", lambda *_: set(ROUTES)):
        scanned = asyncio.run(AgingTraffic(seed).states(lambda: 20))
    scheduled = asyncio.run(AgingTraffic(seed).states(lambda: 20))
    for state, expected in zip(scheduled, scanned, strict=True):
        assert state == expected


async def test_a_sum_outlasts_batches() -> None:
    traffic = Traffic(0)
    await traffic.open()
    with patch.object(CountedMessages, "add", autospec=True, side_effect=CountedMessages.add) as add:
        for traffic.address in [PLAIN, PLAIN, OTHER, MIRROR] * 32:
            await traffic.real.count([traffic.entry()])
            await traffic.real.settle()
        assert [traffic.real.usage(address).messages.entries for address in (PLAIN, OTHER, MIRROR)] == [
            64,
            32,
            32,
        ]
    assert add.call_count == 2 * 3


async def test_expiry_waits_for_the_next_save_unless_a_writer_is_near_its_quota() -> None:
    traffic = Traffic(0)
    await traffic.open()
    real = traffic.real
    real.set_route(PLAIN, structs.replace(real.routes[PLAIN], retention=Retention(None, SIZE_BYTES, 3)))
    real.quotas.fixed["edge"] = 70_000
    for entries in (1, 2, 3, 1):
        await real.count([traffic.entry(size=10_000)])
        await real.expire_near_quota()
        await real.settle()
        assert real.usage(PLAIN).messages.entries == entries
    assert traffic.catalog.usage(PLAIN, real.head.generation).messages.floor_seq == real.counted.seq
    assert not real.quotas.nodes_near_quota()


async def test_the_first_entry_of_a_writer_may_be_a_part_of_a_row() -> None:
    traffic = Traffic(0)
    await traffic.open()
    await traffic.real.count([traffic.entry({"last_part": 1}), traffic.entry()])
    assert traffic.real.usage(PLAIN).messages.entries == 2
