"""`ProducerState`: how far a reader has followed one producer of a durable route."""

from typing import Final

import msgspec

from meshfold_mesh.base.producer_keys import MemberKey
from meshfold_security.stamps import NO_STAMP, Stamp

__all__ = ("NO_MEMBER", "UNREAD", "ProducerState", "UnfilledGap")

NO_MEMBER: Final = MemberKey(b"")


class UnfilledGap(msgspec.Struct, array_like=True, frozen=True):
    """A gap whose events may still arrive.

    Results wait for it while it has `awaited_until_ns`, and it can be filled while it has `ends`. A gap that
    was filled during the wait stays without `ends` until the producer's next frame ends the wait.
    """

    #: the timestamp of the frame that has revealed it
    hlc: Stamp
    cause: str
    until_ns: int
    #: the incarnation and the last number of each range of missing events
    ends: tuple[tuple[bytes, int], ...]
    #: the time of storage until which results wait for them; 0 if they do not
    awaited_until_ns: int = 0
    #: a timestamp of the last run that the reader had before it; 0 if there is none
    since_hlc: Stamp = NO_STAMP


class ProducerState(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The state after a frame. The defaults describe a producer of which no frame was read."""

    #: the tag of the node with whose retirement it ends; empty for a producer group
    writer: bytes = b""
    #: its last event that was read, or found missing
    incarnation: bytes = b""
    seq: int = 0
    #: the timestamp of that frame, and when it was stored
    hlc: Stamp = NO_STAMP
    stored_ns: int = 0
    gaps: tuple[UnfilledGap, ...] = ()
    #: the cause of a gap before its next frame, if the reader has passed events without returning them
    skipped: str = ""
    #: the name of `writer`, and from which event time a successor with that name replays its events. That is
    #: `NEVER` if its silence is never a gap, as with a caller of `append`
    name: str = ""
    replayed_ns: int | None = None
    #: when it was retired. It is 0 again once the node of the reader has continued it
    retired_ns: int = 0
    #: the events of all its runs, according to its position
    events: int = 0
    #: whether it has continued from an earlier position, and has not yet checked for a restore
    may_repeat: bool = False
    #: Whether the reader counts the events that are missing after `seq`. It does not count those that it
    #: has skipped, or that precede its start.
    is_counted: bool = False
    #: the events that were counted as missed, and have not arrived since
    missing: int = 0
    #: for a route of another site: `Batch.home_ns` of the frame that `stored_ns` is about
    home_ns: int = 0
    #: For route statements: the times of the last one's writers, which the reader has compared with its
    #: frames. For a producer: the time with which its retirement is compared, which is
    #: `complete_until_ns`
    compared_ns: tuple[int, ...] = ()
    #: for a producer group: its id, and the node that has signed the last frame
    member: MemberKey = NO_MEMBER

    @property
    def complete_until_ns(self) -> int:
        """Up to when a retirement leaves no gap. It is 0 unless the producer has nothing left to send."""
        return self.compared_ns[0] if self.compared_ns else 0

    def complete_until(self, time_ns: int) -> ProducerState:
        """Return it with another `complete_until_ns`."""
        return msgspec.structs.replace(self, compared_ns=(time_ns,) if time_ns else ())


#: The state of a producer that an offset does not have.
UNREAD: Final = ProducerState()
