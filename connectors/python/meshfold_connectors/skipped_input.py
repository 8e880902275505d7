"""Counts the input of a source that yields no reading, and warns if there is no other."""

import time
from typing import Final

from meshfold_core.ports.connectors import Setup

__all__ = ("SkippedInput",)

#: A source that has had readings is reported after it has skipped all input for this many seconds.
SKIPPING_S_MAX: Final = 900.0
_SUBJECT: Final = "no readings"


class SkippedInput:
    """Tracks one connection of a source.

    :param counter: the name of the counter of skipped input
    """

    def __init__(self, setup: Setup, counter: str) -> None:
        self._setup = setup
        self._counter = counter
        # A receiver thread must not add a key while the node copies the counters.
        setup.counters[counter] += 0
        self._has_readings = setup.counters["published"] > 0
        self._since_s: float | None = None

    def record_reading(self) -> None:
        """Record input that has yielded a reading."""
        self._has_readings = True
        self._since_s = None
        self._setup.problems.clear(_SUBJECT)

    def record_skipped(self, reason: str) -> None:
        """Record input that has yielded none."""
        self._setup.counters[self._counter] += 1
        if self._since_s is None:
            self._since_s = time.monotonic()
        if not self._has_readings or time.monotonic() - self._since_s > SKIPPING_S_MAX:
            self._setup.problems.report(
                _SUBJECT,
                f"it receives input, but yields no readings; the latest: {reason:.300}",
                severity="warning",
                fix="inspect it with `meshfold network probe`",
            )
