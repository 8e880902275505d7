"""Determines when a message was stored, on the voters' clocks.

The broker timestamps each message, but its clock may be wrong, and it is not trusted. The leader therefore
records the end of the stream from time to time. A message after that position was stored later, regardless of
its timestamp.
"""

from typing import NamedTuple

from meshfold_mesh.voter.store.jetstream.stream import StreamInfo

__all__ = ("StoreTimes",)


class _End(NamedTuple):
    seq: int
    at_ms: int


class StoreTimes:
    """Dates the messages of the stream while they are counted. Times are Unix times in milliseconds."""

    def __init__(self, after_ms: int) -> None:
        #: all messages that are not counted yet were stored after this time
        self.after_ms = after_ms
        #: The oldest and the newest end of the stream that counting has not reached. The oldest is kept, so
        #: that a voter that is behind reaches one at all
        self._ends: list[_End] = []
        self._broker_ahead_ms = 0

    def observe(self, info: StreamInfo, asked_ms: int, answered_ms: int) -> None:
        """Record the stream's state, which the broker reported between two times."""
        self._broker_ahead_ms = max(0, info.now_ns // 10**6 - answered_ms)
        self._ends[1:] = [_End(info.state.last_seq, asked_ms)]

    def reach(self, seq: int) -> None:
        """Record that no message up to this number is left to count."""
        while self._ends and seq >= self._ends[0].seq:
            self.after_ms = self._ends.pop(0).at_ms

    def stored_ms(self, broker_ns: int) -> int:
        """Return the earliest possible storage time of the next message, given its broker time."""
        return max(self.after_ms, broker_ns // 10**6 - self._broker_ahead_ms)
