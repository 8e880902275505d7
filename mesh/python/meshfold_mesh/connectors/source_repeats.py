"""`SourceRepeats`: omits the readings of a replaying source that `EarlierRuns` have stored.

Each event is stored with a digest of its offset and its time, and only an equal digest drops a reading. One
that may be a repeat, and cannot be identified, is published with a gap. Omitting by event time, or up to the
highest offset, would let one false event of a stolen node suppress readings that were never stored.
"""

from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.ports.connectors import Reading, Readings
from meshfold_mesh.connectors.source_gaps import SourceGaps
from meshfold_mesh.connectors.source_ids import SourceIds
from meshfold_mesh.connectors.source_origins import own_time_ns
from meshfold_mesh.durable.earlier_runs import EarlierRuns
from meshfold_mesh.durable.history.stored_events import digest_of
from meshfold_mesh.durable.reading_table import version_digest
from meshfold_mesh.protocol.supersessions import ALL_TIMES

__all__ = ("SourceRepeats",)

#: A reading without a time is stamped within this many ns.
STAMP_NS: Final = 10**9


class SourceRepeats:
    """The repeats of one source."""

    def __init__(self, name: str, earlier: EarlierRuns, gaps: SourceGaps) -> None:
        self._name = name
        self._earlier = earlier
        self._gaps = gaps
        #: When the source had last read all that there was. It is saved with its offset
        self.caught_up_ns = 0
        #: With failover: when this node has won the election. Another one may have read anything before that
        self.elected_ns = 0
        self._until_ns = 0
        #: the last message, and how many of its readings have preceded the last one
        self._position: tuple[str, int] | None = None
        self._index = 0
        #: how many readings were stored, and their files or partitions. The stored events bound both
        self._repeats = 0
        self._recognized: set[str] = set()
        #: that of the last reading, or nothing
        self.digest = b""

    async def prepare(self, readings: Readings, scope: Scope) -> None:
        """Wait until it knows which of the readings are stored."""
        await self._earlier.update()
        self._until_ns = self._earlier.until_ns
        self._position = None
        earlier = self._earlier
        if not self._until_ns or earlier.stored is not None or not readings.items:
            return
        times = map(own_time_ns, readings.items)
        is_old = any(
            self._is_replaying if time_ns is None else time_ns <= self._until_ns for time_ns in times
        )
        if is_old or earlier.is_recent:
            await earlier.fetch(scope, waits_offline=is_old)

    @property
    def _is_replaying(self) -> bool:
        return self.caught_up_ns < self._until_ns

    def record_caught_up(self, now_ns: int) -> None:
        """Record that the source has read all that there is."""
        self.caught_up_ns = now_ns

    def replay_start(self, readings: Readings) -> int | None:
        """Given its first readings, return from when it has all that a predecessor had not stored.

        The time without a node before that becomes a gap.
        """
        if not self._earlier.replaced_ns:
            return None
        stored = self._earlier.stored
        firsts = {reading.partition or str(reading.key): reading for reading in reversed(readings.items)}
        starts = [
            ALL_TIMES if stored is not None and stored.has_time(reading.key, time_ns) else time_ns
            for reading in firsts.values()
            if (time_ns := own_time_ns(reading)) is not None
        ]
        if starts and (times_ns := self._earlier.gap_before(min(starts))):
            self._gaps.add("retired", *times_ns)
        return max(starts, default=None)

    def _has_id_alone(self, reading: Reading, ids: SourceIds) -> bool:
        """Return whether an event from below the format level of corrections seems to be this reading."""
        stored = self._earlier.stored
        if stored is None or not stored.has_offset(digest_of(self._name, reading.key, reading.id)):
            return False
        own = ids.of(reading)
        return own is None or own.scope != "time" or stored.has_time(reading.key, own.time_ns or 0)

    def is_repeat(self, reading: Reading, time_ns: int | None, now_ns: int, ids: SourceIds) -> bool:
        """Set `digest`, and return whether the next reading is stored."""
        self.digest = b""
        if reading.id is not None:
            encoded = b"" if self._has_id_alone(reading, ids) else ids.encoded(reading)
            self.digest = (
                version_digest(encoded) if encoded else digest_of(self._name, reading.key, reading.id)
            )
        elif reading.position is not None:
            self._index = self._index + 1 if reading.position == self._position else 0
            self._position = reading.position
            self.digest = digest_of(self._name, reading.position, self._index, time_ns)
        if not (self._until_ns or self.elected_ns):
            return False
        if ids.is_known(reading):
            # The values of its stored versions may be unknown.
            return self._earlier.stored is not None and self._earlier.stored.has_offset(self.digest)
        return self._is_stored(reading, time_ns, now_ns)

    def _is_stored(self, reading: Reading, time_ns: int | None, now_ns: int) -> bool:
        stored = self._earlier.stored
        if stored is None:
            is_doubtful = self._is_replaying if time_ns is None else time_ns <= self._until_ns
        elif self.digest and stored.has_offset(self.digest):
            self._repeats += 1
            if reading.position is not None:
                self._recognized.add(reading.position[0])
            # Without times, a later file can look like an earlier one.
            if time_ns is not None or reading.id is not None or self._is_replaying:
                return True
            is_doubtful = True
        elif time_ns is None:
            # The stored events that were not read again may be from this file, under another name.
            is_identified = reading.id is not None or (
                reading.position is not None
                and (reading.position[0] in self._recognized or self._repeats >= stored.count)
            )
            is_doubtful = (
                self._is_replaying and (stored.unknown_until_ns if is_identified else stored.newest_ns) >= 0
            )
        else:
            is_doubtful = (
                stored.may_have(reading.key, time_ns) if self.digest else time_ns <= stored.newest_ns
            )
        if is_doubtful or (self.caught_up_ns if time_ns is None else time_ns) < self.elected_ns:
            at_ns = now_ns + STAMP_NS if time_ns is None else time_ns
            self._gaps.add("repeat", now_ns if time_ns is None else time_ns, at_ns, reading.key)
        return False
