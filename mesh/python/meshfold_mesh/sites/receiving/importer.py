"""Stores the bundles of an incoming channel in a mirror, and stores them again if the broker loses them."""

import asyncio
import contextlib
import math
import os
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from meshfold_core.errors import FrameRejected, SchemaMismatch
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_mesh.durable import DurableLog, ProducerId, Sections
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, EntryHeader, fill_entries, unpack
from meshfold_mesh.durable.reading.home_position import START, HomeEntry
from meshfold_mesh.protocol.route_statements import SITE_STATEMENT, RecordStatement
from meshfold_mesh.protocol.site_names import METADATA
from meshfold_mesh.protocol.store import DeclareResponse
from meshfold_mesh.protocol.store_check import CheckResponse
from meshfold_mesh.rpc.voter_client import TRANSIENT, VoterClient
from meshfold_mesh.sites.messages import Bundle, CompactRetention, Replaced
from meshfold_mesh.sites.receiving.incoming_progress import IncomingProgress, StoredUntil
from meshfold_mesh.sites.rules import LinkRules
from meshfold_mesh.sites.state.channel import Channel
from meshfold_mesh.sites.state.journal import LinkJournal
from meshfold_mesh.sites.state.mirror import ends_between_chunks, wrap, wrap_statement
from meshfold_mesh.sites.state.mirror_contents import EntryRange
from meshfold_security.voucher import Voucher

__all__ = ("ChannelImporter",)

#: The maximum entries that are tracked until the voters have counted them. Beyond that, only the last entry
#: of each broker connection is tracked, because a broker loses the tail of its stream.
ENTRIES_MAX: Final = 256
#: The minimum time between two changes of a mirror's retention, because the voters have to save each.
RETENTION_CHANGE_MS: Final = 60_000


class _CheckStart(NamedTuple):
    """How far an importer had come when a check began."""

    declarations: int
    bundles: int


class ChannelImporter:
    """Imports one incoming channel. Each batch in its mirror holds one or more bundles."""

    def __init__(
        self,
        *,
        log: DurableLog,
        journal: LinkJournal,
        channel: Channel,
        mirror: Route[Any],
        rules: LinkRules,
        progress: IncomingProgress,
        voters: VoterClient,
    ) -> None:
        self._voters = voters
        self._progress = progress
        self._log = log
        self._journal = journal
        self._channel = channel
        self.mirror = mirror
        self._rules = rules
        #: the voucher from which the mirror last took its schema
        self._voucher = b""
        #: set it when the channel has new bundles
        self.wake = asyncio.Event()
        self._declared = False
        self._declarations = 0
        #: the kind and the retention in the last declaration, and the journal time of the last such change
        self._delivery = channel.delivery
        self._retention = channel.retention
        self._changed_ms = -math.inf
        #: the hash chain and the snapshot that the mirror is about to have
        self._awaited: tuple[bytes, Replaced] | None = None
        #: the last entry that a snapshot in the mirror has replaced, and the last of which the voters know
        self._replaced_seq = 0
        self._released_seq = 0
        #: outages of the connection to the broker before the last entry
        self._outages = -1

    @property
    def unchecked(self) -> list[tuple[int, bytes]]:
        """The number and digest of each entry that the broker could lose without the voters noticing."""
        return list(self._channel.entries)

    def check(self, asked: list[tuple[int, bytes]], checked: CheckResponse) -> None:
        """Apply the voters' response about `unchecked`.

        If the broker has lost anything, the journal's bundles are stored again.
        """
        channel = self._channel
        if (stream := checked.streams.get(channel.cursor.decode())) is None:
            self._declare_again()
        elif self.mirror.address in checked.lost:
            if channel.entries[:1] == asked[:1]:
                self._store_again()
        else:
            counted = [entry for entry in asked if entry[0] <= stream.counted_seq]
            # Until the voters have saved their count, keep the last counted entry to represent the others.
            safe = {entry for entry in counted if entry[0] <= stream.saved_seq or entry != counted[-1]}
            channel.entries = [entry for entry in channel.entries if entry not in safe]

    @property
    def check_start(self) -> _CheckStart:
        """The argument for `check_contents`. Take it before the query."""
        return _CheckStart(self._declarations, self._channel.done)

    def check_contents(self, before: _CheckStart, checked: CheckResponse) -> None:
        """Apply what the voters have said about the mirror, and any new declaration of its route."""
        channel = self._channel
        contents = channel.contents
        state = checked.mirrors.get(self.mirror.address)
        is_current = before.declarations == self._declarations and contents.generation in checked.streams
        if state is None or not is_current:
            return
        if state.purged_seq > contents.purged_seq:
            self._declare_again()
        elif state.retention is None:
            # The voters were restored from a backup that lacks the mirror, so they remove its entries.
            contents.generation = ""
            self._store_again()
        else:
            known = contents.floor_seq, contents.retention, contents.checked
            contents.checked = min(before.bundles, channel.done)
            contents.retention = CompactRetention.of(state.retention)
            self._journal.discard(channel, contents.expire(state.floor_seq))
            if channel.latest:
                self._find_replaced()
            has_changed = known != (contents.floor_seq, contents.retention, contents.checked)
            if has_changed or self._replaced_seq > self._released_seq:
                self.wake.set()
        may_change = self._journal.now_ms >= self._changed_ms + RETENTION_CHANGE_MS
        if channel.delivery != self._delivery or (channel.retention != self._retention and may_change):
            self._changed_ms = self._journal.now_ms
            self._declare_again()

    def _find_replaced(self) -> None:
        channel = self._channel
        # During a backlog, the newest snapshot is always ahead of the mirror, so an earlier one is awaited.
        if self._awaited is None or self._awaited[0] != channel.id:
            self._awaited = channel.id, channel.replaced
        if (replaced := self._awaited[1]).needed <= channel.contents.checked:
            self._awaited = None
            self._replaced_seq = channel.contents.last_seq_of(replaced.bundles)

    def _declare_again(self) -> None:
        self._declared = False
        self.wake.set()

    def _store_again(self) -> None:
        self._channel.cursor = b"lost"
        self._declare_again()

    async def run(self, working: Callable[[], None]) -> None:
        """Store bundles until cancelled.

        Raises the same errors as `Declarations.declare`, `EntryStore.store_with_retries` and
        `StatementHandlers.record`.

        :param working: a progress callback, called after each step
        """
        if not self._voucher and (state := await self._log.state(self.mirror)) is not None:
            with contextlib.suppress(SchemaMismatch):
                self.mirror = Route(self.mirror.addr, Schema.from_descriptor(state.schema))
        while True:
            if (declared := await self._declare()) is not None:
                self._declared = True
                # The mirror may have been purged, or the voters restored from a backup.
                await self._record_statement()
                await self._store(declared, working)

    async def _declare(self) -> DeclareResponse | None:
        """Declare the mirror, and find out what it still has. Return None if it has to be declared again."""
        channel = self._channel
        contents = channel.contents
        journal = self._journal
        self._delivery = channel.delivery
        self._retention = channel.retention
        declared = await self._log.declare(self.mirror, self._delivery, self._retention)
        self._declarations += 1
        tombstone = (await self._log.last_purge(self.mirror.addr)).tombstone
        generation = declared.generation
        purged_seq = 0 if tombstone is None else tombstone.end_seq_in(generation)
        is_purged = generation == contents.generation and purged_seq > contents.purged_seq
        if is_purged:
            # The later bundles may have been stored after the purge, when the voters no longer accepted them.
            journal.discard(channel, contents.checked)
            journal.store_again(channel)
        elif channel.cursor not in (b"", generation.encode()):
            journal.totals.refills += 1
            journal.store_again(channel)
        if is_purged or generation != contents.generation:
            contents.lose_all(generation, purged_seq)
            self._replaced_seq = self._released_seq = 0
        channel.cursor = generation.encode()
        contents.retention = CompactRetention.of(declared.retention or self._retention)
        is_outdated = is_purged and tombstone is not None and tombstone.ticket == declared.ticket
        return None if is_outdated else declared

    async def _release_replaced(self) -> None:
        """Let the entries expire that a snapshot has replaced. After a failure, the next check repeats it."""
        contents = self._channel.contents
        last_seq = self._replaced_seq
        self._replaced_seq = 0
        with contextlib.suppress(*TRANSIENT):
            if await self._log.declarations.trim(self.mirror, last_seq + 1, contents.generation):
                self._released_seq = last_seq
                if self._channel.skips_values:
                    contents.lost = 0

    async def _record_statement(self) -> None:
        """Hand the newest route statement to the voters, before any later bundle is stored."""
        channel = self._channel
        number = channel.route_statement
        if (bundle := self._journal.route_statement(channel)) is not None:
            query = RecordStatement(self.mirror.address, bundle.voucher, unpack(bundle.frames)[0])
            if refused := (await self._voters.ask(SITE_STATEMENT, query)).refused:
                self._journal.totals.reject(refused)
        if channel.route_statement == number:
            channel.route_statement = 0

    def _takes_new_schema(self, voucher: bytes) -> bool:
        """Set the mirror's schema from a voucher, so that commands can decode its values.

        Return whether the schema changed.
        """
        before = self.mirror.schema.id
        if voucher != self._voucher:
            self._voucher = voucher
            with contextlib.suppress(FrameRejected, SchemaMismatch):
                self.mirror = Route(
                    self.mirror.addr, Schema.from_description(Voucher.check(voucher).description)
                )
        return self.mirror.schema.id != before

    async def _store(self, declared: DeclareResponse, working: Callable[[], None]) -> None:
        channel = self._channel
        journal = self._journal
        # Readers deduplicate by the original frames, so the batches of a mirror only need unique numbers.
        producer_id = ProducerId.named("link", os.urandom(8))
        batches = 0
        if (end_of_loss := self._end_of_loss()) is not None:
            await self._store_statement(producer_id, declared, end_of_loss)
        while self._declared and channel.delivery == self._delivery:
            if self._replaced_seq > self._released_seq:
                await self._release_replaced()
                continue
            while channel.route_statement:
                await self._record_statement()
            number = journal.unstored(channel)
            if number is None:
                working()
                await self._wait(producer_id, declared)
                continue
            bundles, bundle = journal.joined(channel, number)
            if self._takes_new_schema(bundle.voucher):
                return
            batches += await self._store_bundle(batches + 1, bundles, bundle, producer_id, declared)
            working()

    def _end_of_loss(self) -> HomeEntry | None:
        """Return the first entry of a refill that lacks events. An empty refill has the default one."""
        channel = self._channel
        contents = channel.contents
        if (
            not contents.lost
            or contents.purged_seq
            or channel.skips_values
            or channel.done > channel.floor.bundles
        ):
            return None
        if channel.done == channel.head.bundles:
            return HomeEntry()
        return next(iter(self._journal.bundle(channel, channel.done + 1).home_entries), HomeEntry())

    async def _wait(self, producer_id: ProducerId, declared: DeclareResponse) -> None:
        """Wait for bundles. Store a statement without them if readers need one."""
        channel = self._channel
        progress = self._progress
        self.wake.clear()
        if not progress.is_due(channel):
            await self.wake.wait()
            return
        # The next batch of a busy route arrives sooner, and has the statement.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._rules.interval_s / 2):
                while self._declared and self._journal.unstored(channel) is None:
                    self.wake.clear()
                    await self.wake.wait()
                return
        await self._store_statement(producer_id, declared)

    async def _store_statement(
        self, producer_id: ProducerId, declared: DeclareResponse, end_of_loss: HomeEntry | None = None
    ) -> None:
        channel = self._channel
        progress = self._progress
        await self._log.sealer.wait_for_stamp(self.mirror)
        async with progress.lock(channel):
            own = StoredUntil(channel.done, channel.position, channel.owed)
            statement = progress.statement(channel, own, is_full=True)
            seqs = await self._append(wrap_statement(statement, end_of_loss), producer_id, declared)
            channel.contents.extend(seqs[-1])
            progress.stored(channel, own, statement)

    async def _store_bundle(
        self, number: int, bundles: range, bundle: Bundle, producer_id: ProducerId, declared: DeclareResponse
    ) -> int:
        """Store joined bundles as the batch with a number, and return the events that this counts as."""
        channel = self._channel
        chain = channel.id
        progress = self._progress
        after_gap = bool(channel.gaps) and bundles[0] == channel.done + 1
        has_overtaken = bundles[0] > channel.done + 1
        entries = bundle.home_entries
        # A progress report may have waited for later entries.
        in_order = [entry.position for entry in entries if bundle.events and not entry.has_overtaken]
        owed = max([channel.owed or START, *(entry.position for entry in entries)])
        own = StoredUntil(bundles[-1], max(in_order, default=channel.position), owed)
        if has_overtaken:
            own = StoredUntil(channel.done, channel.position, owed)
        # The other routes must not wait for the keys of this one.
        await self._log.sealer.wait_for_stamp(self.mirror)
        async with progress.lock(channel):
            statement = progress.statement(channel, own, is_full=False)
            try:
                batch = wrap(
                    number,
                    bundle,
                    payloads=not channel.route.endswith(METADATA),
                    after_gap=after_gap,
                    has_overtaken=has_overtaken,
                    completeness=statement,
                )
            except FrameRejected as error:
                self._journal.totals.reject(error.reason)
                channel.contents.lost += bundle.events
                batch = wrap_statement(statement)
                events = 0
                is_open = False
            else:
                events = bundle.events
                is_open = ends_between_chunks(bundle)
            seqs = await self._append(batch, producer_id, declared)
            if chain == channel.id:
                for stored in bundles:
                    self._journal.stored(channel, stored)
                channel.contents.add(EntryRange(seqs[0], seqs[-1], events, channel.done, is_open))
            progress.stored(channel, own, statement)
        return batch.count

    async def _append(self, batch: Sections, producer_id: ProducerId, declared: DeclareResponse) -> list[int]:
        """Store a batch, and return the numbers of its entries."""
        log = self._log
        seqs: list[int] = []
        stamp = await log.sealer.wait_for_stamp(self.mirror)
        schema_id = None if batch.count else PROGRESS_SCHEMA
        header = EntryHeader(0, producer_id)
        for frames in fill_entries(log.sealer.seal(self.mirror, batch, stamp, header, schema_id)):
            seq, digest = await log.entry_store.store_with_retries(self.mirror, frames, declared)
            self._track(seq, digest)
            seqs.append(seq)
        return seqs

    def _track(self, seq: int, digest: bytes) -> None:
        entries = self._channel.entries
        outages = self._log.jetstream.outages
        if len(entries) > ENTRIES_MAX and outages == self._outages and entries[-1][0] < seq:
            entries.pop()
        entries.append((seq, digest))
        self._outages = outages
        if len(entries) > 2 * ENTRIES_MAX:
            self._store_again()
