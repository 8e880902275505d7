"""Filters with state, for `graph.pipe(route).filter(...)` or direct calls.

Each operator has its own state.
"""

import math
from typing import Self

from meshfold_core.errors import WiringError
from meshfold_core.operators.stage import Stateful

__all__ = ("ChangeFilter", "ThresholdFilter")


class ChangeFilter(Stateful):
    """Passes the first value, and each value that differs from the last passed one by at least `by`.

    In a pipeline, it also passes the first value after a period that was not measured. With `keys_max` or
    `expire`, the filter runs as a `process`, which keeps its state across such a period.

    :raises WiringError: if `by` is negative
    """

    restarts_after_outage = True

    def __init__(self, by: float = 0.0) -> None:
        if not by >= 0:
            raise WiringError(f"the change cannot be {by}", fix="use 0 or more", item="by")
        self._by = by
        self._last: float | None = None

    def fresh(self) -> Self:
        """Return a new filter with the same settings."""
        return type(self)(self._by)

    def __call__(self, value: float | None) -> bool:
        """Return whether the value passes. None and NaN never pass."""
        if value is None or math.isnan(value):
            return False
        if self._last is not None and (value == self._last or abs(value - self._last) < self._by):
            return False
        self._last = value
        return True


class ThresholdFilter(Stateful):
    """Passes a value that reaches `above`. The next one passes only after a value below `above - hysteresis`.

    :raises WiringError: if `hysteresis` is negative
    """

    def __init__(self, above: float, hysteresis: float = 0.0) -> None:
        if not hysteresis >= 0:
            raise WiringError(
                f"the hysteresis cannot be {hysteresis}", fix="use 0 or more", item="hysteresis"
            )
        self._above = above
        self._hysteresis = hysteresis
        self._rearm_below = above - hysteresis
        self._armed = True

    def fresh(self) -> Self:
        """Return a new filter with the same settings."""
        return type(self)(self._above, self._hysteresis)

    def __call__(self, value: float | None) -> bool:
        """Return whether the value crosses the threshold upwards. None and NaN change nothing."""
        if value is None:
            return False
        if self._armed and value >= self._above:
            self._armed = False
            return True
        if value < self._rearm_below:
            self._armed = True
        return False
