"""The leading voter's accounting for one generation of the stream.

The ledger counts and removes messages. A message is counted only if its writer was authorised to store it
and had quota for it. All other messages are foreign: they are removed, and never evict anything.
"""

import asyncio
import hashlib
from collections.abc import Sequence
from enum import Enum, auto
from typing import Final

from msgspec import structs

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.model.address import Address
from meshfold_core.ports.invariants import register_invariants
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import VOTER_SCHEMA_TAG, EntryLabel, ticket_for
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.cut_off import CutOff
from meshfold_mesh.protocol.purge import Tombstone
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.protocol.store import DeclareResponse, Quota, StreamOffset, TrimRequest
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.voter.store.catalog.revocation_times import RevocationTimes
from meshfold_mesh.voter.store.catalog.store_catalog import RouteRecord, StoreCatalog, StreamHead
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_mesh.voter.store.jetstream.store_times import StoreTimes
from meshfold_mesh.voter.store.jetstream.stream import StoreStream, StreamInfo
from meshfold_mesh.voter.store.ledger.counting_lag import SINGLE_WORK, CountingLag
from meshfold_mesh.voter.store.ledger.cut_offs import CutOffs, after_last_entry
from meshfold_mesh.voter.store.ledger.earlier_usages import EarlierUsages
from meshfold_mesh.voter.store.ledger.foreign_messages import ForeignMessages
from meshfold_mesh.voter.store.ledger.held_entries import HeldEntries, HeldEntry, ResumePoint
from meshfold_mesh.voter.store.ledger.labels import labelled, size_of
from meshfold_mesh.voter.store.ledger.owners import OwnershipHistory
from meshfold_mesh.voter.store.ledger.position_tracker import PositionTracker
from meshfold_mesh.voter.store.retention.entry_sum import EntrySum
from meshfold_mesh.voter.store.retention.quotas import Quotas
from meshfold_mesh.voter.store.retention.route_usages import RouteUsages

__all__ = (
    "AT_ONCE",
    "Ledger",
)

#: Routes that are checked at once.
AT_ONCE: Final = 64
#: Routes whose entries one check of the stream compares. Each takes a call.
CHECKED_MAX: Final = 256
#: While nothing is stored, the head is saved again after this time.
IDLE_HEAD_MS: Final = 600_000
#: If the clock of the broker differs by more, only frequent checks can date its messages (`StoreTimes`).
SKEW_MS_MAX: Final = 1000
#: Entries from other sites whose digests are remembered, so that `lacks` need not fetch them.
MIRRORED_MAX: Final = 4096
#: Saving does not wait for its interval once the changed routes have this many new bytes on average.
UNSAVED_BYTES_MAX: Final = 16 * 2**20
#: No message that was just stored is so far ahead of the broker's clock.
FUTURE_MS: Final = 60_000


class _Verdict(Enum):
    """What earlier ledgers have decided about a message, perhaps by grants that this one does not know."""

    ACCEPTED = auto()
    #: It is older than a loss at the broker or a restore of the voters, so they may have accepted it.
    UNKNOWN = auto()
    #: They have rejected it, or never seen it.
    NONE = auto()


class Ledger:
    """The ledger of one term. It is valid while this voter leads in `term` and the broker loses nothing."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        subjects: Subjects,
        diagnostics: Diagnostics,
        catalog: StoreCatalog,
        stream: StoreStream,
        quotas: Quotas,
        revocations: RevocationTimes,
        head: StreamHead,
        term: int,
    ) -> None:
        self._clock = me.clock
        self._catalog = catalog
        self._stream = stream
        self.head = head
        self.term = term
        self.routes = catalog.routes(head.alias)
        self.quotas = quotas
        charges = quotas.open(head.alias, catalog.capacity_bytes(), catalog.fixed_quotas())
        self._usages = RouteUsages(
            subjects=subjects,
            catalog=catalog,
            stream=stream,
            head=head,
            routes=self.routes,
            charges=charges,
            settled=lambda: self._settled.counted,
        )
        self.purger = self._usages.purger
        #: the last message that was counted
        self.counted = head.counted
        #: up to here, all foreign messages are removed as well
        self._settled = ResumePoint(head.counted, head.after_ms)
        self._earlier = EarlierUsages(me.clock, catalog, head, self.routes)
        self._times = StoreTimes(head.after_ms)
        self._opened_ms = me.clock.now_ms()
        self._owners = OwnershipHistory(
            me.clock, trust.directory, trust.book, trust.starts, catalog, revocations
        )
        self._cut_offs = CutOffs(catalog)
        self.positions = PositionTracker(head.generation, head.counted.seq)
        self._mirrored: BoundedDict[int, bytes] = BoundedDict(MIRRORED_MAX)
        #: each with the subject of its entries
        self._addresses: dict[str, tuple[Address, str]] = {}
        self._foreign = ForeignMessages(
            node_name=me.name,
            audit=diagnostics.audit,
            refusals=diagnostics.refusals,
            catalog=catalog,
            stream=stream,
            name=head.stream,
            term=term,
        )
        self._held = HeldEntries(self._reject_held, asyncio.get_running_loop().time)
        #: the routes that this round of checks has not reached
        self._unchecked: list[str] = []
        #: how many messages had left the stream when that round began
        self._removed: int | None = None
        #: the broker's wall clock minus the local monotonic clock, at the last check
        self._broker_offset_ms = 0
        #: the routes that have `CountedMessages.excess_bytes`
        self._oversized: set[str] = set()
        self.lag = CountingLag()
        #: whether `settle` should run without waiting for its interval
        self.urgent = False
        #: whether the stream has entries that cannot be read
        self.damaged = False
        #: set when the end of the stream was reached for the first time. Until then, stored rows seem missing
        self.has_counted = asyncio.Event()
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert the order of the offsets, the limits, and that the usages match the quotas."""
        assert self.head.counted.seq <= self._settled.counted.seq, "the next leader would skip messages"
        assert self._settled.counted.seq <= self.counted.seq, "an entry is settled before it is counted"
        assert self.positions.position.saved_seq <= self.head.counted.seq, "an unsaved entry is confirmed"
        assert self._addresses.keys() <= self.routes.keys(), "a removed route is still cached"
        self._usages.check_invariants()

    @property
    def saved_seq(self) -> int:
        """The last message that the control log has counted.

        The next leader notices a loss only up to here.
        """
        head = self._catalog.head(self.head.alias)
        return head.counted.seq if head is not None and head.generation == self.head.generation else 0

    def usage(self, address: str) -> RouteUsage:
        """The usage of a route."""
        return self._usages.of(address)

    def set_route(self, address: str, record: RouteRecord) -> None:
        """Apply a declaration that the control log has."""
        self.routes[address] = record
        self._usages.schedule.mark_changed(address)

    @property
    def shortened(self) -> set[str]:
        """See `RouteUsages.shortened`."""
        return self._usages.shortened

    def changed_since(self, change: int) -> list[tuple[int, str]]:
        """See `RouteUsages.changed_since`."""
        return self._usages.changed_since(change)

    def quota(self, node: str) -> Quota:
        """What a node needs to stay within its quota."""
        quotas = self.quotas
        return Quota(
            self.head.generation,
            self.counted.seq,
            quotas.used_bytes(member_of(node)),
            quotas.limit_bytes(member_of(node)),
            quotas.credit_bytes,
        )

    def declared(self, address: str, writer: bytes) -> DeclareResponse:
        """What a writer needs to store entries of a route."""
        return DeclareResponse(
            self.head.stream, self.head.generation, ticket_for(self.routes[address].secret, writer)
        )

    async def save_usage(self, address: str) -> None:
        """Save a change to the usage of a route at once. It raises the errors of `StoreCatalog`."""
        self._usages.unsaved.add(address)
        await self._catalog.put_usage(address, self.usage(address))

    async def add_appender(self, address: str, writer: bytes) -> None:
        """Record that a writer uses `node.bridge.append`. It raises the errors of `StoreCatalog`."""
        usage = self.usage(address)
        if writer not in usage.writers.appenders:
            usage.writers.appenders.append(writer)
            await self.save_usage(address)

    def last_run(self, address: str, writer: bytes) -> int:
        """The highest run in the labels that a writer has used on a route."""
        labels = self.usage(address).writers.labels
        return max((run for sender, (run, _) in labels.items() if sender.endswith(writer)), default=0)

    async def count(self, messages: Sequence[StreamMessage]) -> None:
        """Count the next messages of the stream, given only their headers. Then yield to the event loop."""
        for message, address, label in labelled(messages, self.routes, self.head.stream):
            self._times.reach(message.seq - 1)
            if message.seq != self.counted.seq + 1:
                self.positions.begin_epoch()
            if label is not None and self._add_to_sum(address, message, label):
                self.lag.work[address] += 1
            else:
                self.lag.work["" if label is None else address] += SINGLE_WORK
                if label is None or not self._count(address, message, label):
                    self._reject(message, label)
            self.counted = message.stream_offset
        self.urgent |= self._foreign.is_due
        await asyncio.sleep(0)

    def _add_to_sum(self, address: str, message: StreamMessage, label: EntryLabel) -> bool:
        """Accept an entry if it continues the sum of its route. Otherwise change nothing."""
        total = self._usages.sums.get(address)
        if total is None or total.retention is not self.routes[address].retention:
            return False
        size_bytes = size_of(message)
        if not (
            total.can_add(message, label, size_bytes)
            and self._owners.owns(total.address, label)
            and self.quotas.admit(total.account, size_bytes)
        ):
            return False
        total.add(message, label, size_bytes)
        self._usages.charge(address, total.account, size_bytes, is_entry=True)
        self._record_digest(address, message, label)
        return True

    def _count(self, address: str, message: StreamMessage, label: EntryLabel) -> bool:
        """Count a message by itself. Return False if it is to be removed at once."""
        kind = message.subject.split(".", 3)[2]
        if kind == "sc":
            # A stream of version 0.4 also has attestations, which nothing needs any more.
            self._foreign.discard(message.seq, message.subject)
            return True
        if address not in self._addresses:
            self._addresses[address] = parse_address(address), self._stream.entries_subject(address)
        parsed, entries_subject = self._addresses[address]
        if kind == "s" and message.subject != entries_subject:
            return False
        if kind == "s" and self._is_from_voter(label):
            return self._add(address, kind, message, label)
        return self._count_of_writer(parsed, kind, message, label)

    def _count_of_writer(self, parsed: Address, kind: str, message: StreamMessage, label: EntryLabel) -> bool:
        address = parsed.text
        key = (parsed, label.writer)
        is_rejected_copy = self._owners.is_rejected_copy(label)
        owned = not is_rejected_copy and self._owners.owned(*key, self._times.stored_ms(message.time_ns))
        if owned and self._has_room(address, message, label):
            return self._accept(key, kind, message, label)
        earlier = self._earlier_verdict(address, message, label, is_rejected_copy=is_rejected_copy)
        if earlier is not _Verdict.NONE:
            # It may already be confirmed, so it is retained regardless of any grant or quota.
            if owned:
                return self._accept(key, kind, message, label)
            return self._add(address, kind, message, label, is_cut_off=earlier is _Verdict.UNKNOWN)
        if owned or kind != "s":
            return False
        if is_rejected_copy:
            self._cut_offs.add(address, label, message.stream_offset, is_rejected_copy=True)
            return False
        self._usages.close_sum(address)
        self._held.hold(key, message, label, self._place())
        return True

    def _earlier_verdict(
        self, address: str, message: StreamMessage, label: EntryLabel, *, is_rejected_copy: bool
    ) -> _Verdict:
        def is_covered(cut_offs: list[CutOff]) -> bool:
            return any(
                own.covers(message.stream_offset, is_rejected_copy=is_rejected_copy) for own in cut_offs
            )

        if is_covered(self._cut_offs.of(address, label.writer)):
            return _Verdict.NONE
        usage = self.usage(address)
        if not is_covered(after_last_entry(usage, label.writer)):
            return _Verdict.ACCEPTED
        run, number, time_ns = usage.writers.earlier_labels.get(label.writer, (0, 0, 0))
        # A time in the future is that of a clock which has been corrected since.
        is_old = message.time_ns <= time_ns or message.time_ns // 10**6 > self._broker_ms() + FUTURE_MS
        if is_old and (label.run, label.number) <= (run, number):
            return _Verdict.ACCEPTED
        # A writer with a ticket lacks a record only if the control log was restored from an older copy.
        is_forgotten = (
            self._catalog.writer(address, label.writer) is None
            and self._times.stored_ms(message.time_ns) < self._opened_ms
        )
        return _Verdict.UNKNOWN if is_forgotten or message.time_ns <= self.head.cleaned_ns else _Verdict.NONE

    def cut_offs(self, address: str, writer: bytes) -> list[CutOff]:
        """Return cut-offs that cover the entries of a writer up to `counted` that were not accepted."""
        return [*self._cut_offs.of(address, writer), *after_last_entry(self.usage(address), writer)]

    def _reject(self, message: StreamMessage, label: EntryLabel | None) -> None:
        """Remove a message, and see to it that no writer takes it for confirmed."""
        self._foreign.add(message.seq, message.subject)
        if label is not None:
            self.positions.record_rejection(label.writer, message.seq)

    def _reject_held(self, address: str, entry: HeldEntry) -> None:
        if address in self.routes:
            self._cut_offs.add(address, entry.label, entry.message.stream_offset, is_rejected_copy=False)
        self._reject(entry.message, entry.label)

    def _is_from_voter(self, label: EntryLabel) -> bool:
        """Whether an entry is a voter's report, and not from an outbox. It needs no grant or quota."""
        is_report = label.rows is None and not label.events and label.schema_tag == VOTER_SCHEMA_TAG
        return is_report and self._catalog.voter(label.writer) is not None

    def _has_room(self, address: str, message: StreamMessage, label: EntryLabel) -> bool:
        """Whether a message is counted already, or its writer's quota admits it."""
        node = self._usages.name_of(address, label.writer)
        return message.seq <= self.usage(address).messages.last_seq or self.quotas.admit(
            node, size_of(message)
        )

    def _add(
        self,
        address: str,
        kind: str,
        message: StreamMessage,
        label: EntryLabel,
        more_bytes: int = 0,
        *,
        is_cut_off: bool = False,
    ) -> bool:
        """Add a message to the usage of its route, unless that has it.

        Return False if it is a copy of an earlier one.

        :param is_cut_off: whether readers must reject it, unless its writer owns the route again
        """
        usage = self.usage(address)
        if message.seq <= usage.messages.last_seq:
            return True
        self._usages.add_subject(address, message.subject, message.seq)
        if message.seq < usage.messages.floor_seq:
            return True
        is_from_voter = kind == "s" and self._is_from_voter(label)
        sender = (b"v" if is_from_voter else kind.encode()) + label.writer
        previous = usage.writers.labels.get(sender, (0, 0))
        if (label.run, label.number) <= previous:
            return False
        if label.run != previous[0] and 0 < (last_run := self.last_run(address, label.writer)) < label.run:
            usage.end_run(label.writer, last_run)
        # No query needs a route statement, and each would be a range of its own.
        is_statement = is_from_voter and usage.statement is not None and usage.statement.seq == message.seq
        if kind == "s" and not is_statement:
            usage.index.add_extent(label.writer, message.seq, is_new_run=label.run != previous[0])
            usage.index.add_schema(label.schema_tag, message.seq, usage.messages.floor_seq)
        usage.writers.labels[sender] = label.run, label.number
        events = label.events if kind == "s" else None
        payer = label.writer
        if is_from_voter:
            payer = next(reversed(usage.writers.retired or usage.writers.last_entries), payer)
        elif kind == "s" and not is_cut_off:
            usage.writers.last_entries[label.writer] = message.stream_offset
            self._cut_offs.end(address, label.writer)
            if events and not message.is_refilled:
                usage.writers.events_ns[label.writer] = message.time_ns
        self._usages.add(address, payer, message.stream_offset, size_of(message) + more_bytes, events)
        if kind == "s" and label.rows is not None:
            usage.record_rows(label.writer, label.rows, is_latest=self.routes[address].delivery == "latest")
        self._check_size(address)
        return True

    def _check_size(self, address: str) -> None:
        if self.usage(address).messages.excess_bytes(self.routes[address].retention) > 0:
            self._oversized.add(address)
            self.urgent = True

    def _accept(
        self, key: tuple[Address, bytes], kind: str, message: StreamMessage, label: EntryLabel
    ) -> bool:
        """Count a message of an owner, and with an entry those that were held just before it."""
        address = key[0].text
        if kind != "s":
            return self._add(address, kind, message, label)
        usage = self.usage(address)
        is_new = message.seq > usage.messages.last_seq and message.seq >= usage.messages.floor_seq
        held = self._held.just_before(key, message.time_ns)
        if not self._add(address, kind, message, label, sum(size_of(entry.message) for entry in held)):
            return False
        self._held.release(key)
        for entry in held:
            usage.messages.include_earlier(entry.message.seq)
            usage.index.add_extent(label.writer, entry.message.seq, is_new_run=True)
            usage.index.add_schema(entry.label.schema_tag, message.seq, usage.messages.floor_seq)
        self._record_digest(address, message, label)
        record = self.routes[address]
        # A `latest` route records only its last row, whose events a sum does not have.
        if is_new and label.events and record.delivery != "latest":
            account = self._usages.name_of(address, label.writer)
            self._usages.sums[address] = EntrySum(key[0], account, usage, record.retention, message, label)
        return True

    def _record_digest(self, address: str, message: StreamMessage, label: EntryLabel) -> None:
        if is_mirror(address):
            self._mirrored[message.seq] = label.digest

    async def settle(self) -> None:
        """Remove foreign messages, save the cut-offs, and expire routes that are far over their size."""
        self.urgent = False
        self._held.expire()
        await self._foreign.remove(self.routes)
        await self._cut_offs.save()
        await self._usages.expire(self._oversized & self.routes.keys(), 0)
        self._oversized.clear()
        self._settled = self._held.earliest() or self._place()

    def _place(self) -> ResumePoint:
        return ResumePoint(self.counted, self._times.after_ms)

    async def expire(self) -> None:
        """Schedule the removal of what is beyond the retention of its route."""
        now_ns = self._expiry_ns()
        await self._usages.expire(self._usages.schedule.due(now_ns), now_ns)

    async def expire_near_quota(self) -> None:
        """Like `expire`, for the nodes that use more than half of their quota, and may wait for the space."""
        await self._usages.expire(self._usages.charged_to(self.quotas.nodes_near_quota()), self._expiry_ns())

    def _expiry_ns(self) -> int:
        # Use the earlier of the two clocks, so that one wrong clock cannot cause deletions.
        return min(self._broker_ms(), self._clock.now_ms()) * 10**6

    @property
    def has_fast_writers(self) -> bool:
        """Whether so much is unsaved that outboxes could fill before the next regular save."""
        return self._usages.unsaved_bytes > UNSAVED_BYTES_MAX * max(1, len(self._usages.unsaved))

    async def expire_and_save(self) -> int:
        """Call `expire` and `save`, so that each usage is written once. Return how many were written."""
        before = self._usages.saves
        # Nothing may wait between these, or the purger would change the usages that `expire` has saved.
        await self.expire()
        await self.save()
        return self._usages.saves - before

    @property
    def counted_age_ms(self) -> int:
        """How long ago the last counted message was stored, by the broker's clock."""
        return self._broker_ms() - self.counted.time_ns // 10**6

    def _broker_ms(self) -> int:
        return self._clock.mono_ms() + self._broker_offset_ms

    @property
    def needs_check(self) -> bool:
        """Whether the stream is damaged, a round of checks is incomplete, or its timestamps are wrong."""
        is_skewed = abs(self._broker_ms() - self._clock.now_ms()) > SKEW_MS_MAX
        return self.damaged or bool(self._unchecked) or is_skewed

    async def trim(self, address: str, before_seq: int, mark: int = 0) -> None:
        """See `RouteUsages.trim`."""
        await self._usages.trim(address, before_seq, mark)

    async def record_snapshot(self, query: TrimRequest, address: str, epochs: tuple[int, ...]) -> None:
        """See `RouteUsages.record_snapshot`."""
        now_ns = max((await self._stream.info(self.head.stream)).now_ns, self.counted.time_ns)
        await self._usages.record_snapshot(query, address, epochs, now_ns)

    async def accept_losses(self, addresses: list[str]) -> int:
        """See `RouteUsages.accept_losses`."""
        return await self._usages.accept_losses(addresses)

    def begin_refill(self, address: str) -> None:
        """Record that a writer knows this generation. A link then counts what it cannot refill."""
        if (mirror := self.usage(address).mirror).expected_events:
            mirror.expected_events = 0
            self._usages.unsaved.add(address)

    async def save_usages(self) -> None:
        """Save the usages, so that the next generation knows all rows that this one has counted."""
        await self._usages.save()

    async def end_seq(self) -> int:
        """Return the number of the next message of the stream."""
        return max((await self._stream.info(self.head.stream)).state.last_seq, self.counted.seq) + 1

    async def remove(self, address: str) -> None:
        """Remove a route with its remaining messages, and leave a tombstone for each of its writers."""
        end_seq = await self.end_seq()
        tombstones = {
            tag: Tombstone(
                self.declared(address, tag).ticket,
                self.head.generation,
                end_seq,
                *self.usage(address).recorded.last_row(tag),
                self._clock.now_ms(),
            )
            for tag in map(bytes.fromhex, self._catalog.writers(address))
        }
        await self.trim(address, end_seq)
        await self.purger.purge(address)
        await self._catalog.put_tombstones(address, tombstones)
        self._earlier.forget(address)
        self._cut_offs.forget(address)
        await self._catalog.remove(address)
        del self.routes[address]
        # The next entries of its writers have no valid label, until they notice the removal.
        self.positions.begin_epoch()
        self._usages.forget(address)
        self._addresses.pop(address, None)

    async def save(self) -> None:
        """Save the usages and the head, so that the next leader continues here."""
        await self._usages.save()
        counted, after_ms = self._settled
        if counted != self.head.counted or abs(after_ms - self.head.after_ms) >= IDLE_HEAD_MS:
            self.head = structs.replace(self.head, counted=counted, after_ms=after_ms)
        self.head = await self._earlier.save_if_due(self.head)
        await self._catalog.put_head(self.head)

    async def announce_saved(self) -> None:
        """Let the position follow the saved head. It raises the errors of `StoreStream`."""
        saved_seq = self.saved_seq
        if saved_seq > self.positions.position.saved_seq:
            if self._stream.is_clustered:
                await self._observe()
            self.positions.advance(saved_seq)

    def may_have_reused(self, address: str, writer: bytes, entry: StreamOffset) -> bool:
        """Whether an entry is newer than the last one of its writer, but has no higher number."""
        last = self.usage(address).writers.last_entries.get(writer) if address in self.routes else None
        return last is not None and entry.seq <= last.seq and entry.time_ns > last.time_ns

    async def has_entry(self, address: str, writer: bytes, seq: int, digest: bytes) -> bool:
        """Return `EntryState.is_stored`."""
        if address not in self.routes:
            return False
        usage = self.usage(address)
        last_seq = usage.writers.last_entries.get(writer, StreamOffset()).seq
        if max(last_seq, usage.messages.floor_seq - 1) < seq <= self.counted.seq:
            return False
        if digest:
            return not await self.lacks(address, seq, digest)
        return seq <= self.counted.seq or seq < await self.end_seq()

    async def lacks(self, address: str, seq: int, digest: bytes) -> bool:
        """Whether an entry that the broker acknowledged was lost before it was counted.

        `is_intact` finds later losses.
        """
        if self._mirrored.get(seq) == digest:
            return False
        message = await self._stream.message(self.head.stream, seq=seq)
        if message is not None:
            return hashlib.sha256(message.data).digest() != digest
        return address not in self.routes or seq >= self.usage(address).messages.floor_seq

    async def is_intact(self, address: str | None) -> bool:
        """Return whether the stream has the last counted message and a route's entries.

        With None, the next routes in the rotation are checked.
        """
        name = self.head.stream
        counted = self.counted
        info = await self._observe()
        if self.damaged or info.state.last_seq < counted.seq:
            return False
        if address is None and not self._unchecked:
            self._removed = info.removed
        if not await self._has_entries(self._next_to_check() if address is None else [address]):
            return False
        message = await self._stream.message(name, seq=counted.seq) if counted.seq else None
        return message is None or message.time_ns == counted.time_ns

    async def has_same_messages(self) -> bool:
        """Return whether no message has left the stream since all routes were checked. It takes one call."""
        counted = self.counted
        info = await self._observe()
        is_checked = not self.damaged and not self._unchecked
        return is_checked and info.removed == self._removed and info.state.last_seq >= counted.seq

    async def _observe(self) -> StreamInfo:
        counted = self.counted
        asked_ms = self._clock.now_ms()
        info = await self._stream.info(self.head.stream)
        self._broker_offset_ms = info.now_ns // 10**6 - self._clock.mono_ms()
        self._usages.charges.limit_bytes = max(0, info.settings.max_bytes or 0)
        if info.cluster is not None:
            self.positions.record_stream_leader((info.cluster.leader, info.cluster.leader_since))
        self._times.observe(info, asked_ms, self._clock.now_ms())
        self._times.reach(counted.seq)
        return info

    def _next_to_check(self) -> list[str]:
        addresses = self._unchecked or list(self.routes)
        self._unchecked = addresses[CHECKED_MAX:]
        return addresses[:CHECKED_MAX]

    async def _has_entries(self, addresses: list[str]) -> bool:
        async def has_entries(address: str) -> bool:
            expected = self.usage(address).messages.entries if address in self.routes else 0
            return not expected or await self._stream.entries(self.head.stream, address) >= expected

        for start in range(0, len(addresses), AT_ONCE):
            if not all(await all_of(map(has_entries, addresses[start : start + AT_ONCE]))):
                return False
        return True
