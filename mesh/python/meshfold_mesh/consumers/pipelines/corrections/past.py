"""`Past`: which of a task's earlier results a repair may change. This module uses no network and no clock."""

import math
from typing import Final

import msgspec

from meshfold_mesh.consumers.ranges import ALL_KEYS, FIRST_NS, LAST_NS, Range

__all__ = ("Past",)

#: The most steps of `Past.oldest`.
STEPS_MAX: Final = 8
#: The most ranges per output in `Past.doubted`. Further ones are merged into the last.
DOUBTS_MAX: Final = 64
#: The most windows of one key between two times of `Past.grids_ns`.
GRID_WINDOWS_MAX: Final = 2048


class Past(msgspec.Struct, omit_defaults=True):
    """Times of results, in ns. Each is the first to which its rule does not apply."""

    #: the program and the producer that the task had at its last checkpoint
    version: bytes
    producer: bytes
    #: Earlier results are not the task's to publish, because they precede its `since`.
    start_ns: int = FIRST_NS
    #: Earlier results never change. Their differences are only reported.
    closed_ns: int = FIRST_NS
    #: Earlier results are of another version of the program, or of input that a seek has skipped. They are
    #: only tainted.
    kept_ns: int = FIRST_NS
    #: Pairs of a time of storage, and the earliest event time among the input that it has read from then on.
    oldest: list[tuple[int, int]] = []
    #: Running state that has begun with input stored up to this time cannot be recomputed, because a function
    #: has been edited since, the task has had another producer, or it could not correct its results yet.
    state_ns: int = FIRST_NS
    #: Earlier results may be of other producers or partitions, so readers may have had a first version.
    foreign_ns: int = FIRST_NS
    #: The input that was stored up to this time had expired at the last rewind, or 0.
    expired_ns: int = 0
    #: A rewind has replayed what a seek had skipped of the input that was stored up to this time.
    unskipped_ns: int = 0
    #: The keys and the end of the last rewind, if it does not have all results from a time on.
    rewind_limits: Range | None = None
    #: by the address of an output: the times of the first and the last result of its replay so far
    replayed_ns: dict[str, tuple[int, int]] = {}
    #: by the address of an output: what repairs have recomputed while events of a producer were missing
    doubted: dict[str, list[Range]] = {}
    #: by the address of an output whose windows have had several widths: a multiple of those
    grids_ns: dict[str, int] = {}

    def record_widths(self, address: str, before_ns: int, after_ns: int) -> None:
        """Record that the windows of an output have got another width."""
        for grid_ns in (self.grids_ns.get(address, before_ns), before_ns):
            if 0 < (common_ns := math.lcm(grid_ns, after_ns)) <= GRID_WINDOWS_MAX * min(before_ns, after_ns):
                self.grids_ns[address] = min(common_ns, LAST_NS)
                return

    def between_windows(self, address: str, time_ns: int) -> Range:
        """Return the shortest range around a time that divides no tumbling window of any version."""
        grid_ns = self.grids_ns.get(address, 1)
        since_ns = time_ns - time_ns % grid_ns
        return Range(ALL_KEYS, max(FIRST_NS, since_ns), min(LAST_NS, since_ns + grid_ns - 1))

    def record_doubt(self, address: str, results: Range) -> None:
        """Record that results were recomputed while events of a producer were missing."""
        ranges = self.doubted.setdefault(address, [])
        places = (at for at, own in enumerate(ranges) if own.keys.covers(results.keys))
        if (at := next(places, None if len(ranges) < DOUBTS_MAX else -1)) is None:
            ranges.append(results)
        else:
            ranges[at] = ranges[at].union(results)

    def record_time(self, time_ns: int, stored_ns: int) -> None:
        """Record the time of an event that was not stored before `stored_ns`."""
        steps = self.oldest
        if not steps:
            steps.append((0, time_ns))
        elif time_ns < steps[-1][1]:
            steps.append((max(stored_ns, steps[-1][0]), time_ns))
        if len(steps) > STEPS_MAX:
            at = min(range(1, len(steps)), key=lambda at: steps[at][0] - steps[at - 1][0])
            steps[at - 1 : at + 1] = [(steps[at - 1][0], steps[at][1])]

    def oldest_ns(self, stored_ns: int = LAST_NS) -> int:
        """Return the earliest event time among what was stored up to a time, as far as it has had results."""
        return min((time_ns for since_ns, time_ns in self.oldest if since_ns <= stored_ns), default=0)

    def reopen(self, since_ns: int) -> None:
        """Record that a rewind computes the results from a time on with the present program."""
        self.start_ns = min(self.start_ns, since_ns)
        self.closed_ns = min(self.closed_ns, since_ns)
        self.kept_ns = min(self.kept_ns, since_ns)
