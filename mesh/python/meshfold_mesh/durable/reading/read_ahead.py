"""Opens all entries that a reader has fetched in one native call, with the keys of the writers that it knows.

The call ends before a frame that needs something, such as a key or the authorization of its writer.
`StoredFrameOpener.open` supplies that or rejects the frame, and the reader then records the writer here.

Invariant: a frame that was opened ahead has the content that `StoredFrameOpener.open` would return, except
that the payloads outside `ReaderSettings.selection` may be left out.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

from msgspec.structs import replace

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import KeyMissing
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import SourceKey
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import constant_part, group_in
from meshfold_mesh.durable.reading.deduplicator import Deduplicator, SteadyWriter
from meshfold_mesh.durable.reading.frame_opener import StoredFrameOpener
from meshfold_mesh.durable.reading.frames import StoredFrame
from meshfold_native import OpenedFrames, WriterKeys
from meshfold_security import Header, Opened
from meshfold_security.capacity import MESH_ROUTES_MAX
from meshfold_security.frame import Flags
from meshfold_security.stamps import Stamp

__all__ = ("NextEvents", "ReadAhead")


class _LastEvents(NamedTuple):
    """What the next frames of a writer have in common with its last one, if they continue it."""

    #: the start of the metadata, and the bytes before the batch
    envelope: bytes
    envelope_bytes: int
    schema_id: bytes
    source: SourceKey
    #: the tags of the route, the producer and its incarnation
    ids: tuple[bytes, bytes, bytes]
    description: bytes
    #: the producer group that they name, or nothing
    group: bytes
    steady: SteadyWriter | None


@dataclass(slots=True, eq=False)
class _Writer:
    """A node that has stored events on a subject."""

    subject: str
    route: Route[Any]
    #: with which the reader reads the route
    action: Action
    #: a frame that has passed all checks, without the sections
    checked: Opened
    last: _LastEvents
    keys: WriterKeys | None = None
    #: `StoredFrameOpener.revision` when the keys were looked up
    revision: object = None

    def opened(self, content: tuple[bytes, bytes, bytes | None]) -> Opened:
        """Return a frame of this writer, given its header and its sections."""
        return Opened(Header.parse(content[0]), self.checked.sender, content[1], content[2])


class NextEvents(NamedTuple):
    """The events of the next frames, as if one frame had them."""

    writer: _Writer
    #: the header, the metadata section and the payload
    content: tuple[bytes, bytes, bytes | None]
    #: the entry of the last frame
    entry: StreamMessage
    #: the entries that end with one of the frames, each with its number of events
    ends: list[tuple[StreamMessage, int]]
    #: where the next frame begins in the entry that follows those
    start: int
    #: See `Batch.frame_times`.
    times: list[tuple[int, Stamp, int]]

    def with_times(self, batch: Batch | None) -> Batch | None:
        """Add the times of the frames to their batch."""
        return replace(batch, frame_times=tuple(self.times)) if batch and self.times else batch


class ReadAhead:
    """The opened frames of one reader. A frame is named by its entry, and by where it starts in that."""

    def __init__(self, opener: StoredFrameOpener, deduplicator: Deduplicator) -> None:
        self._opener = opener
        self._deduplicator = deduplicator
        self._offset = deduplicator.offset
        self._selection = deduplicator.settings.selection
        #: by subject and tag
        self._writers: BoundedDict[tuple[str, bytes], _Writer] = BoundedDict(MESH_ROUTES_MAX)
        #: the subjects on which a forged frame has ended a call. It could waste that work again and again
        self._suspects: BoundedDict[str, None] = BoundedDict(MESH_ROUTES_MAX)
        self._frames: OpenedFrames[_Writer] | None = None
        self._revision: object = None

    def record(self, frame: StoredFrame, action: Action, opened: Opened, batch: Batch) -> None:
        """Record a frame with new events that has passed all checks."""
        subject = frame.entry.subject
        if not opened.header.flags & Flags.ENC or subject in self._suspects:
            return
        # The fencing token, the producer id, the schema's description and the position.
        envelope = opened.meta[: len(opened.meta) - len(batch.meta)]
        last = _LastEvents(
            constant_part(envelope),
            len(envelope),
            batch.schema_id,
            batch.source,
            (frame.route.addr.tag, batch.producer, batch.incarnation),
            batch.description,
            group_in(envelope),
            self._deduplicator.steady_writer(batch, opened),
        )
        writer = self._writers.get((subject, batch.sender))
        if writer is not None and writer.keys is not None and writer.keys.fits(frame.data):
            # Its frames that are already open continue this one.
            writer.last = last
        else:
            checked = Opened(opened.header, opened.sender, b"", opened.payload and b"")
            self._writers[subject, batch.sender] = _Writer(subject, frame.route, action, checked, last)

    def forget(self) -> None:
        """Discard all frames and writers."""
        self._frames = None
        self._writers.clear()

    def check_revision(self) -> None:
        """Discard the frames after a change of the policy or the keys. Call it after each wait."""
        if self._revision != self._opener.revision:
            self._frames = None

    def _open(self, entries: Iterable[StreamMessage], start: int) -> None:
        self._revision = self._opener.revision
        self._frames = OpenedFrames(entries, start, self._writer_with_keys, self._selection)
        if (suspect := self._frames.suspect) is not None:
            self._suspects[suspect.subject] = None
            del self._writers[suspect.subject, suspect.checked.header.sender_tag]

    def _writer_with_keys(self, subject: str, tag: bytes) -> _Writer | None:
        """Return None if the writer is unknown, a permission has ended, or a key is gone."""
        if (writer := self._writers.get((subject, tag))) is None:
            return None
        route = writer.route
        is_known = route.address in self._offset.first_keys
        if is_known and self._opener.accepts_all(route, writer.action, writer.checked.header):
            try:
                if writer.revision != self._revision:
                    writer.keys = self._opener.keys_of_writer(route, writer.checked)
                    writer.revision = self._revision
            except KeyMissing:
                pass
            else:
                return writer
        del self._writers[subject, tag]
        return None

    def content_of(self, entry: StreamMessage, start: int) -> Opened | None:
        """Return the content of a frame if that is open. The frames before it are discarded."""
        if self._frames is None or (writer := self._frames.seek(entry, start)) is None:
            return None
        content = self._frames.first()
        return content and writer.opened(content)

    def next_events(
        self, entry: StreamMessage, start: int, upcoming: Callable[[], Iterable[StreamMessage]], *, join: bool
    ) -> NextEvents | None:
        """Return the events of a frame if they directly follow those of its writer in the offset.

        :param upcoming: returns its entry and the following ones, which are opened unless the frame is open
        :param join: add the adjacent frames of that writer
        """
        writer = self._frames and self._frames.seek(entry, start)
        if writer is None and self._writers:
            self._open(upcoming(), start)
            writer = self._frames and self._frames.seek(entry, start)
        if writer is None or self._frames is None:
            return None
        last = writer.last
        if (seen := self._offset.sources.get(last.source)) is None:
            return None
        run = self._frames.run(last, seen.last + 1, last.ids if join and not self._offset.evicted else None)
        return run and tuple.__new__(NextEvents, (writer, *run))
