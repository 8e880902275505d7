"""`StoredFrames`: the frames of the entries of some routes, in the order of the stream.

Nothing in them is verified.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.durable.client.entry_reader import EntryReader, Lag
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import events_in, unpack
from meshfold_mesh.durable.reading.deduplicator import Deduplicator
from meshfold_mesh.durable.reading.home_position import HomeEntry
from meshfold_security import Header
from meshfold_security.voucher import Voucher

__all__ = ("TURN_FRAMES", "Crossing", "StoredFrame", "StoredFrames")


#: Frames and bytes after which other tasks get a turn.
TURN_FRAMES: Final = 16
TURN_OPENED_FRAMES: Final = 64
TURN_BYTES: Final = 256 * 1024
#: The rejections of a writer that has been replaced by another. Its events do not belong to the route.
_EXCLUDED_WRITER: Final = ("fence", "incarnation")


class Crossing(NamedTuple):
    """What came with an original frame of another site."""

    voucher: Voucher
    #: whether the frame has its payload
    payloads: bool
    #: see `MirroredBatch`
    after_gap: bool
    home: HomeEntry

    @property
    def has_overtaken(self) -> bool:
        """See `MirroredBatch`."""
        return self.home.has_overtaken


class StoredFrame(NamedTuple):
    """An encrypted frame, with its entry and its route."""

    entry: StreamMessage
    route: Route[Any]
    data: bytes
    #: None for a frame of this site
    crossing: Crossing | None = None


class StoredFrames:
    """Yields the frames in order. One task at a time may use it.

    :param reject: counts a rejection by reason and route
    :param on_read: called with the route, an entry and the number of its events, when that is taken or
        rejected
    """

    def __init__(
        self,
        entries: EntryReader,
        routes: Sequence[Route[Any]],
        deduplicator: Deduplicator,
        reject: Callable[[str, str], object],
        on_read: Callable[[Route[Any], StreamMessage, int], object] | None = None,
    ) -> None:
        self.entries = entries
        self._routes = RouteFinder(routes)
        self._deduplicator = deduplicator
        self._reject = reject
        self._frames: deque[StoredFrame] = deque()
        #: Where the next frame begins in its entry, including its length.
        self.start = 0
        self._work = 0
        self._on_read = on_read
        #: Number of events in the current entry.
        self._events = 0

    @property
    def caught_up(self) -> bool:
        """Whether nothing had been stored after the last frame when it was delivered."""
        return self.entries.caught_up and not self._frames

    def lag(self) -> Lag:
        """Return the lag of the next frame."""
        return self.entries.lag(sum(frame.crossing is None for frame in self._frames))

    @property
    def is_inside_entry(self) -> bool:
        """Whether the next frame is in an entry that was already taken."""
        return bool(self._frames)

    def insert(self, frames: Sequence[StoredFrame]) -> None:
        """Let frames follow the one that the function of `poll` has now, as a part of the same entry."""
        present = self._frames.popleft()
        self._frames.extendleft(reversed([present, *frames]))

    @property
    def is_ready(self) -> bool:
        """Whether `poll` has something to work on without waiting."""
        return bool(self._frames) or self.entries.is_ready

    @property
    def needs_pause(self) -> bool:
        """Whether other tasks should get a turn."""
        return self._work >= TURN_BYTES

    async def pause(self) -> None:
        """Give other tasks a turn."""
        self._work = 0
        await asyncio.sleep(0)

    async def poll[T](self, take: Callable[[StoredFrame], Awaitable[T]], *, wait: bool = True) -> T | None:
        """Call a function with the next frame, and return its result.

        Return None if no frame has come for a while.

        If the function raises `FrameRejected`, the rest of the entry is rejected. After any other error, or
        if it is cancelled, the next call has the same frame.

        :param wait: False takes only what has arrived
        """
        if self.needs_pause:
            await self.pause()
        self._work += TURN_BYTES // TURN_FRAMES
        if not (wait or self.is_ready):
            return None
        if not self._frames and (delivery := await self.entries.poll()) is not None:
            self._unpack(delivery)
        if not self._frames:
            return None
        frame = self._frames[0]
        self._work += len(frame.data)
        try:
            result = await take(frame)
        except FrameRejected as error:
            self.reject(frame, error)
            self._frames.clear()
            self.start = 0
            self._was_read(frame)
            return None
        self.finish_frame()
        return result

    def reject(self, frame: StoredFrame, error: FrameRejected) -> None:
        """Count a rejected frame, and report that its events may be missing."""
        self._reject(error.reason, frame.route.text)
        on_rejected = self._deduplicator.settings.on_rejected
        if on_rejected is not None and error.reason not in _EXCLUDED_WRITER:
            header = None
            with contextlib.suppress(FrameRejected):
                header = Header.parse(frame.data)
            on_rejected(frame.route, frame.entry.seq, header)

    @property
    def next_entry(self) -> StreamMessage | None:
        """The entry of the next frame, if that has arrived, and is not inside a frame of a mirror."""
        if not self._frames:
            return self.entries.first
        return self._frames[0].entry if self._frames[0].crossing is None else None

    @property
    def current(self) -> StoredFrame | None:
        """The next frame, if `is_inside_entry`."""
        return self._frames[0] if self._frames else None

    def upcoming(self) -> Iterable[StreamMessage]:
        """Return `next_entry`, and those that have arrived after it."""
        return chain([self._frames[0].entry] if self._frames else (), self.entries.upcoming())

    def pass_over(self, route: Route[Any], ends: Sequence[tuple[StreamMessage, int]], start: int) -> None:
        """Record that frames of `upcoming` were read. See `NextEvents` for the arguments."""
        self._work += max(1, len(ends)) * TURN_BYTES // TURN_OPENED_FRAMES
        if ends:
            if (count := len(ends) - bool(self._frames)) > 0:
                self.entries.take(count)
            self._frames.clear()
            self.start = 0
            if self._on_read is not None:
                for entry, events in ends:
                    self._on_read(route, entry, events)
            self._work += len(ends[-1][0].data)
            self._deduplicator.finish(ends[-1][0], len(ends))
        if start and not self._frames:
            self._unpack(self.entries.take(1)[0])
        while self.start < start:
            self._work += len(self._frames[0].data)
            self.finish_frame()

    def finish_frame(self) -> None:
        """Record that `current` was read."""
        frame = self._frames.popleft()
        self.start += 4 + len(frame.data)
        if not self._frames:
            self.start = 0
            self._was_read(frame)
            self._deduplicator.finish(frame.entry)

    def _was_read(self, frame: StoredFrame) -> None:
        if self._on_read is not None:
            self._on_read(frame.route, frame.entry, self._events)

    def _unpack(self, entry: StreamMessage) -> None:
        if (route := self._routes.get(entry.subject.split(".", 4)[-1])) is None:
            self._reject("route", entry.subject)
            return
        try:
            partitions = self._deduplicator.offset.partitions
            partition = partitions.get(self._routes.given(route).address) if partitions else None
            if partition is not None and not partition.has(route.addr):
                self._deduplicator.finish(entry)
                return
            frames = unpack(entry.data)
            for frame in frames:
                self._frames.append(StoredFrame(entry, route, frame))
            self._events = _count_events(frames)
        except FrameRejected as error:
            self.reject(StoredFrame(entry, route, b""), error)


def _count_events(frames: list[bytes]) -> int:
    """Count the events of frames. An invalid frame is ignored here, and rejected when it is read."""
    try:
        return events_in(frames)
    except FrameRejected:
        return 0
