"""`SourceOrigins`: states the origins, the backlog and the gaps of a source with its readings.

Invariant: a gap or a backlog is stated before the readings that could make a result final without it.
"""

import contextlib
from collections.abc import Callable
from functools import lru_cache
from typing import Final

from meshfold_core.durations import instant_ns
from meshfold_core.errors import MeshfoldError
from meshfold_core.ports.connectors import Reading, Readings
from meshfold_mesh.connectors.history_wait import HOLDING_LEVEL, HistoryWait, origin_of
from meshfold_mesh.connectors.options import SourceOptions
from meshfold_mesh.connectors.read_progress import ReadProgress
from meshfold_mesh.connectors.reading_run import ReadingRun
from meshfold_mesh.connectors.source_gaps import SourceGaps
from meshfold_mesh.durable.writing.outgoing import DurablePublisher
from meshfold_mesh.durable.writing.writer_clock import BatchWriter, is_bounded, origin_number
from meshfold_native import Report

__all__ = ("KEY_BYTES_MAX", "SourceOrigins", "is_valid_key", "own_time_ns")

KEY_BYTES_MAX: Final = 255
#: The origins that are remembered, in order to recognize new ones.
ORIGINS_MAX: Final = 65_536

_partition_number = lru_cache(4096)(origin_number)


def is_valid_key(key: object) -> bool:
    """Return whether an event can have this key."""
    return key is None or (isinstance(key, str) and key.isprintable() and len(key.encode()) <= KEY_BYTES_MAX)


def own_time_ns(reading: Reading) -> int | None:
    """Return the time of a reading, unless it has none that an event could have."""
    with contextlib.suppress(MeshfoldError, ValueError, TypeError, OverflowError):
        if reading.time is not None and 0 <= (time_ns := instant_ns(reading.time, "time")) < 2**63:
            return time_ns
    return None


class SourceOrigins:
    """Use it while the publisher is `holding`. The readings of one read are between `begin` and `end`."""

    def __init__(
        self,
        options: SourceOptions,
        share: DurablePublisher,
        progress: ReadProgress,
        now: Callable[[], float],
    ) -> None:
        self._options = options
        self._share = share
        self._progress = progress
        self._catching_up = share.reporter.catching_up
        self.writer = BatchWriter(origin_number(options.name), options.max_age_ns)
        self.gaps = SourceGaps()
        self.history = HistoryWait(now, self.gaps)
        self._has_history = "history" in options.kinds
        self._level = 0
        #: whether the times of the readings are from this node's clock
        self.is_stamping = False
        self._known: set[str | None] = set()
        #: whether the present readings begin an origin with a time that others among them have passed
        self._has_late_origin = False
        self._count = 0
        self._now_ns = 0
        #: the latest own time of a reading in the present read, and in the earlier ones
        self._newest_ns = self._earlier_ns = -1
        #: the file or partition of the last reading with its time, and whether rejected ones have followed it
        self._last: tuple[str, int] | None = None
        self._has_rejected = False
        self._replayed_ns: int | None = None

    @property
    def latest_ns(self) -> int:
        """The latest time that a device has given a reading in this run, or -1."""
        return max(self._earlier_ns, self._newest_ns)

    def begin(self, readings: Readings, now_ns: int, level: int) -> None:
        """Begin with the readings of one read, at the format level of the mesh."""
        self._level = level
        self._count = len(readings.items)
        self._now_ns = now_ns
        self._earlier_ns = self.latest_ns
        self._newest_ns = -1
        if self.writer.is_stamped and not self.is_stamping:
            self.writer.is_stamped = all(reading.time is None for reading in readings.items)
        self.writer.has_positions |= any(reading.position for reading in readings.items[:1])
        for reading in readings.items if self._has_history else ():
            if reading.kind != "change" and is_valid_key(reading.key):
                self.history.expect(reading)
        if readings.missing:
            self.gaps.add("source", None, now_ns)

    def record_replay(self, since_ns: int | None) -> None:
        """Record from which time the source reads again what a retired node with its name had read."""
        if self.writer.has_positions and self._share.reporter.is_only_writer(self.writer.source):
            self._replayed_ns = since_ns

    def record(self, run: ReadingRun, first_seq: int) -> None:
        """Record that readings have become the events from a number on."""
        if any(run.offsets):
            self.writer.offsets.update({seq: own for seq, own in enumerate(run.offsets, first_seq) if own})
        if not self.writer.is_stamped:
            for seq, (reading, time_ns) in enumerate(zip(run.readings, run.times, strict=True), first_seq):
                self._record_origin(reading, seq, time_ns)

    def _record_origin(self, reading: Reading, seq: int, time_ns: int | None) -> None:
        time_ns = self._now_ns if time_ns is None else time_ns
        origin = reading.key
        if self._has_history:
            self._record_wait(reading, seq, time_ns)
        if reading.partition is not None or self._has_history:
            origin = origin_of(reading)
            self.writer.partitions[seq] = _partition_number(origin)
        if origin not in self._known:
            if len(self._known) >= ORIGINS_MAX:
                self._known.clear()
            self._known.add(origin)
            self._has_late_origin |= time_ns < self._newest_ns
        self._newest_ns = max(self._newest_ns, time_ns)
        place = None if reading.position is None else (reading.position[0], time_ns)
        if self._has_rejected:
            self._end_rejected(place)
        self._last = place

    def _record_wait(self, reading: Reading, seq: int, time_ns: int) -> None:
        age_ns = self.writer.max_age_ns
        if age_ns is not None and is_bounded(age_ns):
            # Only the reports of the clock advance the watermark.
            if reading.kind == "history" and time_ns < self._now_ns - age_ns:
                self.gaps.add("source", time_ns, time_ns, reading.key)
        elif self.history.record(reading, time_ns, can_hold=self._level >= HOLDING_LEVEL):
            self.writer.held.add(seq)

    def record_not_good(self, reading: Reading) -> None:
        """Record a reading without a value."""
        if reading.follows_loss:
            self.gaps.add("source", None, self._now_ns, reading.key)

    def record_rejected(self, reading: Reading) -> None:
        """Record that a reading does not become an event."""
        # A message that could not be decoded has only the default key.
        has_key = reading.quality != "refused" or self._options.is_table
        key = reading.key if has_key and is_valid_key(reading.key) else None
        if key is None and self._options.is_table:
            # No lookup could have found it.
            return
        if (time_ns := own_time_ns(reading)) is not None:
            self.gaps.add("source", time_ns, time_ns, key)
            with contextlib.suppress(MeshfoldError):
                self._options.checked_time(time_ns, self._now_ns)
                return
        if self.writer.is_stamped and self._share.reporter.is_stamping(self.writer.source):
            self.gaps.add("source", self._now_ns, self._now_ns, key)
        elif self._last is not None and reading.position is not None and reading.position[0] == self._last[0]:
            self._has_rejected = True
        else:
            self.gaps.add("source", None, self._now_ns, key)

    def _end_rejected(self, following: tuple[str, int] | None) -> None:
        """Add the gap of rejected readings, which lies between their neighbours in a file or partition."""
        assert self._last is not None
        name, since_ns = self._last
        until_ns = following[1] if following is not None and following[0] == name else self._now_ns
        self.gaps.add("source", min(since_ns, until_ns), max(since_ns, until_ns))
        self._has_rejected = False

    def end(self) -> None:
        """Record that all readings are published or rejected."""
        self._progress.record_readings(self._count, None if self._newest_ns < 0 else self._newest_ns)

    def report_before(self) -> None:
        """State what readers must know before the events that wait to be encrypted."""
        writer = self.writer
        if self._has_rejected:
            self._end_rejected(None)
        is_behind = self._share.pending and (self._has_late_origin or self._progress.is_behind)
        begins_backlog = is_behind and not writer.is_stamped and writer.source not in self._catching_up
        self._has_late_origin = False
        if begins_backlog or self.gaps or self._replayed_ns is not None:
            report = Report()
            if begins_backlog:
                self._catching_up.add(writer.source)
                report.backlog(self._now_ns, writer.source)
            if self._replayed_ns is not None:
                report.replayed(self._replayed_ns)
                self._replayed_ns = None
            self.gaps.move_to(report, writer.source)
            self._share.add_held_report(writer, report.encode())

    @property
    def has_caught_up(self) -> bool:
        """Whether it has announced a backlog, and has read all of it."""
        progress = self._progress
        return self.writer.source in self._catching_up and (not progress.is_behind or progress.is_idle)

    def report_after(self) -> None:
        """End a transaction whose events are encrypted."""
        writer = self.writer
        writer.partitions.clear()
        writer.offsets.clear()
        writer.held.clear()
        if (report := self.history.end(writer.source)) is not None:
            self._share.add_held_report(writer, report.encode())
        if self.has_caught_up:
            self._catching_up.discard(writer.source)
            self._share.add_held_report(writer, Report().caught_up(2**63 - 1, writer.source).encode())
