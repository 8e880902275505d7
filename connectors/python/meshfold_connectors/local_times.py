"""Decides which instant a local time means in the hour that occurs twice when clocks go back.

The evidence is the order of the readings of one key and topic, which can be ascending or descending, and
their time of arrival. A reading for which neither decides is rejected.
"""

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.ports.connectors import Reading

__all__ = ("LocalTimes",)

#: The keys whose last times are remembered.
KEYS_MAX: Final = 65_536
#: Readings can be out of order by this much.
JITTER_NS: Final = 60 * 10**9
#: A reading that arrives this close to its time is not part of a backlog.
LIVE_NS: Final = 600 * 10**9
_AMBIGUOUS: Final = (
    "its local time occurs twice, and neither the order of the readings nor their arrival shows which is"
    " meant; send times with an offset"
)


class _Candidates(NamedTuple):
    reading: Reading
    earlier_ns: int
    later_ns: int
    arrival_ns: int

    @property
    def shift_ns(self) -> int:
        return self.later_ns - self.earlier_ns


@dataclass(slots=True)
class _History:
    #: the last two times that differ by more than the jitter
    times_ns: list[int] = field(default_factory=list[int])
    #: the last time, and whether it was old at its first and at its latest arrival. A poll repeats it
    last_ns: int | None = None
    was_late: bool = False
    is_late: bool = False

    def record(self, time_ns: int, arrival_ns: int) -> None:
        if not self.times_ns or abs(time_ns - self.times_ns[-1]) > JITTER_NS:
            self.times_ns = [*self.times_ns[-1:], time_ns]
        self.is_late = arrival_ns - time_ns > LIVE_NS
        if time_ns != self.last_ns:
            self.was_late = self.is_late
        self.last_ns = time_ns


class LocalTimes:
    """The readings of one connection whose times are within hours of when clocks go back."""

    def __init__(self) -> None:
        # Both are by the hash of the topic and the key, which can be long.
        self._pending: dict[int, list[_Candidates]] = {}
        self._histories: BoundedDict[int, _History] = BoundedDict(KEYS_MAX)

    def add(self, reading: Reading, topic: str, distance_ns: int, arrival_ns: int) -> None:
        """Add a reading whose time is the occurrence that is closer to its arrival.

        :param distance_ns: from there to the other occurrence. If that is the later one, it is in the future
        """
        assert isinstance(reading.time, int)
        candidates = _Candidates(reading, reading.time + min(distance_ns, 0), reading.time, arrival_ns)
        self._pending.setdefault(hash((topic, reading.key)), []).append(candidates)

    def resolve(self) -> None:
        """Correct the time of each reading that was added, or give it the quality `refused`."""
        while self._pending:
            key, readings = self._pending.popitem()
            self._histories[key] = _resolve(readings, self._histories.pop(key, _History()))


def _resolve(readings: Sequence[_Candidates], history: _History) -> _History:
    end = 0
    for shift_ns, group in itertools.groupby(readings, lambda item: item.shift_ns):
        run = list(group)
        end += len(run)
        after_ns = [item.later_ns for item in readings[end : end + 1]]
        times_ns = _times_of(run, history, after_ns) if shift_ns else [item.later_ns for item in run]
        for item, time_ns in zip(run, times_ns, strict=True):
            item.reading.time = time_ns
            if time_ns is None:
                item.reading.quality = "refused"
                item.reading.reason = _AMBIGUOUS
                history = _History()
            else:
                history.record(time_ns, item.arrival_ns)
    return history


def _times_of(run: Sequence[_Candidates], history: _History, after_ns: list[int]) -> Sequence[int | None]:
    """Return the time of each of some consecutive ambiguous readings, or None where it is unknown."""
    before_ns = history.times_ns
    if not (orders := [*_orders(run, before_ns, after_ns, -JITTER_NS)]):
        # The sender has started again, for example with an overlapping response.
        before_ns = []
        orders = [*_orders(run, before_ns, after_ns, -JITTER_NS)]
    last = run[-1]
    is_backlog = history.is_late if last.earlier_ns == history.last_ns else history.was_late
    if after_ns:
        # Hourly readings have the same local time twice.
        orders = [*_orders(run, before_ns, after_ns, 1)] or orders
    elif abs(last.arrival_ns - last.later_ns) <= LIVE_NS and not is_backlog:
        orders = sorted(orders, key=sum)[-1:]
    elif before_ns:
        orders = [order for order in orders if _is_steady(before_ns, order, last.shift_ns)] or orders
    if not orders:
        return [None] * len(run)
    return [times[0] if len(set(times)) == 1 else None for times in zip(*orders, strict=True)]


def _orders(
    run: Sequence[_Candidates], before_ns: list[int], after_ns: list[int], step_ns_min: int
) -> Iterator[list[int]]:
    """Yield ways to choose the times so that they ascend or descend. All other ways lie between these."""
    earlier = [item.earlier_ns for item in run]
    later = [item.later_ns for item in run]
    for sign, first, second in ((1, earlier, later), (-1, later, earlier)):
        jumps = [at for at in range(1, len(run)) if sign * (first[at] - first[at - 1]) < step_ns_min]
        for change in jumps[:1] or (0, len(run)):
            order = first[:change] + second[change:]
            if all(sign * step >= step_ns_min for step in _steps([*before_ns, *order, *after_ns])):
                yield order


def _is_steady(before_ns: list[int], order: list[int], shift_ns: int) -> bool:
    """Return whether times continue the earlier ones without a pause in which the clocks may have changed."""
    interval_ns = abs(before_ns[-1] - before_ns[0])
    steps = [abs(step) for step in _steps([before_ns[-1], *order])]
    if interval_ns >= shift_ns - JITTER_NS:
        # A repeated local time may be the next reading, or another one for the same instant.
        is_repeated = any(step <= JITTER_NS for step in steps)
        return is_repeated or all(abs(step - interval_ns) <= JITTER_NS for step in steps)
    return max(steps) <= max(interval_ns, shift_ns // 2) + JITTER_NS


def _steps(times_ns: list[int]) -> Iterator[int]:
    return (second - first for first, second in itertools.pairwise(times_ns))
