"""Reads the batches of durable routes from the broker in stream order: verified, decrypted and deduplicated.

Old and new entries come from the same JetStream consumer, so there is no switchover between them.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from meshfold_core.errors import FrameRejected
from meshfold_core.logs import get_logger
from meshfold_core.model.registry import Action, FrameKind
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.base.producer_keys import route_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.entry_reader import EntryReader, Lag
from meshfold_mesh.durable.client.producer_groups import ProducerGroups, checked_batch
from meshfold_mesh.durable.client.range_reader import RangeReader
from meshfold_mesh.durable.client.route_states import RouteStates
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import (
    PROGRESS_SCHEMA,
    SNAPSHOT_SCHEMA,
    group_in,
    has_gaps,
    is_from_voter,
    is_progress,
    is_replaceable,
    is_retirement,
    is_snapshot,
)
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.deduplicator import Deduplicator
from meshfold_mesh.durable.reading.frame_opener import StoredFrameOpener
from meshfold_mesh.durable.reading.frames import TURN_FRAMES, Crossing, StoredFrame, StoredFrames
from meshfold_mesh.durable.reading.home_order import HomeOrder, may_need_order
from meshfold_mesh.durable.reading.lost_entries import LostEntries
from meshfold_mesh.durable.reading.mirror_losses import MIRROR_LOSSES, report_of_loss
from meshfold_mesh.durable.reading.missing_events import MissingEvents
from meshfold_mesh.durable.reading.read_ahead import ReadAhead
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.durable.reading.site_frames import SiteFrames
from meshfold_mesh.protocol.latest_routes import HISTORY_AND_LATEST
from meshfold_mesh.protocol.store import FollowResponse
from meshfold_security import Header, Opened

__all__ = ("ASK_S", "BrokerBatches")

#: The timeout, in seconds, of the query to the voters about why events are missing.
ASK_S: Final = 1.0
#: A new run of a producer triggers another query, but at most once in this many seconds.
NEW_RUN_S: Final = 1.0
#: A reader that has read something and caught up queries at this interval, with a shorter timeout.
CAUGHT_UP_S: Final = 30.0
CAUGHT_UP_ASK_S: Final = 0.25
#: Own frames whose copies are recognised by their headers.
#: Further copies are opened, and dropped by their numbers.
COPIES_MAX: Final = 16_384

_WITHOUT_EVENTS: Final = (SNAPSHOT_SCHEMA, PROGRESS_SCHEMA)

_log = get_logger("meshfold.mesh")


def _name_of(header: Header) -> tuple[bytes, bytes, int, int]:
    """Return what identifies a frame among those of one node, even after it was re-encrypted."""
    return header.address_tag, header.incarnation, header.hlc, header.first_seq


class BrokerBatches:
    """The batches that nodes of this mesh have stored, and those that links have brought."""

    def __init__(
        self,
        *,
        opener: StoredFrameOpener,
        sites: SiteFrames,
        groups: ProducerGroups,
        route_states: RouteStates,
        reject: Callable[[str, str], object],
        entries: EntryReader,
        routes: Sequence[Route[Any]],
        offset: ReaderOffset,
        settings: ReaderSettings,
    ) -> None:
        #: whether progress reports are returned. Otherwise they are passed without being verified
        self.progress = settings.progress
        #: whether those with gaps are returned in any case
        self.reads_gaps = settings.gaps
        #: whether it returns the snapshots of a route that also has a history
        self.reads_snapshots = False
        #: the addresses of such routes
        self._with_both: set[str] = set()
        self._reads_payloads = settings.payloads
        self._on_link_loss: Callable[[Route[Any]], object] = settings.on_link_loss or id
        self._opener = opener
        self._sites = sites
        self._groups = groups
        self.reject = reject
        self._route_states = route_states
        self.entries = entries
        self.missing = MissingEvents(offset, routes, reads_outboxes=settings.own)
        order = None
        if settings.in_home_order and may_need_order(routes):
            order = HomeOrder(routes, offset.partitions, holds_overtaking=settings.progress)
        self._order = order
        self._released = 0
        reads_outboxes = settings.lasting and settings.own
        self.deduplicator = Deduplicator(
            offset,
            reject,
            settings,
            fingerprint=opener.fingerprint,
            own_tag=opener.tag if reads_outboxes else b"",
            predecessors=opener.predecessors if reads_outboxes else None,
            missing=self.missing,
            held_after=None if order is None else lambda: order.resume_after,
        )
        #: the reports that precede the first entry of the current consumer
        self._expired = deque[Batch]()
        self._lost = LostEntries(offset, routes, route_states, settings.ordered)
        self._lasting = settings.lasting
        self._given = routes
        self._routes = RouteFinder(routes)
        #: those at the broker without placeholders
        self._singles = [route for route in routes if not (route.placeholders or route.local)]
        self._frames = StoredFrames(
            entries, routes, self.deduplicator, reject, self.missing.count if settings.lasting else None
        )
        #: The permission that this node needs for each route. It is fixed, so that losing a grant stops the
        #: reader.
        self._actions = {route.address: opener.action_for(route) for route in routes}
        self._ahead = ReadAhead(opener, self.deduplicator)
        self._following: FollowResponse | None = None
        self._now = asyncio.get_running_loop().time
        #: When the voters were last queried, and the last entry that had been read by then.
        self._asked_at = self._now()
        self._asked_seq = 0
        #: the last entry that `_look_ahead` has seen
        self._looked_seq = 0
        #: the frames that were read from this node's outboxes, and that the broker has not delivered yet
        self._copies: set[tuple[bytes, bytes, int, int]] = set()
        self._read_until_s: float | None = None

    @property
    def caught_up(self) -> bool:
        """See `LogReader.caught_up`."""
        return self._frames.caught_up and not (
            self._expired or self._lost.is_pending or self._has_held_frames
        )

    @property
    def _has_held_frames(self) -> bool:
        """Whether it is the turn of frames that were held back."""
        if (order := self._order) is None or self._frames.is_inside_entry:
            return False
        if self._frames.caught_up and not order.is_ready:
            order.stop_waiting(time.time_ns())
        return order.is_ready

    def lag(self) -> Lag:
        """See `LogReader.lag`."""
        lag = self._frames.lag()
        if self._order is None or (oldest_ns := self._order.oldest_ns) is None:
            return lag
        return lag._replace(lag_s=max(lag.lag_s, round((time.time_ns() - oldest_ns) / 1e9, 1)))

    @property
    def read_until_s(self) -> float | None:
        """See `LogReader.read_until_s`."""
        entries = self.entries
        if self.caught_up and entries.is_open and not (entries.has_more or entries.is_bypassed):
            self._read_until_s = entries.heard_at
        return self._read_until_s

    @property
    def is_ready(self) -> bool:
        """Whether something has arrived for `poll`."""
        if self._frames.is_ready or self._expired:
            return True
        return (self._frames.caught_up and self._lost.is_pending) or self._has_held_frames

    def action_for(self, route: Route[Any]) -> Action:
        """Return the permission with which a route, or a match of one, is read."""
        return self._actions[self._routes.given(route).address]

    def has_new_consumer(self) -> bool:
        """Return whether a consumer was created since the last call or `poll`."""
        following = self._following
        self._check_consumer()
        return following is not self._following

    def expect_copies(self, frames: Iterable[bytes]) -> None:
        """Record frames that were read from an outbox, so that their copies need not be decrypted."""
        if len(self._copies) >= COPIES_MAX:
            self._copies.clear()
        self._copies.update(_name_of(Header.parse(frame)) for frame in frames)

    def _is_copy(self, frame: StoredFrame) -> bool:
        """Return whether a frame is a copy of one that was read from an outbox.

        Chunks are always decrypted, because the first ones may have arrived before their row was read.
        """
        header = Header.parse(frame.data)
        name = _name_of(header)
        is_known = name in self._copies and frame.route.address in self.deduplicator.offset.first_keys
        if not is_known or header.kind is not FrameKind.EVENT or header.sender_tag != self._opener.tag:
            return False
        self._copies.remove(name)
        self.missing.count_copies(frame.route, frame.entry, header.n_events)
        return True

    def _add(
        self, entry: StreamMessage, route: Route[Any], opened: Opened, description: bytes
    ) -> Batch | None:
        deduplicator = self.deduplicator
        duplicates = deduplicator.duplicates
        batch = deduplicator.add(entry, route, opened, description)
        # An offset that has moved to the broker may have events from the outboxes of another node.
        if deduplicator.offset.ahead and (
            opened.header.sender_tag == self._opener.tag or not self.missing.reads_outboxes
        ):
            copies = self.missing.count_copies(route, entry, deduplicator.duplicates - duplicates)
            deduplicator.duplicates -= copies
            if batch is not None:
                self.missing.count_repeated(route, entry, batch.count - batch.seen)
        return batch

    async def close(self) -> None:
        """See `LogReader.close`."""
        await self.entries.close()

    async def poll(self, *, join: bool, wait: bool = True) -> Batch | None:
        """See `LogReader.poll`.

        :param wait: False takes only what has arrived
        """
        if self._frames.needs_pause:
            await self._frames.pause()
        self._check_consumer()
        if self._expired:
            return self.deduplicator.absent.add_expired(self._expired.popleft())
        if self._order is not None and self._has_held_frames:
            return await self._take_held(self._order)
        if self._lost.is_active and not self._frames.is_inside_entry:
            await self._lost.check()
            entry = next(self.entries.upcoming(), None)
            if (entry or self._frames.caught_up) and (report := await self._lost.report_before(entry)):
                return report
        if wait and (self._lasting or self._lost.is_active) and not self._frames.is_ready:
            await self.entries.wait()
            # The caller sees the voters' response before the first batch, and `_lost` the next entry.
            if self.has_new_consumer() or self._lost.is_active or not self.entries.is_ready:
                await self._check_end()
                return None
        self._ahead.check_revision()
        if (batch := self._take_next_events(join=join and not self._lost.is_pending)) is not None:
            return batch
        batch = await self._frames.poll(self._take_next, wait=wait)
        self._check_consumer()
        if batch is None:
            await self._check_end()
        return batch

    def arrived(self, *, join: bool) -> Iterator[Batch]:
        """See `LogReader.arrived`."""
        self._check_consumer()
        self._ahead.check_revision()
        if self._expired or self._lost.is_active:
            return
        while self._order is None or not self._has_held_frames:
            if (batch := self._take_next_events(join=join)) is None:
                return
            yield batch

    async def _take_held(self, order: HomeOrder) -> Batch | None:
        self._released += 1
        if not self._released % TURN_FRAMES:
            await asyncio.sleep(0)
        deduplicator = self.deduplicator
        if (upcoming := order.upcoming()) is None:
            self.entries.caught_up = False
            await self.entries.close()
            if (after := order.read_again(deduplicator.finished)) is not None:
                self.entries.skip_to(after)
                deduplicator.finished = deduplicator.resumable = after
            return None
        frame, is_out_of_order = upcoming
        batch = None
        try:
            batch = await self._take(frame)
        except FrameRejected as error:
            self._frames.reject(frame, error)
        order.pop()
        deduplicator.advance()
        return batch.with_findings(is_out_of_order=True) if batch and is_out_of_order else batch

    def _take_next_events(self, *, join: bool) -> Batch | None:
        """Take the next frames if they continue the events of their writer."""
        frames = self._frames
        if (first := frames.next_entry) is None:
            return None
        if (events := self._ahead.next_events(first, frames.start, frames.upcoming, join=join)) is None:
            return self._take_next_report(first)
        writer, content, entry, ends, start, times = events
        route = writer.route
        last = writer.last
        sender = writer.checked.header.sender_tag
        if last.group and not self._groups.is_current(route.addr, sender, last.group, entry):
            return None
        batch = last.steady and self.deduplicator.add_next(entry, last.steady, content)
        if batch is None:
            batch = self._add(entry, route, writer.opened(content), last.description)
        if times:
            batch = events.with_times(batch)
        if self._lasting and not ends:
            self.missing.reach(route, first.seq)
        frames.pass_over(route, ends, start)
        is_missing = self._lasting and self.deduplicator.offset.unclaimed
        return self.missing.recover(batch) if batch and is_missing else batch

    def _take_next_report(self, entry: StreamMessage) -> Batch | None:
        """Take the next frame if it is a routine progress report for which `_take` would not wait."""
        frames = self._frames
        if not self.progress or self._order is not None or self._copies:
            return None
        if (frame := frames.current) is None or not is_progress(frame.data):
            return None
        opened = self._ahead.content_of(entry, frames.start)
        if opened is None or not is_replaceable(opened.header) or group_in(opened.meta):
            return None
        try:
            if self.deduplicator.previous(frame.route, opened)[1]:
                return None
        except FrameRejected:
            return None
        batch = self._explained(self._add(entry, frame.route, opened, b""))
        frames.finish_frame()
        return batch

    async def _take_next(self, frame: StoredFrame) -> Batch | None:
        self._ahead.check_revision()
        is_original = frame.crossing is not None
        opened = None if is_original else self._ahead.content_of(frame.entry, self._frames.start)
        return await self._take(frame, opened)

    async def _check_end(self) -> None:
        """Count the events that expired after the last entry while the reader was lagging."""
        if not self._lasting or not self.entries.is_idle or self.entries.is_bypassed:
            return
        if self.deduplicator.entry_seq != self._asked_seq and self._now() - self._asked_at >= CAUGHT_UP_S:
            for route in self._singles:
                await self._query(route, CAUGHT_UP_ASK_S)
                if self.entries.is_idle:
                    self.missing.reach(route)

    def _check_consumer(self) -> None:
        """Apply the response that created a new JetStream consumer.

        If that consumer has nothing to deliver, all earlier events have expired.
        """
        following = self.entries.following
        if self._lasting and following is not self._following and self.entries.is_open:
            self._following = following
            self.missing.begin(following)
            self.deduplicator.absent.begin(following.confirmed)
            states = (following.routes.get(route.address) for route in self._given)
            if lost := sum(state.lost_events for state in states if state is not None):
                _log.warning(
                    "the store has lost %d events of %s; they arrive only if it is refilled",
                    lost,
                    ", ".join(route.text for route in self._given),
                )
            for route in (
                self.missing.routes_in(following)
                if self._frames.caught_up and not following.is_bypassed
                else ()
            ):
                self.missing.reach(route)
            if self.progress:
                self._find_expired_writers(following)
                self._lost.begin(following, self.deduplicator.own_tag)

    def _find_expired_writers(self, following: FollowResponse) -> None:
        deduplicator = self.deduplicator
        reports = (
            report
            for route in self.missing.routes_in(following)
            if (state := following.routes.get(route.address)) is not None and state.expired_writers
            for report in deduplicator.absent.expired(route, state, deduplicator.own_tag)
        )
        self._expired = deque(sorted(reports, key=lambda report: report.stored_ns))

    async def _query(self, route: Route[Any], timeout_s: float, gap_after: int | None = None) -> None:
        state = await self._route_states.state(route.address, timeout_s, gap_after)
        self._asked_at = self._now()
        self._asked_seq = self.deduplicator.entry_seq
        if state is not None:
            self.missing.learn(route, state)

    def _may_skip(self, route: Route[Any], seq: int) -> bool:
        """Return whether a reader may skip a route's first events, up to an entry.

        The values of a route that has only those, and the changelog of a task, would be wrong without them.
        """
        if route.addr.layer == "internal":
            return False
        if self._routes.given(route).placeholders:
            # What one device has declared, or when, must not stop the reader of the others.
            return True
        state = self.entries.following.routes.get(route.address)
        return state is not None and (
            state.delivery != "latest" or not self.reads_snapshots or seq <= state.replaced_seq
        )

    async def _has_both(self, route: Route[Any]) -> bool:
        """Return whether a route is known to have both a history and latest values."""
        address = route.address
        if address not in self._with_both:
            state = self.entries.following.routes.get(address) or await self._route_states.state(
                address, ASK_S
            )
            if state is not None and state.delivery == HISTORY_AND_LATEST:
                self._with_both.add(address)
        return address in self._with_both

    def _look_ahead(self) -> None:
        """Request the keys of all new routes that are queued, so that they arrive in one response."""
        for entry in self.entries.waiting():
            if entry.seq > self._looked_seq:
                self._looked_seq = entry.seq
                route = self._routes.get(entry.subject.split(".", 4)[-1])
                if route is not None and route.address not in self.deduplicator.offset.first_keys:
                    self._opener.want_key(route)

    async def _take(self, frame: StoredFrame, opened: Opened | None = None) -> Batch | None:
        """Work on a frame, which may have been opened ahead."""
        route = frame.route
        order = self._order if frame.crossing is None else None
        if order is not None and order.has_taken(frame):
            return None
        order = order if order is not None and order.applies_to(route) else None
        ends_wait = order is not None and order.has_waiting(route) and is_retirement(Header.parse(frame.data))
        # In a mirror, a progress report also says how far the routes of its site are complete.
        is_unwanted = not (self.progress or ends_wait) and is_progress(frame.data)
        is_unwanted = is_unwanted and (order is None or is_from_voter(Header.parse(frame.data)))
        is_unwanted = is_unwanted and not (self.reads_gaps and has_gaps(Header.parse(frame.data)))
        is_unwanted |= is_snapshot(frame.data) and not self.reads_snapshots and await self._has_both(route)
        if is_unwanted or (self._copies and frame.crossing is None and self._is_copy(frame)):
            return None
        given = self._routes.given(route)
        if given.placeholders and route.address not in self.deduplicator.offset.first_keys:
            self._look_ahead()
        action = self._actions[given.address]
        if frame.crossing is not None:
            self._opener.require(action, route)
            return await self._take_original(frame, frame.crossing)
        if opened is None or is_from_voter(opened.header):
            opened = await self._opener.open(
                frame,
                action,
                self.deduplicator,
                may_skip=self._may_skip(route, frame.entry.seq),
                payloads=self._reads_payloads,
                wants_events=not self.reads_snapshots,
            )
        if opened is None:
            return None
        if order is not None and ends_wait:
            # The held frames precede the end of their origins, which the voters repeat.
            order.end_site(route)
            return None
        if route.addr.site is not None and not is_from_voter(opened.header):
            return self._take_mirrored(frame, opened, order)
        return await self._take_opened(frame, action, opened)

    async def _take_opened(self, frame: StoredFrame, action: Action, opened: Opened) -> Batch | None:
        route = frame.route
        await self._query_if_missing(route, opened)
        description = await self._opener.schemas.describe(route, opened.header.schema_id)
        whole = self.deduplicator.whole(route, opened)
        if whole is None:
            return None
        group = group_in(whole.meta)
        if group and not self._groups.is_current(route.addr, whole.header.sender_tag, group, frame.entry):
            # The result is another object, so that the next frames are checked, too.
            whole = await self._groups.check(route.addr, whole, group, frame.entry)
        batch = self._add(frame.entry, route, whole, description)
        if batch is not None and whole is opened and batch.schema_id not in _WITHOUT_EVENTS:
            self._ahead.record(frame, action, opened, batch)
        return self._explained(batch)

    def _take_mirrored(self, frame: StoredFrame, opened: Opened, order: HomeOrder | None) -> Batch | None:
        if (whole := self.deduplicator.whole(frame.route, opened)) is None:
            if order is not None:
                order.add_chunk(frame)
            return None
        frames, mirrored = self._sites.inside(frame, whole)
        if mirrored.after_gap:
            self._on_link_loss(frame.route)
        if order is not None:
            frames = order.add(frame, frames, mirrored.completeness, self.deduplicator.resumable)
        self._frames.insert(frames)
        if not (self.progress or self.reads_gaps) or (end := mirrored.end_of_loss()) is None:
            return None
        offset = self.deduplicator.offset
        # The link cannot know which entries have survived, or what a reader has read before the loss.
        has_earlier_events = any(route_of(source) == frame.route.addr.tag for source in offset.sources)
        return None if has_earlier_events else report_of_loss(offset, frame, end, MIRROR_LOSSES)

    async def _take_original(self, frame: StoredFrame, crossing: Crossing) -> Batch | None:
        """Process an original frame. Rejecting it does not affect the other frames of its entry."""
        route = frame.route
        try:
            opened = await self._sites.open(frame, crossing)
            if opened is None:
                return None
            await self._query_if_missing(route, opened)
            whole = self.deduplicator.whole(route, opened)
            if whole is None:
                return None
            self._sites.check_token(whole, crossing)
            if group := group_in(whole.meta):
                whole = checked_batch(whole, self._sites.groups(crossing).get(group))
            description = crossing.voucher.description
            batch = self.deduplicator.add(
                frame.entry,
                route,
                whole,
                description,
                home=crossing.home,
                home_fingerprint=crossing.voucher.fingerprint,
            )
            if batch is not None and self.progress:
                batch = self._sites.with_offline_max(batch)
            return self._explained(batch and self._sites.for_mirror(batch, crossing))
        except FrameRejected as error:
            if error.reason != "revoked":
                self._frames.reject(frame, error)
                return None
            self.reject(error.reason, route.text)
            self._on_link_loss(route)
            return self._report_revoked(frame, crossing)

    def _report_revoked(self, frame: StoredFrame, crossing: Crossing) -> Batch | None:
        """Return the gap of a frame that was stored after its revocation, as it is in a refill."""
        header = Header.parse(frame.data)
        is_wanted = (self.progress or self.reads_gaps) and header.schema_id not in _WITHOUT_EVENTS
        if not is_wanted or self.deduplicator.has(frame.route, header):
            return None
        return report_of_loss(self.deduplicator.offset, frame, crossing.home, crossing.voucher.producer.tag)

    def _explained(self, batch: Batch | None) -> Batch | None:
        if (
            batch is None
            or not self._lasting
            or (batch.schema_id in _WITHOUT_EVENTS and not batch.findings.missed)
        ):
            return batch
        self.missing.reach(batch.route, batch.seq)
        return self.missing.recover(self.missing.explain(batch))

    async def _query_if_missing(self, route: Route[Any], opened: Opened) -> None:
        """Query the voters if events may be missing before a frame. At a gap, they also check the route."""
        header = opened.header
        has_events = header.schema_id not in _WITHOUT_EVENTS
        # A reader of ranges skips events on purpose.
        if not (has_events or self._lasting) or isinstance(self.entries, RangeReader):
            return
        seen, is_ahead = self.deduplicator.previous(route, opened)
        if has_events and seen is not None and seen.last:
            if header.first_seq > seen.last + 1:
                await self._query(route, ASK_S, seen.entry_seq)
        elif self._lasting and (is_ahead or (has_events and self._now() - self._asked_at >= NEW_RUN_S)):
            await self._query(route, ASK_S)
