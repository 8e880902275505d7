"""`DeclaredWriters`: the writers of one outbox that have declared its route, and have had no event yet.

`core/src/operator/watermark/declared.rs` has the meaning of their reports for readers. Each report says for
how long it applies, so results do not depend on a last one from a node that has crashed.

Invariant: the end of the first minute is saved with the first report, so no later run begins it again.
"""

from collections.abc import Callable, Iterable
from typing import Final, Literal

import msgspec

from meshfold_core.model.clocks import SystemClock
from meshfold_core.record_codec import NEWEST_LEVEL, VersionedCodec
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.writing.report_schedule import INTERVAL_S_MAX, QUIET_S, ReportSchedule
from meshfold_mesh.member.this_node import ThisNode
from meshfold_native import Report

__all__ = ("HOLD_S", "DeclaredWriters")

#: Seconds for which results wait for the first event of a writer that is online.
HOLD_S: Final = 60
#: Beyond so many writers, the oldest is forgotten. A node has fewer at a time.
WRITERS_MAX: Final = 2048


class _Declaration(msgspec.Struct, array_like=True):
    #: until this time of the node's clock, results wait for it even if it is online
    until_ns: int
    #: `ending` until a report is stored that says that results need not wait any more
    state: Literal["counting", "ending", "ended"] = "counting"


_DECLARATIONS: Final = VersionedCodec("outbox.declarations", dict[int, _Declaration], since=4)


class DeclaredWriters:
    """Writers are named by their sources. Call `load` and `resume` first."""

    def __init__(self, me: ThisNode, committer: Committer, outbox: str, now: Callable[[], float]) -> None:
        self._me = me
        self._committer = committer
        self._key = f"declarations/{outbox}"
        self._now = now
        self._saved: dict[int, _Declaration] = {}
        #: of those that have not ended
        self.schedules: dict[int, ReportSchedule] = {}

    async def load(self) -> None:
        """Load the state of the last run. It raises the errors of `LocalStore`."""
        value = await self._committer.store.get(self._key)
        self._saved = _DECLARATIONS.decode(value) if value else {}
        for source, declaration in self._saved.items():
            if declaration.state != "ended":
                self._schedule(source)

    def resume(self) -> None:
        """Give the writers of a node that was down a few seconds to publish what they have recorded."""
        now_ns = SystemClock.wall_ns()
        for source in self.schedules:
            # A node that restarts faster than that must still get to report.
            if self._saved[source].until_ns < now_ns - HOLD_S * 10**9:
                self._saved[source].until_ns = now_ns + round(QUIET_S * 1e9)
                self._schedule(source)
                self._save()

    def _schedule(self, source: int) -> None:
        left_s = (self._saved[source].until_ns - SystemClock.wall_ns()) / 1e9
        self.schedules[source] = ReportSchedule(self._now() + min(max(0, left_s), HOLD_S) - QUIET_S)

    def _save(self) -> None:
        self._committer.write((), {self._key: _DECLARATIONS.encode(self._saved, NEWEST_LEVEL)})

    @property
    def _offline_ns(self) -> int:
        """For how long after a report the node may be offline."""
        offline_max_ms = self._me.reporting.offline_max_ms
        return offline_max_ms and offline_max_ms * 10**6 + round(INTERVAL_S_MAX * 1e9)

    def declare(self, source: int) -> Report | None:
        """Record a writer. If it is new, return the report that the caller must add to the outbox."""
        if (known := self._saved.get(source)) is not None:
            if known.state != "counting" and self._offline_ns:
                known.state = "counting"
                self.schedules[source] = ReportSchedule(self._now())
                self._save()
            return None
        if len(self._saved) >= WRITERS_MAX:
            self.forget([next(iter(self._saved))])
        self._saved[source] = _Declaration(SystemClock.wall_ns() + HOLD_S * 10**9)
        self._schedule(source)
        self._save()
        return Report().declared(None, max(HOLD_S * 10**9, self._offline_ns), source)

    def withdraw(self, source: int) -> None:
        """End the wait for a writer, after a few seconds in which another one can begin."""
        if source in self.schedules and self._saved[source].state == "counting":
            self._saved[source].state = "ending"
            self.schedules[source] = ReportSchedule(self._now())
            self._save()

    def record_first_event(self, source: int) -> None:
        """Record that a writer has begun. The source 0 stands for whichever is first."""
        for own in {0, source} & self._saved.keys():
            if self._offline_ns and own in self.schedules:
                # Its events do not tell that to a stage behind an actor, which would wait for very long.
                self.withdraw(own)
            else:
                self.forget([own])

    def forget(self, sources: Iterable[int] | None = None) -> None:
        """Remove some writers, or all."""
        for source in list(self._saved if sources is None else sources):
            del self._saved[source]
            self.schedules.pop(source, None)
            self._save()

    def reporting(self, within_s: float) -> list[int]:
        """Return the writers that may report, now or within so many seconds."""
        until_s = self._now() + within_s
        return [source for source, own in self.schedules.items() if own.quiet_since_s + QUIET_S <= until_s]

    def add_to(self, report: Report, sources: Iterable[int], time_ns: int) -> None:
        """State that some writers have had no event up to a time."""
        for source in sources:
            report.declared(time_ns, self._wait_ns(source), source)

    def _wait_ns(self, source: int) -> int:
        return self._offline_ns if self._saved[source].state == "counting" else 0

    def record_stored(self, sources: Iterable[int]) -> None:
        """Record that the report of `add_to` is in the outbox."""
        for source in sources:
            if not self._wait_ns(source):
                self._saved[source].state = "ended"
                del self.schedules[source]
                self._save()
