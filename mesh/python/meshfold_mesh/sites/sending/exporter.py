"""Fills an outgoing channel from this mesh's store.

The exporter also notifies producers when the remote site has confirmed their events.
"""

import asyncio
import contextlib
from collections.abc import Callable
from itertools import groupby, islice
from typing import Any, Final

from meshfold_core.concurrency.tasks import all_of, wait_for_event
from meshfold_core.errors import FrameRejected, MeshfoldError
from meshfold_core.model.registry import FrameKind
from meshfold_core.model.route import Route
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import (
    PROGRESS_SCHEMA,
    SNAPSHOT_SCHEMA,
    is_replaceable,
    is_retirement,
    is_snapshot,
    pack,
    unpack,
)
from meshfold_mesh.durable.reading.home_position import START, Completeness, HomePosition, pack_entries
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.protocol.site_names import METADATA
from meshfold_mesh.sites.messages import IN_FLIGHT_MAX, Bundle, ends_batch, events_of
from meshfold_mesh.sites.rules import covered
from meshfold_mesh.sites.sending.collector import CollectedFrame, FrameCollector, first_cursor
from meshfold_mesh.sites.sending.replacements import ReplacementFinder
from meshfold_mesh.sites.state.channel import Channel
from meshfold_mesh.sites.state.chunk_runs import fill_bundles
from meshfold_mesh.sites.state.folder import LinkSettings
from meshfold_mesh.sites.state.journal import LinkJournal
from meshfold_mesh.sites.state.mirror import split_frame
from meshfold_security import Header
from meshfold_security.voucher import Voucher

__all__ = ("ChannelExporter",)

#: The attempts to notify a producer that its events were replicated.
ACKNOWLEDGE_ATTEMPTS: Final = 5
#: When a `latest` route with `newest_first` lags by more intervals than this, new values stay in the store.
STALE_INTERVALS: Final = 10
#: A full channel accepts events again when its backlog falls below this fraction of its capacity.
REFILL_SHARE: Final = 0.9
#: The intervals between counts of the events that wait in the store for a full channel.
UNREAD_INTERVALS: Final = 30
#: A channel that lags by more than this takes no replaceable progress reports.
REPORT_LAG_MS: Final = 30_000
#: The timeout in seconds for querying what a snapshot has replaced.
ASK_S: Final = 1.0


class ChannelExporter:
    """Exports one outgoing channel.

    :param collector: creates a `FrameCollector` from `route`, `cursor`, `recipient` and `peer`
    """

    def __init__(
        self,
        *,
        directory: Directory,
        log: DurableLog,
        collector: Callable[..., FrameCollector],
        journal: LinkJournal,
        channel: Channel,
        route: Route[Any],
        settings: LinkSettings,
    ) -> None:
        self._directory = directory
        self._collector = collector
        self._log = log
        self._journal = journal
        self._channel = channel
        self._route = route
        self._settings = settings
        self._rules = settings.rules
        self._replacements = ReplacementFinder(channel)
        #: the event loop time at which the channel had last caught up with the store
        self.caught_up_s = 0.0
        #: the same for the last time at which the broker said that it had nothing more
        self.idle_s = 0.0
        #: see `FrameCollector`. The channel has the entries up to here
        self.position = START
        self.stated: tuple[HomePosition, Completeness] | None = None
        #: by signer: the newest progress report that waits until the channel stops lagging
        self._reports: dict[bytes, CollectedFrame] = {}

    def _waits_in_store(self) -> bool:
        """Return whether new values should stay in the store, where snapshots replace them."""
        channel = self._channel
        rules = self._rules
        if not (channel.skips_values and covered(rules.newest_first, self._route.address)):
            return False
        lag_ms = self._journal.lag_ms(channel)
        return lag_ms > STALE_INTERVALS * rules.interval_ms

    async def fill(self, working: Callable[[], None]) -> None:
        """Add frames to the channel until cancelled, or until they should wait in the store.

        Raises the same errors as `FrameCollector.collect`.

        :param working: a progress callback, called after each step
        """
        channel = self._channel
        rules = self._rules
        settings = self._settings
        recipient = settings.site.encode()
        peer = settings.theirs.fingerprint
        if self._waits_in_store():
            return
        if not channel.cursor:
            channel.cursor = first_cursor(await self._log.first_offset_for(settings.site, self._route))
        while True:
            # A new collector learns what has expired while the channel was full.
            collector = self._collector(
                route=self._route, cursor=channel.cursor, recipient=recipient, peer=peer
            )
            self.position = collector.position
            self.stated = collector.stated
            async with contextlib.aclosing(collector):
                await self._wait_for_room(collector, working)
                while self._backlog_bytes() < rules.retention_bytes:
                    if collector.caught_up and self._waits_in_store():
                        return
                    await self._collect(collector, working)

    def _backlog_bytes(self) -> int:
        channel = self._channel
        return channel.head.size_bytes - max(channel.floor.size_bytes, channel.theirs.size_bytes)

    async def _wait_for_room(self, collector: FrameCollector, working: Callable[[], None]) -> None:
        """Wait until the channel has room. Until then, count what waits in the store."""
        rules = self._rules

        def has_room() -> bool:
            return self._backlog_bytes() < REFILL_SHARE * rules.retention_bytes

        while not has_room():
            self._channel.unread = await collector.unread()
            working()
            await self._until(has_room, UNREAD_INTERVALS * rules.interval_s)

    async def _until(self, condition: Callable[[], bool], timeout_s: float | None = None) -> None:
        """Wait until `condition` holds after a journal commit, or until the timeout expires."""
        holds = asyncio.Event()

        def check() -> None:
            if condition():
                holds.set()

        check()
        self._journal.watchers.append(check)
        try:
            await wait_for_event(holds, timeout_s)
        finally:
            self._journal.watchers.remove(check)

    async def _collect(self, collector: FrameCollector, working: Callable[[], None]) -> None:
        channel = self._channel
        collected = await collector.collect(self._rules.interval_s / 4, latest=channel.latest)
        events = channel.head.events
        for voucher, group in groupby(self._thin_reports(collected), lambda own: own.voucher):
            self._append(voucher, list(group))
        has_moved = self.position != collector.position
        self.position = collector.position
        self.stated = collector.stated
        if collector.entries.is_open and collector.entries.is_idle and collector.caught_up:
            self.idle_s = collector.entries.heard_at
        # A snapshot has the effect of the events that `latest` removes.
        skipped = 0 if channel.skips_values else collector.skipped
        if collected or skipped != channel.skipped:
            channel.cursor = collector.cursor
            channel.skipped = skipped
        channel.unread = 0 if collector.caught_up else max(0, channel.unread - (channel.head.events - events))
        if collector.caught_up:
            self.caught_up_s = collector.entries.heard_at
        if collected or has_moved or collector.caught_up:
            working()
        if channel.latest and not channel.route.endswith(METADATA):
            await self._find_replaced(collector, collected)

    async def _find_replaced(self, collector: FrameCollector, collected: list[CollectedFrame]) -> None:
        replacements = self._replacements
        if any(is_snapshot(own.frame) for own in collected):
            replacements.record_snapshot()
        if replacements.is_query_due(now_s := asyncio.get_running_loop().time()):
            replacements.learn(await self._log.route_states.state(self._route.address, ASK_S), now_s)
        if (seq := collector.entry_seq) is not None:
            replacements.reach(seq)

    def _thin_reports(self, collected: list[CollectedFrame]) -> list[CollectedFrame]:
        """Return the frames to append. Of a producer's reports during an outage, that is only the last."""
        kept: list[CollectedFrame] = []
        for own in collected:
            header = Header.parse(own.frame)
            if is_replaceable(header):
                self._reports[header.sender_tag] = own
            elif is_retirement(header):
                # A report that followed it would reopen the origins of its producer.
                kept += [*self._reports.values(), own]
                self._reports = {}
            elif header.schema_id == PROGRESS_SCHEMA and header.sender_tag in self._reports:
                kept += [self._reports.pop(header.sender_tag), own]
            else:
                kept.append(own)
        if self._reports and self._journal.lag_ms(self._channel) <= REPORT_LAG_MS:
            kept += self._reports.values()
            self._reports = {}
        return kept

    def _append(self, voucher: bytes, collected: list[CollectedFrame]) -> None:
        channel = self._channel
        payloads = not self._channel.route.endswith(METADATA)
        if not payloads:
            events = (own for own in collected if Header.parse(own.frame).kind is FrameKind.EVENT)
            collected = [own._replace(frame=split_frame(own.frame)[0]) for own in events]
        entries = (own.home for own in collected)
        for group in fill_bundles([own.frame for own in collected]):
            headers = [Header.parse(frame) for frame in group]
            count = sum(events_of(header, payloads=payloads) for header in headers)
            packed = pack_entries(islice(entries, len(group)))
            bundle = Bundle(count, voucher, pack(group), packed)
            self._journal.append(channel, bundle)
            self._journal.keep_route_statement(channel, channel.head.bundles, bundle)
            self._journal.end_run(channel, channel.open_run.add(headers))
        channel.position = max([channel.position, *(own.home.position for own in collected)])

    async def acknowledge(self) -> None:
        """Notify producers of the events for which the remote site has signed a receipt, until cancelled."""
        channel = self._channel
        attempts = 0
        while True:
            if attempts:
                await asyncio.sleep(self._rules.interval_s / 4)
            await self._until(lambda: channel.done < channel.theirs.bundles)
            first = max(channel.done, channel.floor.bundles)
            last = min(channel.theirs.bundles, first + IN_FLIGHT_MAX)
            calls = (
                self._log.acknowledge(
                    self._route,
                    bundle.sender_tag,
                    bundle.incarnation,
                    bundle.first_seq + bundle.n_events - 1,
                    "replicated",
                    bundle.hlc if bundle.schema_id == SNAPSHOT_SCHEMA else 0,
                )
                for bundle in self._newest(range(first + 1, last + 1))
            )
            try:
                await all_of(calls)
                attempts = 0
            except MeshfoldError:
                attempts = (attempts + 1) % ACKNOWLEDGE_ATTEMPTS
            if not attempts:
                channel.done = max(channel.done, last)
                await asyncio.sleep(0)

    def _newest(self, numbers: range) -> list[Header]:
        """Return the last batch and the last part of a snapshot of each incarnation in these bundles."""
        newest = dict[tuple[bytes, bytes, bool], Header]()
        directory = self._directory
        for number in numbers:
            bundle = self._journal.bundle(self._channel, number)
            with contextlib.suppress(FrameRejected):
                for header in filter(ends_batch, map(Header.parse, unpack(bundle.frames))):
                    # After a restart, the receipt can arrive before the voters have listed the producer.
                    if directory.lookup(header.sender_tag) is None:
                        directory.admit(Voucher.check(bundle.voucher).producer.raw)
                    newest[header.sender_tag, header.incarnation, header.schema_id == SNAPSHOT_SCHEMA] = (
                        header
                    )
        return list(newest.values())
