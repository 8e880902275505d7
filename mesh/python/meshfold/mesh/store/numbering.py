"""`Numbering`: turns opened frames into batches, each once, and moves a position behind them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from meshfold.core import Route
from meshfold.core.errors import FrameRejected
from meshfold.core.model.registry import FrameKind
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.store.entry import SNAPSHOT_SCHEMA, EntryHeader
from meshfold.mesh.store.entry_reader import StreamMessage
from meshfold.mesh.store.position import TIMES, Position
from meshfold.security import Header, Opened
from meshfold.security.chunks import Chunk, Reassembly
from meshfold.security.frame import Flags

__all__ = ("Numbering",)

#: Entries for which the position stays before a batch whose chunks are incomplete.
CHUNK_ENTRIES_MAX: Final = 65_536


class Numbering:
    """What one reader has had of the stream.

    :param reject: counts a refusal, by its reason and its route
    """

    def __init__(self, position: Position, reject: Callable[[str, str], object]) -> None:
        #: after the last batch that was returned
        self.position = position
        self._reject = reject
        #: the number of the last entry that was read
        self.entry_seq = 0
        self._chunks = Reassembly()
        self._entries_since_chunk = 0
        #: events that were skipped because the reader had them, and because their keys do not exist
        self.duplicates = 0
        self.unreadable = 0

    def finish(self, entry: StreamMessage) -> None:
        """Move the position behind an entry, unless a reader that resumes there would miss chunks."""
        self.entry_seq = entry.seq
        self._entries_since_chunk += 1
        if self._entries_since_chunk == CHUNK_ENTRIES_MAX:
            self._chunks = Reassembly()
        if not len(self._chunks):
            self.position.anchor = entry.anchor

    def has(self, route: Route[Any], header: Header) -> bool:
        """Return whether the reader has the events of a frame, as far as its header tells."""
        source = route.addr.tag + header.sender_tag + header.incarnation
        last = header.first_seq + header.n_events - 1
        if header.schema_id != SNAPSHOT_SCHEMA and self.position.has(source, header.first_seq, last):
            return True
        # An output of work that was stored again. Its origin is sealed, so its time has to tell.
        return self.position.has(route.addr.tag + TIMES + header.sender_tag, header.hlc, header.hlc)

    def add_unreadable(self, route: Route[Any], header: Header) -> None:
        """Pass the events of a frame whose key does not exist."""
        if header.schema_id != SNAPSHOT_SCHEMA:
            source = route.addr.tag + header.sender_tag + header.incarnation
            self.position.touch(source).add(header.first_seq, header.first_seq + header.n_events - 1)
            self.unreadable += header.n_events

    def whole(self, route: Route[Any], opened: Opened) -> Opened | None:
        """Return a frame that has a whole batch. For a chunk, return its batch if that is complete now."""
        header = opened.header
        if header.kind is not FrameKind.CHUNK:
            return opened
        self._entries_since_chunk = 0
        # The metadata of a chunk ends with the hash of its batch.
        key = route.addr.digest, opened.sender.tag, opened.meta[-32:], header.first_seq
        try:
            whole = self._chunks.add(
                key, Chunk(opened.meta, opened.payload or b"", bool(header.flags & Flags.LAST))
            )
        except FrameRejected as error:
            # Usually it was stored twice. The other frames of its entry may still be new.
            self._reject(error.reason, route.text)
            return None
        return None if whole is None else Opened(header, opened.sender, *whole)

    def add(self, entry: StreamMessage, route: Route[Any], opened: Opened) -> Batch | None:
        """Add a batch to the position, and return it unless it was there."""
        header = opened.header
        sender = opened.header.sender_tag
        (token, origin), meta = EntryHeader.unwrap(opened.meta)
        ids = (sender, header.incarnation) if origin is None else (origin.producer, origin.incarnation)
        first = header.first_seq
        last = header.first_seq + header.n_events - 1
        make_batch = partial(
            Batch,
            seq=entry.seq,
            route=route,
            sender=sender,
            producer=ids[0],
            incarnation=ids[1],
            first_seq=first,
            count=header.n_events,
            schema_id=header.schema_id,
            meta=meta,
            payload=opened.payload,
            token=token,
        )
        if header.schema_id == SNAPSHOT_SCHEMA:
            return make_batch()
        if origin is not None:
            times = self.position.touch(route.addr.tag + TIMES + sender)
            times.add(min(times.last or header.hlc, header.hlc), header.hlc)
        seen = self.position.touch(route.addr.tag + b"".join(ids))
        known = seen.leading(first, last)
        highest = seen.last
        previous_seq = seen.entry_seq
        self.duplicates += known
        if known == header.n_events:
            return None
        # A reader that began in the middle does not want the earlier events, even if they are stored again.
        seen.add(1 if self.position.since_ns and not highest else first, last)
        seen.entry_seq = entry.seq
        missed = max(0, first - highest - 1) if highest else 0
        return make_batch(
            seen=known, missed=missed, previous_seq=previous_seq, late=last < highest, hlc=header.hlc
        )
