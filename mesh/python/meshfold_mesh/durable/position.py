"""`ProducerPosition`: what a stored frame says about the earlier events of its producer on the route."""

from typing import Final, NamedTuple

__all__ = ("CLOCK_SKEW_NS", "EVENTS_MAX", "NO_INCARNATION", "ProducerPosition")

#: How far a producer's times may be ahead when they bound a gap. Without a limit, one device could taint all
#: future results of its fleet.
CLOCK_SKEW_NS: Final = 60 * 10**9
NO_INCARNATION: Final = bytes(8)
#: A producer chooses its numbers, and their sum must fit into a checkpoint.
EVENTS_MAX: Final = 2**62


class ProducerPosition(NamedTuple):
    """The last event of a producer, of whichever run. The defaults say that there is none.

    A reader that lacks this event has a gap, which ends at `time_ns`.
    """

    #: the highest event time so far. Without an event, a frame states when its run began, or 0
    time_ns: int = 0
    #: empty if the event is the one before the frame's first, in the same run
    incarnation: bytes = NO_INCARNATION
    seq: int = 0
    #: the events of the runs before that of this event
    earlier_events: int = 0
    #: Whether the node has not yet checked for a restore. Only stated by those whose frames are on disk
    #: before they are sent, so that a crash cannot make them continue from an earlier position.
    is_unchecked: bool = False

    def before(self, incarnation: bytes, first_seq: int) -> ProducerPosition:
        """Return the position as a batch with this first event states it."""
        is_implied = self.seq + 1 == first_seq and self.incarnation == incarnation
        return ProducerPosition(self.time_ns, b"", 0, self.earlier_events) if is_implied else self

    def after(self, incarnation: bytes, last_seq: int, time_ns: int, now_ns: int) -> ProducerPosition:
        """Return the position after further events, whose highest time is `time_ns`."""
        earlier_events = self.earlier_events + (0 if incarnation == self.incarnation else self.seq)
        return ProducerPosition(
            min(max(self.time_ns, time_ns), now_ns + CLOCK_SKEW_NS), incarnation, last_seq, earlier_events
        )
