"""Stores the bundles of an incoming channel in a mirror, and stores them again if the broker loses them."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable
from typing import Any, Final

from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import FrameRejected, SchemaMismatch
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_mesh.log import DurableLog, ProducerId, Retention, Sections
from meshfold_mesh.log.entry import PROGRESS_SCHEMA, EntryHeader, fill_entries, unpack
from meshfold_mesh.log.reading.home_position import START
from meshfold_mesh.protocol.latest_routes import HISTORY_AND_LATEST
from meshfold_mesh.protocol.route_statements import SITE_STATEMENT, RecordStatement
from meshfold_mesh.protocol.site_names import METADATA
from meshfold_mesh.protocol.store import CheckResponse, DeclareResponse
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_mesh.sites.channel import Channel
from meshfold_mesh.sites.incoming_progress import IncomingProgress, StoredUntil
from meshfold_mesh.sites.journal import LinkJournal
from meshfold_mesh.sites.messages import Bundle
from meshfold_mesh.sites.mirror import wrap, wrap_statement
from meshfold_mesh.sites.mirror_space import MirrorSpace
from meshfold_mesh.sites.rules import LinkRules
from meshfold_security.voucher import Voucher

__all__ = ("ChannelImporter",)

#: The maximum entries that are tracked until the voters have counted them. Beyond that, only the last entry
#: of each broker connection is tracked, because a broker loses the tail of its stream.
ENTRIES_MAX: Final = 256
#: The timeout in seconds for querying the size of a mirror.
ASK_S: Final = 1.0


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
        self._space = MirrorSpace(journal, channel, rules)
        self._declared = False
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
        if channel.cursor != checked.generation.encode():
            self._declare_again()
        elif self.mirror.address in checked.lost:
            if channel.entries[:1] == asked[:1]:
                self._store_again()
        else:
            counted = [entry for entry in asked if entry[0] <= checked.counted_seq]
            # Until the voters have saved their count, keep the last counted entry to represent the others.
            safe = {entry for entry in counted if entry[0] <= checked.saved_seq or entry != counted[-1]}
            channel.entries = [entry for entry in channel.entries if entry not in safe]

    def _declare_again(self) -> None:
        self._declared = False
        self.wake.set()

    def _store_again(self) -> None:
        self._channel.cursor = b"lost"
        self._declare_again()

    async def run(self, working: Callable[[], None]) -> None:
        """Store bundles until cancelled.

        Raises the same errors as `DurableLog.declare`, `DurableLog.store_with_retries` and
        `StatementHandlers.record`.

        :param working: a progress callback, called after each step
        """
        channel = self._channel
        rules = self._rules
        retention = Retention(None if channel.latest else rules.retention_s, rules.retention_bytes)
        delivery = "at_least_once"
        if channel.latest:
            delivery = HISTORY_AND_LATEST if channel.has_history else "latest"
        if not self._voucher and (state := await self._log.state(self.mirror)) is not None:
            with contextlib.suppress(SchemaMismatch):
                self.mirror = Route(self.mirror.addr, Schema.from_descriptor(state.schema))
        while True:
            declared = await self._log.declare(self.mirror, delivery, retention)
            generation = declared.generation
            if channel.cursor not in (b"", generation.encode()):
                self._journal.totals.refills += 1
                self._journal.store_again(channel)
            channel.cursor = generation.encode()
            self._declared = True
            # The mirror may have been purged, or the voters restored from a backup.
            await self._record_statement()
            await self._store(declared, working)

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
        while self._declared:
            if self._space.ask_in_s() == 0:
                self._space.take(await self._log.proofs.state(self.mirror.address, ASK_S))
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

    async def _wait(self, producer_id: ProducerId, declared: DeclareResponse) -> None:
        """Wait for bundles. Store a statement without them if readers need one."""
        channel = self._channel
        progress = self._progress
        self.wake.clear()
        if not progress.is_due(channel):
            await wait_for_event(self.wake, self._space.ask_in_s())
            return
        # The next batch of a busy route arrives sooner, and has the statement.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._rules.interval_s / 2):
                while self._declared and self._journal.unstored(channel) is None:
                    self.wake.clear()
                    await self.wake.wait()
                return
        await self._log.wait_for_stamp(self.mirror)
        async with progress.lock(channel):
            own = StoredUntil(channel.done, channel.position, channel.owed)
            statement = progress.statement(channel, own, is_full=True)
            await self._append(wrap_statement(statement), producer_id, declared)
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
        await self._log.wait_for_stamp(self.mirror)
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
                batch = wrap_statement(statement)
            await self._append(batch, producer_id, declared)
            for stored in bundles if chain == channel.id else ():
                self._journal.stored(channel, stored)
            progress.stored(channel, own, statement)
        return batch.count

    async def _append(self, batch: Sections, producer_id: ProducerId, declared: DeclareResponse) -> None:
        log = self._log
        stamp = await log.wait_for_stamp(self.mirror)
        schema_id = None if batch.count else PROGRESS_SCHEMA
        header = EntryHeader(0, producer_id)
        for frames in fill_entries(log.seal(self.mirror, batch, stamp, header, schema_id)):
            seq, digest = await log.store_with_retries(self.mirror, frames, declared)
            self._space.stored(sum(map(len, frames)), has_events=batch.count > 0)
            self._track(seq, digest)

    def _track(self, seq: int, digest: bytes) -> None:
        entries = self._channel.entries
        outages = self._log.jetstream.outages
        if len(entries) > ENTRIES_MAX and outages == self._outages and entries[-1][0] < seq:
            entries.pop()
        entries.append((seq, digest))
        self._outages = outages
        if len(entries) > 2 * ENTRIES_MAX:
            self._store_again()
