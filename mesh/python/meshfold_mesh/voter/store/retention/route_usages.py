"""Tracks each route's usage of the stream, and removes what exceeds its retention.

Invariant: the stream contains at least what the saved usages say. A usage is therefore saved before its
messages are removed, and a stream that contains less has lost data. The quotas are charged with the sum of
all usages.
"""

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from itertools import count, takewhile
from typing import Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.base.producer_keys import run_key
from meshfold_mesh.durable.entry import events_in, unpack
from meshfold_mesh.member.enrolment.link_grants import selects
from meshfold_mesh.protocol.expired_run import ExpiredRun
from meshfold_mesh.protocol.latest_routes import HISTORY_AND_LATEST
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.site_names import account_of, is_mirror
from meshfold_mesh.protocol.store import StreamOffset, TrimRequest
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.voter.store.catalog.counted_messages import SPANS_MAX
from meshfold_mesh.voter.store.catalog.store_catalog import (
    USAGE_RECORD,
    RouteRecord,
    StoreCatalog,
    StreamHead,
)
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_mesh.voter.store.retention.entry_sum import EntrySum
from meshfold_mesh.voter.store.retention.expiry_schedule import ExpirySchedule
from meshfold_mesh.voter.store.retention.purger import Purger
from meshfold_mesh.voter.store.retention.quotas import Charges
from meshfold_security import Header, Identity
from meshfold_security.capacity import MESH_MEMBERS_MAX
from meshfold_security.epochs import unpack_vector

__all__ = ("RouteUsages",)

#: Routes that are saved, or that expire, in one turn of the event loop.
TURN_ROUTES: Final = 256
#: Entries that are read at once. Each response can have 1 MiB.
READS_AT_ONCE: Final = 16
#: Writers whose names are remembered.
NAMES_MAX: Final = MESH_MEMBERS_MAX


class RouteUsages:
    """The usages of one ledger.

    :param routes: the ledger's routes, as they change
    :param settled: see `Purger`
    """

    def __init__(
        self,
        *,
        subjects: Subjects,
        catalog: StoreCatalog,
        stream: StoreStream,
        head: StreamHead,
        routes: Mapping[str, RouteRecord],
        charges: Charges,
        settled: Callable[[], StreamOffset],
    ) -> None:
        self._catalog = catalog
        self._stream = stream
        self._head = head
        self._routes = routes
        self._usages: dict[str, RouteUsage] = {}
        #: by address: the entries that are charged, and that `of` has yet to add to the usage
        self.sums: dict[str, EntrySum] = {}
        #: the routes whose usages have changed since they were saved
        self.unsaved: set[str] = set()
        #: how many usages were saved, and how many bytes were counted since all were
        self.saves = 0
        self.unsaved_bytes = 0
        #: the routes with messages below their floors of which the purger does not know yet
        self._unscheduled: set[str] = set()
        self.purger = Purger(subjects, stream, head.stream, self._usages, settled, self.unsaved.add)
        self._names: dict[bytes, str] = {}
        #: by address: the number of the change that brought its newest entry, in ascending order
        self._changes = dict(zip(routes, count(1)))
        self._change_numbers = count(len(routes) + 1)
        self.charges = charges
        self.schedule = ExpirySchedule(routes)
        #: the routes of which the size limit has removed messages
        self.shortened: set[str] = set()
        for address in routes:
            usage = self.of(address)
            if usage.messages.evicted.stored_ns:
                self.shortened.add(address)
            # An earlier leader may have stopped between saving and purging.
            self.purger.add(address, usage, usage.messages.floor_seq)
            for node, size_bytes in usage.charges.items():
                self.charges.charge(node, size_bytes)

    def check_invariants(self) -> None:
        """Assert the limits, and that each stored byte is charged once. The ledger calls this."""
        assert len(self._names) <= NAMES_MAX, "too many names"
        charges = Counter[str]()
        for address in self._usages.keys() & self._routes.keys():
            usage = self._usages[address]
            assert len(usage.messages.spans) <= SPANS_MAX, f"{address} has too many spans"
            size_bytes = sum(span.size_bytes for span in usage.messages.spans)
            assert size_bytes == usage.messages.size_bytes, f"the size of {address} is not that of its spans"
            assert size_bytes == sum(usage.charges.values()), f"the charges for {address} are not its size"
            charges.update(usage.charges)
        for address, total in self.sums.items():
            assert address in self.unsaved, f"the sum of {address} would not be saved"
            charges[total.account] += total.size_bytes
        assert charges == self.charges.used, "the quotas are not charged with the sum of the usages"

    def of(self, address: str) -> RouteUsage:
        """The usage of a route. Entries that are counted later may be missing in it until the next call."""
        self.close_sum(address)
        if address not in self._usages:
            self._usages[address] = self._catalog.usage(address, self._head.generation)
        return self._usages[address]

    def close_sum(self, address: str) -> None:
        """Add the sum of a route to its usage, so that the next entry is counted by itself."""
        if address in self.sums:
            self.sums.pop(address).close()

    def name_of(self, address: str, tag: bytes) -> str:
        """Return the name under which a route's writer is charged.

        For a replica this is its member's name, and for a link it is the site's name.
        """
        if is_mirror(address):
            return account_of(address, "")
        if tag not in self._names:
            writer = self._catalog.writer(address, tag)
            if writer is None:
                return tag.hex()
            if len(self._names) >= NAMES_MAX:
                self._names.clear()
            self._names[tag] = member_of(Identity.parse(writer.identity).name)
        return self._names[tag]

    def add(self, address: str, tag: bytes, at: StreamOffset, size_bytes: int, events: int | None) -> None:
        """Count a message of a route, and charge a writer for it. See `CountedMessages.add`."""
        usage = self.of(address)
        node = self.name_of(address, tag)
        usage.messages.add(at, size_bytes, events, self._routes[address].retention)
        usage.charges[node] = usage.charges.get(node, 0) + size_bytes
        self.charge(address, node, size_bytes, is_entry=events is not None)

    def charge(self, address: str, node: str, size_bytes: int, *, is_entry: bool) -> None:
        """Charge a node for a message that was added to the usage of a route, or to its sum."""
        self.charges.charge(node, size_bytes)
        self.unsaved.add(address)
        self.schedule.mark_changed(address)
        self.unsaved_bytes += size_bytes
        if is_entry:
            self._changes.pop(address, None)
            self._changes[address] = next(self._change_numbers)

    def changed_since(self, change: int) -> list[tuple[int, str]]:
        """Return the routes that have had an entry after a change, each after the number of its last one."""
        newer = takewhile(lambda item: item[1] > change, reversed(self._changes.items()))
        return [(number, address) for address, number in newer][::-1]

    def add_subject(self, address: str, subject: str, seq: int) -> None:
        """Record the subject of a message, so that it is purged once it is below the floor."""
        usage = self.of(address)
        _, _, kind, token, _ = subject.split(".", 4)
        usage.index.add_subject(kind, token, seq)
        if seq < usage.messages.floor_seq:
            self._unscheduled.add(address)

    def charged_to(self, nodes: set[str]) -> set[str]:
        """Return the routes for which any of these nodes is charged."""
        usages = self._usages.items() if nodes else ()
        return {address for address, usage in usages if not nodes.isdisjoint(usage.charges)}

    async def expire(self, addresses: set[str], now_ns: int) -> None:
        """Schedule the removal of what is beyond the retention of these routes at a time."""
        sent_patterns = cache(self._catalog.sent_patterns)
        run_ends: dict[str, tuple[int, bytes]] = {}
        for number, address in enumerate(sorted(addresses | self._due_with(addresses, now_ns)), 1):
            if not number % TURN_ROUTES:
                await asyncio.sleep(0)
            if address in self._routes and (end := self._expire_route(address, now_ns, sent_patterns)):
                run_ends[address] = end
        runs = [(self.of(address), *end) for address, end in run_ends.items() if not is_mirror(address)]
        for start in range(0, len(runs), READS_AT_ONCE):
            await all_of(self._record_expired_run(*run) for run in runs[start : start + READS_AT_ONCE])
        await self._save_floors(sorted(self._unscheduled))

    def _expire_route(
        self, address: str, now_ns: int, sent_patterns: Callable[[], Mapping[str, tuple[str, ...]]]
    ) -> tuple[int, bytes] | None:
        """Return the last entry and the writer of the newest run that has expired now, if there is one."""
        usage = self.of(address)
        expired = usage.expired.events
        extents = usage.index.extents
        record = self._routes[address]
        has_expired_rows = bool(now_ns) and usage.expire_rows(record.retention, now_ns)
        if has_expired_rows:
            self.unsaved.add(address)
        # The entries of a mirror are larger, so its values could exceed a limit that suffices at home.
        keeps_latest = record.delivery == HISTORY_AND_LATEST or (
            record.delivery == "latest" and is_mirror(address)
        )
        has_expired = usage.expire(record.retention, now_ns, keeps_latest=keeps_latest)
        if has_expired or has_expired_rows:
            self.schedule.mark_changed(address)
        elif now_ns:
            self.schedule.record(address, usage.deadline_ns(record.retention))
        if usage.messages.evicted.stored_ns:
            self.shortened.add(address)
        if not has_expired:
            return None
        usage.expired.before_link = {
            site: usage.expired.before_link.get(site, expired)
            for site, patterns in sent_patterns().items()
            if selects(patterns, address)
        }
        self.charges.refund(usage.refund())
        self._unscheduled.add(address)
        ends = ((last, writer) for writer, ranges in extents.items() for _, last in ranges)
        return max((end for end in ends if end[0] <= usage.expired.seq), default=None)

    def _due_with(self, addresses: set[str], now_ns: int) -> set[str]:
        """Return the routes that reach the same age limit as one of these, so that one purge serves all."""

        def is_due(address: str) -> bool:
            usage = self._usages.get(address)
            return usage is not None and usage.messages.is_due_by_age(self._routes[address].retention, now_ns)

        ages = {self._routes[address].retention.age_s for address in filter(is_due, addresses)}
        due = filter(is_due, self.schedule.due(now_ns) if ages else ())
        return {address for address in due if self._routes[address].retention.age_s in ages}

    async def _record_expired_run(self, usage: RouteUsage, seq: int, writer: bytes) -> None:
        """Read the last entry of a run before it is purged. A failure must not prevent the purge."""
        with contextlib.suppress(MeshfoldError):
            if (message := await self._stream.message(self._head.stream, seq=seq)) is None:
                return
            frame = unpack(message.data)[-1]
            header = Header.parse(frame)
            last_seq = header.first_seq + header.n_events - 1
            if header.sender_tag == writer and events_in([frame]) and last_seq < 2**63:
                usage.expired.run = ExpiredRun(run_key(writer, header.incarnation), last_seq, header.hlc)

    async def trim(self, address: str, before_seq: int, mark: int = 0) -> None:
        """Schedule the removal of the messages of a route before a number."""
        usage = self.of(address)
        usage.trim(before_seq)
        self.charges.refund(usage.refund())
        usage.snapshots.mark = max(usage.snapshots.mark, mark)
        self._unscheduled.add(address)
        await self._save_floors([address])

    async def record_snapshot(
        self, query: TrimRequest, address: str, epochs: tuple[int, ...], now_ns: int
    ) -> None:
        """Record a snapshot of latest values.

        Unless the route has a history or is a mirror, remove what it includes.

        :param epochs: those of the route's present key
        :param now_ns: the time of the broker
        """
        usage = self.of(address)
        usage.snapshots.key_epochs = min(max(usage.snapshots.key_epochs, query.key_epochs), epochs)
        if is_mirror(address):
            usage.snapshots.replaced_seq = max(usage.snapshots.replaced_seq, query.before_seq - 1)
        elif self._routes[address].delivery != HISTORY_AND_LATEST:
            return await self.trim(address, query.before_seq)
        elif query.before_seq - 1 > usage.snapshots.compacted.seq:
            usage.snapshots.compacted = StreamOffset(query.before_seq - 1, min(query.stored_ns, now_ns))
        self._unscheduled.add(address)
        await self.expire({address}, 0)
        if is_mirror(address):
            await self._record_first_needed_key(usage, address)

    async def _record_first_needed_key(self, usage: RouteUsage, address: str) -> None:
        """A link cannot re-encrypt values. They need the keys from the first entry that is not replaced."""
        # The next snapshot makes up for a failure.
        with contextlib.suppress(MeshfoldError):
            message = await self._stream.message(
                self._head.stream,
                seq=usage.snapshots.replaced_seq + 1,
                next_by_subj=self._stream.entries_subject(address),
            )
            if message is not None:
                epochs = unpack_vector(Header.parse(unpack(message.data)[0]).key_epochs)
                usage.snapshots.key_epochs = max(usage.snapshots.key_epochs, epochs)
                self.unsaved.add(address)

    async def _save_floors(self, addresses: list[str]) -> None:
        """Save the floors, and schedule their purges together, so that one request can serve them all."""
        floors = {address: self.of(address).messages.floor_seq for address in addresses}
        await self._save(addresses)
        for address, floor_seq in floors.items():
            self.purger.add(address, self.of(address), floor_seq)
            self._unscheduled.discard(address)

    async def save(self) -> None:
        """Save the usages that have changed."""
        self.unsaved_bytes = 0
        await self._save(sorted(self.unsaved))

    async def _save(self, addresses: list[str]) -> None:
        for start in range(0, len(addresses), TURN_ROUTES):
            some = [address for address in addresses[start : start + TURN_ROUTES] if address in self._routes]
            self.saves += len(some)
            # The purger may change a usage while it is being saved.
            self.unsaved.difference_update(some)
            try:
                await self._catalog.put_encoded_usages(
                    {own: USAGE_RECORD.encode(self.of(own)) for own in some}
                )
            except BaseException:
                self.unsaved.update(address for address in some if address in self._routes)
                raise

    async def accept_losses(self, addresses: Iterable[str]) -> int:
        """Stop reporting the events that these routes lack, and save that. Return their number."""
        events = 0
        for address in addresses:
            if lost := self.of(address).lost_events:
                events += lost
                self.of(address).recorded.accept()
                self.unsaved.add(address)
        await self.save()
        return events

    def forget(self, address: str) -> None:
        """Remove a route whose messages were deleted."""
        self.close_sum(address)
        if (usage := self._usages.pop(address, None)) is not None:
            self.charges.refund(usage.charges)
        self.purger.forget(address)
        self.schedule.record(address, math.inf)
        self.shortened.discard(address)
        self._changes.pop(address, None)
        self.unsaved.discard(address)
        self._unscheduled.discard(address)
