"""Collects the encrypted frames of a durable route or a mirror for a link.

Each frame is verified, paired with a voucher and deduplicated. Original frames are never decrypted.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.producer_keys import SourceKey, run_key, source_key
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.client.vouchers import Vouchers
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, is_from_voter, is_statement
from meshfold_mesh.durable.reading.deduplicator import Deduplicator
from meshfold_mesh.durable.reading.frames import StoredFrame, StoredFrames
from meshfold_mesh.durable.reading.home_position import Completeness, HomeEntry, HomePosition
from meshfold_mesh.durable.reading.mirrored import MirroredBatch, unwrap
from meshfold_mesh.durable.reading.missing_events import MissingEvents
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.retirements import VOTERS_GROUP
from meshfold_mesh.protocol.route_statements import statement_group
from meshfold_mesh.protocol.site_names import is_mirror, mirror_of
from meshfold_mesh.protocol.store import FollowResponse
from meshfold_mesh.protocol.vouchers import VouchRequest
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_mesh.sites.messages import events_of
from meshfold_security import Header
from meshfold_security.epochs import unpack_vector

__all__ = ("CollectedFrame", "FrameCollector", "first_cursor")

#: The collector stops adding frames to a result at this size.
BUNDLE_BYTES: Final = 64 * 1024
#: The runs whose numbers a cursor keeps. The readers at the other site drop the duplicates of earlier ones.
RUNS_MAX: Final = 4096


class _Cursor(msgspec.Struct, array_like=True):
    """Where a collector resumes: its offsets in the store, in frame counters and in event numbers."""

    store: ReaderOffset = msgspec.field(default_factory=ReaderOffset)
    frames: ReaderOffset = msgspec.field(default_factory=ReaderOffset)
    events: ReaderOffset = msgspec.field(default_factory=ReaderOffset)
    #: events missing from a producer's sequence numbers, except those that `store` has counted as expired
    skipped: int = 0
    #: expired events that can no longer show up as a gap
    claimed: int = 0
    #: of a mirror: the last statement in it, after the position of its entry
    stated: tuple[HomePosition, Completeness] | None = None


_CURSOR: Final = Codec("link.cursor", _Cursor)


class CollectedFrame(NamedTuple):
    """An original frame."""

    voucher: bytes
    frame: bytes
    home: HomeEntry


def first_cursor(offset: ReaderOffset) -> bytes:
    """Return the cursor of a new channel that starts at an offset in the store."""
    return _CURSOR.encode(_Cursor(offset))


class FrameCollector:
    """Collects the frames of one route.

    After an error or a cancellation, create a new collector from the last `cursor`.

    :param recipient: the name of the other site
    :param peer: the fingerprint of the other site, whose own frames are not sent back
    :param on_read: called with the position of each entry that it reads
    """

    def __init__(
        self,
        *,
        trust: MeshTrust,
        sealing: Sealing,
        refusals: Refusals,
        voters: VoterClient,
        log: DurableLog,
        route: Route[Any],
        cursor: bytes,
        recipient: bytes,
        peer: str,
        on_read: Callable[[HomePosition], object],
    ) -> None:
        self._on_read = on_read
        self._cursor = _CURSOR.decode(cursor) if cursor else _Cursor()
        offset = self._cursor.store
        self._trust = trust
        self._sealing = sealing
        self._refusals = refusals
        self.entries = log.readers.entries([route], offset)
        self._numbering = Deduplicator(offset, refusals.reject, ReaderSettings(lasting=True))
        self._missing = MissingEvents(offset, [route])
        self._following: FollowResponse | None = None
        self._frames = StoredFrames(self.entries, [route], self._numbering, refusals.reject, self._count)
        self._log = log
        self._route = route
        self._recipient = recipient
        self._peer = peer
        self._vouchers = Vouchers(voters)
        #: frames with a valid signature, each with its entry. Only those of a mirror have a voucher
        self._verified: list[tuple[StreamMessage, CollectedFrame]] = []
        self._verified_bytes = 0
        #: that of the last frame with events. A progress report shares its voucher, and so its bundle
        self._schema_id = PROGRESS_SCHEMA

    @property
    def cursor(self) -> bytes:
        """The position after the last frame that `collect` returned."""
        return _CURSOR.encode(self._cursor)

    @property
    def position(self) -> HomePosition:
        """The last entry of this mesh's store that is before `cursor`."""
        return HomePosition.of(self._cursor.store.stream_offset)

    @property
    def stated(self) -> tuple[HomePosition, Completeness] | None:
        """The last statement in a mirror, after the position of its entry."""
        return self._cursor.stated

    @property
    def skipped(self) -> int:
        """The number of published events that will never be collected, because they expired or were lost."""
        return min(2**60, self._cursor.skipped + self._cursor.store.missed)

    async def unread(self) -> int:
        """Return the number of stored events after the cursor.

        Raises the same errors as `VoterClient.ask`.
        """
        state = await self._log.state(self._route)
        return 0 if state is None else self._cursor.store.lag(self._route, state) or 0

    @property
    def caught_up(self) -> bool:
        """Whether the last frame was the newest in the store when the broker delivered it."""
        return self._frames.caught_up

    @property
    def entry_seq(self) -> int | None:
        """The entry with which the collected frames end. None if only a part of it was collected."""
        return None if self._frames.is_inside_entry else self._cursor.store.stream_offset.seq

    async def aclose(self) -> None:
        """Stop reading. Idempotent."""
        await self.entries.close()

    def _count(self, route: Route[Any], entry: StreamMessage, events: int) -> None:
        self._learn_from_consumer()
        self._missing.count(route, entry, events)

    def _learn_from_consumer(self) -> None:
        """Count the events that expired before the JetStream consumer's first entry.

        The response that creates the consumer reports them. This also detects producer runs that expired
        completely.
        """
        following = self.entries.following
        if following is not self._following and self.entries.is_open:
            self._following = following
            self._missing.begin(following)
            if self._frames.caught_up:
                self._missing.reach(self._route)

    async def _take(self, stored: StoredFrame) -> None:
        entry, route, frame, _ = stored
        self._trust.require(Action.REPLAY_READ, route)
        opener = self._sealing.opener
        header = Header.parse(frame)
        tag = header.sender_tag
        position = HomePosition.of(entry.stream_offset)
        self._on_read(position)
        own = CollectedFrame(b"", frame, HomeEntry(position, entry.is_refilled))
        if is_from_voter(header):
            opener.verify_stored(route.addr, frame, await self._log.writers.voter(route.addr, tag), "none")
            # A site that was removed here may still reach the other site on another path.
            if not is_mirror(route.address):
                self._verified.append((entry, own))
        elif not is_mirror(route.address):
            writer = await self._log.writers.authorized(
                route.addr, tag, header.incarnation, entry.stream_offset
            )
            secrecy = await self._log.opener.accepted_secrecy(route, header)
            opener.verify_stored(route.addr, frame, writer, secrecy)
            self._verified.append((entry, own))
        elif (batch := await self._log.opener.take(stored, Action.REPLAY_READ, self._numbering)) is not None:
            mirrored = unwrap(batch.meta, batch.payload)
            self._cursor.stated = position, mirrored.completeness
            if mirrored.frames:
                self._take_mirrored(entry, mirrored)
        self._verified_bytes += len(frame)

    def _take_mirrored(self, entry: StreamMessage, mirrored: MirroredBatch) -> None:
        route = self._route
        voucher = self._vouchers.check(mirrored.voucher)
        if mirror_of(voucher.address, route.addr.variant).address != route.address:
            raise FrameRejected("route", "the voucher is for a different route")
        if voucher.fingerprint == self._peer:
            return
        for frame, home in mirrored.with_entries():
            header = self._sealing.opener.verify_stored(voucher.address, frame, voucher.producer, "none")
            # Nobody could decrypt such a copy, and it would displace a valid copy that arrives on another
            # path.
            if unpack_vector(header.key_epochs) != voucher.vector:
                raise FrameRejected("epoch", "the voucher is for different key epochs")
            self._verified.append((entry, CollectedFrame(voucher.raw, frame, home)))

    async def collect(self, linger_s: float, *, latest: bool) -> list[CollectedFrame]:
        """Return the next frames, waiting up to `linger_s` for more after the first.

        The list is empty if nothing arrives for a while. Raises the same errors as `LogReader.next` and
        `Vouchers.write`.
        """
        await self._frames.poll(self._take)
        self._learn_from_consumer()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(linger_s) as linger:
                while self._verified and self._verified_bytes < BUNDLE_BYTES and not linger.expired():
                    await self._frames.poll(self._take)
        collected = self._verified
        self._verified = []
        self._verified_bytes = 0
        state = await self._log.state(self._route) if latest and collected else None
        new: list[CollectedFrame] = []
        groups = self._log.groups
        # One query for each writer covers all its entries here.
        newest = {Header.parse(own.frame).sender_tag: entry for entry, own in collected if not own.voucher}
        for writer, entry in newest.items():
            await groups.memberships(self._route.addr, writer, entry)
        for entry, (theirs, frame, home) in collected:
            header = Header.parse(frame)
            memberships = (
                {} if theirs else await groups.memberships(self._route.addr, header.sender_tag, entry)
            )
            if is_from_voter(header):
                memberships = {VOTERS_GROUP: True}
            if is_statement(header):
                memberships = {VOTERS_GROUP: True, statement_group(frame): True}
            token = state.token if state else 0
            if header.schema_id != PROGRESS_SCHEMA:
                self._schema_id = header.schema_id
            query = VouchRequest(
                self._recipient,
                self._route.address,
                header.sender_tag,
                header.key_epochs,
                token,
                theirs,
                self._schema_id,
                self._trust.known_voters.number,
                tuple(memberships.items()),
            )
            try:
                voucher = await self._vouchers.write(query)
            except FrameRejected as error:
                self._refusals.reject(error.reason, self._route.text)
                continue
            if self._is_new(header, self._vouchers.check(voucher).fingerprint):
                new.append(CollectedFrame(voucher, frame, home))
        if new and self.caught_up:
            self._cursor.claimed = self._cursor.store.missed
        return new

    def _is_new(self, header: Header, site: str) -> bool:
        """Record a frame, and return whether it is new.

        A frame is encrypted only once, so its counter identifies it on every path.
        """
        cursor = self._cursor
        source = source_key(bytes.fromhex(site), run_key(header.sender_tag, header.incarnation))
        frames = cursor.frames.touch(SourceKey(source + header.generation.to_bytes(4)), RUNS_MAX)
        number = header.frame_ctr // 2 + 1
        if frames.leading(number, number):
            return False
        follows = number == frames.last + 1
        late = number < frames.last
        frames.add(number, number)
        if count := events_of(header):
            events = cursor.events.touch(source, RUNS_MAX)
            if late and events.ranges and events.ranges[0][0] < header.first_seq:
                cursor.skipped = max(0, cursor.skipped - count)
            elif events.ranges and not follows:
                below = events.ranges[0][0] - header.first_seq - count
                gap = max(0, below, header.first_seq - events.last - 1)
                expired = min(gap, cursor.store.missed - cursor.claimed)
                cursor.claimed += expired
                cursor.skipped = min(2**60, cursor.skipped + gap - expired)
            events.add(header.first_seq, header.first_seq + count - 1)
        return True
