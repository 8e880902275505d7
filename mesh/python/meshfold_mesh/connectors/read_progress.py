"""`ReadProgress`: decides when a source has read all that there is.

A source with the attribute `holds_readings` says so itself. Another one is behind while it returns full
batches, or readings from before its connection, without a pause.
"""

from collections.abc import Callable
from typing import Final

from meshfold_core.model.clocks import SystemClock
from meshfold_core.ports.connectors import Source
from meshfold_mesh.connectors.options import PROMPT_LINGER_S
from meshfold_mesh.durable.writing.progress_reporter import ABSENT_S

__all__ = ("BACKLOG_READINGS", "ReadProgress")

#: A read that returns this many readings indicates a backlog, unless they have accumulated for long.
BACKLOG_READINGS: Final = 500
#: A read that waits for this many seconds shows that a backlog has ended.
PAUSE_S: Final = 3.0
#: So do this many seconds of small reads.
STEADY_S: Final = 30.0


class ReadProgress:
    """The progress of one source. Times in seconds are those of `now`."""

    def __init__(self, source: Source, now: Callable[[], float]) -> None:
        self._source = source
        self._now = now
        self._disconnected_s: float | None = now()
        self._connected_ns = 0
        #: when the pending read began
        self._reading_s: float | None = None
        #: when the last read returned, and what the source then said about further readings
        self._returned_s = 0.0
        self._held: bool | None = None
        #: when the last read returned that was saved and has left nothing behind
        self._drained_s: float | None = None
        #: when it has connected, or was last behind
        self._behind_s = 0.0
        self._backlog_readings: float = BACKLOG_READINGS
        self.is_behind = True

    def connected(self) -> None:
        """Record that the source is open."""
        self._disconnected_s = None
        self._connected_ns = SystemClock.wall_ns()
        self._behind_s = self._now()
        self.record_collection(0.0)
        self.is_behind = True

    def disconnected(self) -> None:
        """Record that it is not open any more."""
        self._disconnected_s = self._now()
        self._reading_s = self._drained_s = None

    def begin_read(self) -> None:
        """Record that the node waits for readings."""
        self._reading_s = self._now()

    def end_read(self) -> None:
        """Record that the source has returned some."""
        self._reading_s = None
        self._returned_s = self._now()
        self._held = getattr(self._source, "holds_readings", None)

    def record_collection(self, seconds: float) -> None:
        """Record how long the readings of the next read have accumulated."""
        self._backlog_readings = BACKLOG_READINGS * max(1.0, seconds / PROMPT_LINGER_S)

    def record_readings(self, count: int, newest_ns: int | None) -> None:
        """Record that they are published, with the latest of their own times."""
        if self._held is not None:
            self.is_behind = self._held
        elif count:
            is_old = self._source.replays and newest_ns is not None and newest_ns < self._connected_ns
            is_full = count >= self._backlog_readings or getattr(self._source, "has_backlog", False)
            self.is_behind = is_old or (self._source.replays and is_full)
        if self.is_behind:
            self._behind_s = self._returned_s
        else:
            self._drained_s = self._returned_s

    def lag_s(self) -> float | None:
        """See `Lag`."""
        now_s = self._now()
        if self._disconnected_s is not None:
            # Nothing is measured meanwhile, so readers must not give up on it.
            return 0.0 if not self._source.replays and now_s >= self._disconnected_s + ABSENT_S else None
        if self.is_idle:
            return 0.0
        return None if self._drained_s is None else now_s - self._drained_s

    @property
    def has_ended_replay(self) -> bool:
        """Whether no backlog can be left, even one of readings that have no time to show their age."""
        now_s = self._now()
        if self._reading_s is not None:
            return self.is_idle and now_s >= self._reading_s + PAUSE_S
        return self._drained_s == self._returned_s and (
            self._held is False or now_s >= self._behind_s + STEADY_S
        )

    @property
    def is_idle(self) -> bool:
        """Whether the source is connected, and waits for new readings."""
        if self._reading_s is None or getattr(self._source, "holds_readings", False):
            return False
        return not self.is_behind or self._now() >= self._reading_s + PAUSE_S
