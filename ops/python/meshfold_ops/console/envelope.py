"""Downsamples any number of events for a chart, in bounded memory.

Each time bucket keeps its minimum and maximum, so that spikes stay visible. Marked
events have extremes of their own, so that they stay visible too.
"""

from collections.abc import Iterator
from typing import Final

from meshfold_ops.console.event_rows import FIELDS_MAX, Point
from meshfold_ops.lookup.result_marks import Mark

__all__ = ("ALL_KEYS", "Envelope")

#: The maximum number of time buckets. When it is exceeded, the bucket width doubles.
SPANS_MAX: Final = 256
#: The maximum number of keys with their own series. Beyond it, all keys share the series `ALL_KEYS`.
LINES_MAX: Final = 6
ALL_KEYS: Final = "all keys"
#: The keys that are counted.
KEYS_MAX: Final = 10_000

#: A number, its time in ms, and the id and the mark of its event.
_Sample = tuple[float, float, str, Mark | None]


class Envelope:
    """The minimum and maximum of each key and field, per time bucket.

    Events can be added in any order.
    """

    def __init__(self) -> None:
        self._span_ms = 1
        self._spans: dict[int, dict[tuple[str | None, str, Mark | None], tuple[_Sample, _Sample]]] = {}
        self._keys: set[str | None] = set()
        self._fields: dict[str, None] = {}

    @property
    def keys(self) -> int:
        """The number of keys, up to `KEYS_MAX`."""
        return len(self._keys)

    def add(self, point: Point) -> None:
        """Add the numeric fields of an event."""
        time_ms, key, numbers, event_id, mark = point
        if not numbers:
            return
        if key not in self._keys and len(self._keys) < KEYS_MAX:
            self._keys.add(key)
            if len(self._keys) == LINES_MAX + 1:
                self._regroup()
        for field, number in numbers.items():
            if field in self._fields or len(self._fields) < FIELDS_MAX:
                self._fields[field] = None
                self._keep(key, field, (number, time_ms, event_id, mark))
        while len(self._spans) > SPANS_MAX:
            self._span_ms *= 2
            self._regroup()

    def points(self) -> list[Point]:
        """Return the extremes in the order of their times."""
        numbers: dict[tuple[float, str | None, str, Mark | None], dict[str, float]] = {}
        for key, field, (number, time_ms, event_id, mark) in self._samples():
            numbers.setdefault((time_ms, key, event_id, mark), {})[field] = number
        return sorted(
            ((time_ms, key, fields, event, mark) for (time_ms, key, event, mark), fields in numbers.items()),
            key=lambda point: point[0],
        )

    def _samples(self) -> Iterator[tuple[str | None, str, _Sample]]:
        for lines in self._spans.values():
            for (key, field, _), extremes in lines.items():
                for sample in extremes:
                    yield key, field, sample

    def _keep(self, key: str | None, field: str, sample: _Sample) -> None:
        lines = self._spans.setdefault(int(sample[1] // self._span_ms), {})
        line = (ALL_KEYS if self.keys > LINES_MAX else key, field, sample[3])
        low, high = lines.get(line, (sample, sample))
        lines[line] = min(low, sample), max(high, sample)

    def _regroup(self) -> None:
        samples = list(self._samples())
        self._spans = {}
        for key, field, sample in samples:
            self._keep(key, field, sample)
