"""Keeps the `StreamPosition` that the leading voter announces, and with it the invariant of that record.

A broker can acknowledge an entry and lose it before the ledger has counted it. The ledger cannot know which
entry that was, but it sees when it is possible: a number is missing, its consumer ends, or the stream gets
another leader. A new epoch then makes all writers check their unconfirmed rows.
"""

import os

from msgspec import structs

from meshfold_mesh.protocol.stream_position import REJECTED_MAX, StreamPosition

__all__ = ("PositionTracker",)


class PositionTracker:
    """The position for one ledger. It begins with a new epoch, because it does not know what came before."""

    def __init__(self, generation: str, saved_seq: int) -> None:
        self.position = StreamPosition(generation, saved_seq)
        self._stream_leader: object = None
        self.begin_epoch()

    def begin_epoch(self) -> None:
        """Record that the ledger may have missed an entry of any writer."""
        self.position = structs.replace(self.position, epoch=1 + int.from_bytes(os.urandom(6)), rejected=())

    def record_rejection(self, writer: bytes, seq: int) -> None:
        """Record that an entry is not counted."""
        rejected = dict(self.position.rejected)
        rejected[writer] = max(seq, rejected.get(writer, 0))
        if len(rejected) > REJECTED_MAX:
            self.begin_epoch()
        else:
            self.position = structs.replace(self.position, rejected=tuple(rejected.items()))

    def record_stream_leader(self, leader: object) -> None:
        """Record which server of a cluster leads the stream, and since when."""
        if self._stream_leader not in (None, leader):
            self.begin_epoch()
        self._stream_leader = leader

    def advance(self, saved_seq: int) -> None:
        """Record that the control log has counted the messages up to a number."""
        self.position = structs.replace(self.position, saved_seq=saved_seq)
