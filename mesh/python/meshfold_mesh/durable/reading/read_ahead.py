"""Opens the frames that have arrived in one loop, if an earlier frame of their writer has passed all checks.

Invariant: a frame that was opened ahead has exactly the content that `StoredFrameOpener.open` would return.
The loop ends before anything unusual, which then takes that path alone.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import accumulate, islice
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import DecodeError, KeyMissing
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import SourceKey, incarnation_of, producer_of, route_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import constant_part, group_in
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.frame_opener import StoredFrameOpener
from meshfold_mesh.durable.reading.frames import StoredFrame
from meshfold_native import batch_times, join_batches, sampled_in_batch
from meshfold_security import Opened
from meshfold_security.capacity import MESH_ROUTES_MAX
from meshfold_security.frame import Flags
from meshfold_security.linked_frames import WriterKeys, open_linked
from meshfold_security.stamps import Stamp

__all__ = ("AHEAD_NS", "JOINED_MAX", "NextEvents", "ReadAhead")

#: The most frames and bytes that are opened at once.
FRAMES_MAX: Final = 2048
BYTES_MAX: Final = 1024 * 1024
#: The most frames of one writer that become one batch, and their approximate size limit.
JOINED_MAX: Final = 256
JOINED_BYTES: Final = 128 * 1024
#: That batch has the storage time of its last frame. So it spans a limited time, and ends before an event
#: that is further ahead of its own storage time than the engine lets a watermark advance.
JOINED_NS: Final = 3600 * 10**9
AHEAD_NS: Final = 60 * 10**9


class _LastEvents(NamedTuple):
    """What the next frames of a writer have in common with its last one, if they continue it."""

    #: the start of the metadata, and the bytes before the batch
    envelope: bytes
    envelope_bytes: int
    source: SourceKey
    schema_id: bytes
    description: bytes

    def is_continued_by(self, opened: Opened, first_seq: int) -> bool:
        header = opened.header
        return (
            header.first_seq == first_seq > 1
            and header.schema_id == self.schema_id
            and opened.meta.startswith(self.envelope)
            and len(opened.meta) >= self.envelope_bytes
        )


@dataclass(slots=True, eq=False)
class _Writer:
    """The writer of the last events on a subject."""

    route: Route[Any]
    #: with which the reader reads the route
    action: Action
    #: a frame that has passed all checks, without the sections
    checked: Opened
    last: _LastEvents
    keys: WriterKeys | None = None
    #: `StoredFrameOpener.revision` when the keys were looked up
    revision: object = None
    can_join: bool = True


class NextEvents(NamedTuple):
    """The next frames, and their events as if one frame had them."""

    frames: list[StoredFrame]
    opened: Opened
    description: bytes
    #: the producer group that they name, or nothing
    group: bytes
    #: See `Batch.frame_times`.
    times: tuple[tuple[int, Stamp, int], ...] = ()

    def with_times(self, batch: Batch | None) -> Batch | None:
        """Add the times of the frames to their batch."""
        return replace(batch, frame_times=self.times) if batch and self.times else batch


class ReadAhead:
    """The opened frames of one reader. They are its next ones, in order."""

    def __init__(self, opener: StoredFrameOpener, offset: ReaderOffset) -> None:
        self._opener = opener
        self._offset = offset
        self._writers: BoundedDict[str, _Writer] = BoundedDict(MESH_ROUTES_MAX)
        #: the subjects on which a forged frame has ended the loop. It could waste that work again and again
        self._suspects: BoundedDict[str, None] = BoundedDict(MESH_ROUTES_MAX)
        self._frames = deque[tuple[StoredFrame, Opened, _Writer]]()
        self._revision: object = None

    def record(self, frame: StoredFrame, action: Action, opened: Opened, batch: Batch) -> None:
        """Record a frame with new events that has passed all checks."""
        subject = frame.entry.subject
        if not opened.header.flags & Flags.ENC or subject in self._suspects:
            return
        # The fencing token, the producer id, the schema's description and the position.
        envelope = opened.meta[: len(opened.meta) - len(batch.meta)]
        last = _LastEvents(
            constant_part(envelope), len(envelope), batch.source, batch.schema_id, batch.description
        )
        writer = self._writers.get(subject)
        if writer is not None and writer.keys is not None and writer.keys.fits(frame.data):
            # Its frames that are already open continue this one.
            writer.last = last
        else:
            checked = Opened(opened.header, opened.sender, b"", opened.payload and b"")
            self._writers[subject] = _Writer(frame.route, action, checked, last)

    def forget(self) -> None:
        """Discard all frames and writers."""
        self._frames.clear()
        self._writers.clear()

    @property
    def first(self) -> StoredFrame | None:
        """The next frame. There is none after a change of the policy or the keys."""
        if self._frames and self._revision != self._opener.revision:
            self._frames.clear()
        return self._frames[0][0] if self._frames else None

    def open(self, upcoming: Iterable[tuple[StreamMessage, bytes]]) -> StoredFrame | None:
        """Open the first of the next frames, in place of any earlier ones. Return `first`."""
        self._revision = self._opener.revision
        candidates: list[tuple[StoredFrame, _Writer]] = []
        opened = open_linked(self._with_keys(upcoming, candidates))
        self._frames = deque(
            (frame, content, writer) for (frame, writer), content in zip(candidates, opened, strict=False)
        )
        if len(opened) < len(candidates):
            frame, writer = candidates[len(opened)]
            if writer.keys is not None and writer.keys.has_failed:
                self._suspects[frame.entry.subject] = None
                del self._writers[frame.entry.subject]
        return candidates[0][0] if opened else None

    def _with_keys(
        self, upcoming: Iterable[tuple[StreamMessage, bytes]], candidates: list[tuple[StoredFrame, _Writer]]
    ) -> Iterator[tuple[WriterKeys, bytes]]:
        keys_of: dict[_Writer, WriterKeys] = {}
        room_bytes = BYTES_MAX
        for entry, data in islice(upcoming, FRAMES_MAX):
            room_bytes -= len(data)
            if (writer := self._writers.get(entry.subject)) is None or room_bytes < 0:
                return
            if (keys := keys_of.get(writer)) is None:
                if (keys := self._keys_of(writer)) is None:
                    del self._writers[entry.subject]
                    return
                keys_of[writer] = keys
            candidates.append((tuple.__new__(StoredFrame, (entry, writer.route, data, None)), writer))
            yield keys, data

    def _keys_of(self, writer: _Writer) -> WriterKeys | None:
        """Return None if a permission has ended, or a key is gone."""
        route = writer.route
        is_known = route.address in self._offset.first_keys
        if not (is_known and self._opener.accepts_all(route, writer.action, writer.checked.header)):
            return None
        if writer.revision != self._revision:
            try:
                writer.keys = self._opener.keys_of_writer(route, writer.checked)
            except KeyMissing:
                return None
            writer.revision = self._revision
        return writer.keys

    def content_of(self, frame: StoredFrame) -> Opened | None:
        """Return the content of a frame if that is `first`."""
        first = self.first
        is_first = first is not None and first.entry is frame.entry and first.data == frame.data
        return self._frames[0][1] if is_first else None

    def pass_over(self, frames: int) -> None:
        """Record that the reader has passed some frames."""
        for _ in range(min(frames, len(self._frames))):
            self._frames.popleft()

    def pass_entry(self, entry: StreamMessage) -> None:
        """Record that the reader has passed the rest of an entry."""
        while self._frames and self._frames[0][0].entry is entry:
            self._frames.popleft()

    def next_events(self, *, join: bool) -> NextEvents | None:
        """Return `first` if its events directly follow those of its writer in the offset.

        :param join: add the adjacent frames of that writer
        """
        frames = self._frames
        frame, opened, writer = frames[0]
        seen = self._offset.sources.get(writer.last.source)
        if seen is None or not writer.last.is_continued_by(opened, seen.last + 1):
            return None
        group = group_in(writer.last.envelope)
        may_join = join and len(frames) > 1 and frames[1][2] is writer and writer.can_join
        if may_join and opened.payload and not self._offset.evicted:
            try:
                if joined := self._joined(writer, group):
                    return joined
            except DecodeError:
                writer.can_join = False
        return tuple.__new__(NextEvents, ([frame], opened, writer.last.description, group, ()))

    def _joined(self, writer: _Writer, group: bytes) -> NextEvents | None:
        first, first_opened, _ = self._frames[0]
        first_seq = next_seq = first_opened.header.first_seq
        frames: list[StoredFrame] = []
        sections: list[tuple[bytes, bytes, int]] = []
        hlcs: list[Stamp] = []
        room_bytes = JOINED_BYTES
        for frame, opened, own in islice(self._frames, JOINED_MAX):
            entry = frame.entry
            if own is not writer or not writer.last.is_continued_by(opened, next_seq) or room_bytes < 0:
                break
            meta = opened.meta[writer.last.envelope_bytes :]
            is_near = entry is first.entry or (
                entry.time_ns <= first.entry.time_ns + JOINED_NS
                and entry.is_refilled == first.entry.is_refilled
            )
            if not is_near or batch_times(meta)[3] > entry.time_ns + AHEAD_NS:
                break
            payload = opened.payload or b""
            frames.append(frame)
            sections.append((meta, payload, opened.header.n_events))
            hlcs.append(opened.header.hlc)
            next_seq += opened.header.n_events
            room_bytes -= len(meta) + len(payload)
        if len(frames) < 2:
            return None
        source = writer.last.source
        ids = route_of(source), producer_of(source), incarnation_of(source)
        meta, payload = join_batches(sections, ids, first_seq)
        header = first_opened.header._replace(n_events=next_seq - first_seq, hlc=hlcs[-1])
        counts = accumulate(count for _, _, count in sections) if sampled_in_batch(meta) else ()
        times = tuple(
            (first_seq - 1 + count, hlc, frame.entry.time_ns)
            for count, hlc, frame in zip(counts, hlcs, frames, strict=False)
        )
        whole = Opened(
            header, first_opened.sender, first_opened.meta[: writer.last.envelope_bytes] + meta, payload
        )
        return NextEvents(frames, whole, writer.last.description, group, times)
