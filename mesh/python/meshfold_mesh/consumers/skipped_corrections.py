"""Counts the corrections that a consumer has skipped, and remembers from when on its results are stale.

Both are counters of its checkpoint. `meshfold status` names the consumer until it has asked for corrections,
has declined them, or is rewound far enough.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from meshfold_core.model.event import Event

__all__ = ("SKIPPED_CORRECTIONS", "STALE_SINCE", "SkippedCorrections", "stale_gauges")

SKIPPED_CORRECTIONS: Final = "skipped_corrections"
#: The hidden counter with the earliest event time of a skipped correction that is still reported. Counters
#: are positive, so it is 1 for all earlier times.
STALE_SINCE: Final = "stale_since_ns"


def stale_gauges(counters: Mapping[str, int]) -> dict[str, int]:
    """Return the gauge from which `meshfold status` derives its warning."""
    since_ns = counters.get(STALE_SINCE, 0)
    return {"stale_since_s": since_ns // 10**9} if since_ns else {}


class SkippedCorrections:
    """Updates the counters of one run.

    :param corrections: whether the consumer has asked for corrections or declined them, or None for neither
    """

    def __init__(self, counters: Counter[str], *, corrections: bool | None) -> None:
        self._counters = counters
        self._is_reported = corrections is None
        if not self._is_reported:
            del counters[STALE_SINCE]

    def add(self, events: Sequence[Event[Any]]) -> None:
        """Count corrections."""
        self._counters[SKIPPED_CORRECTIONS] += len(events)
        if self._is_reported and events:
            since_ns = max(1, min(event.time for event in events))
            self._counters[STALE_SINCE] = min(since_ns, self._counters[STALE_SINCE] or since_ns)

    def rewind(self, time_ns: int) -> None:
        """Record that the consumer gets the current values from an event time on."""
        if time_ns <= self._counters[STALE_SINCE]:
            del self._counters[STALE_SINCE]
