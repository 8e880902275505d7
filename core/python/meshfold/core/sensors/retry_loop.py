"""`RetryLoop`: calls a function again after growing pauses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeVar

from meshfold.core.concurrency.async_functions import require_plain
from meshfold.core.model.clocks import SystemClock
from meshfold.core.model.failure_policy import Retry, plain_retry

__all__ = ("RetryLoop", "Sleeper")

T = TypeVar("T")


class Sleeper(Protocol):
    """A clock that can sleep: `SystemClock`, or `ManualClock`, which returns at once."""

    def sleep(self, seconds: float) -> None:
        """Sleep for `seconds`."""
        ...


class RetryLoop:
    """Calls a function until it succeeds or its attempts are used up.

    :param clock: sleeps between the attempts. None: the clock of this machine
    :raises WiringError: if `retry` has a `then`
    """

    def __init__(self, retry: Retry, clock: Sleeper | None = None) -> None:
        self._retry = plain_retry(retry)
        self._clock = clock or SystemClock()
        #: Number of failed attempts of all calls.
        self.failures = 0

    def call(self, work: Callable[[], T]) -> T:
        """Call `work` until it succeeds, and return its result.

        :raises Exception: the error of the last attempt. KeyboardInterrupt and similar exceptions are not retried
        """
        require_plain("RetryLoop", work)
        for attempt in range(1, self._retry.times + 1):
            try:
                return work()
            except Exception:  # noqa: BLE001 - whatever a driver raises is tried again
                self.failures += 1
            self._clock.sleep(self._retry.pause(attempt))
        try:
            return work()
        except Exception:
            self.failures += 1
            raise
