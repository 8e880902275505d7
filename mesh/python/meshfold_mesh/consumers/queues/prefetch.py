"""Decides how many jobs a consumer leases before they are requested."""

import time
from typing import Final

from meshfold_mesh.protocol.queues import Outcome

__all__ = ("HOLD_S", "AdaptivePrefetch", "Prefetch")

#: Seconds after which the jobs that were leased speculatively return to the queue, for other workers.
HOLD_S: Final = 0.1
#: Speculation begins after this many consecutive jobs that were each acknowledged within `SHORT_S`.
SHORT_JOBS: Final = 8
SHORT_S: Final = 0.02
ADAPTIVE_JOBS_MAX: Final = 64


class Prefetch:
    """Keeps up to a number of jobs waiting, and requests more when half of them are taken."""

    #: whether the jobs that were leased speculatively have to return before another one is taken
    must_return = False

    def __init__(self, count: int) -> None:
        self._count = count
        #: Jobs are requested when no more than this many are left.
        self.low = count // 2

    @property
    def is_speculative(self) -> bool:
        """Whether the jobs that are leased now have to return after `HOLD_S`."""
        return False

    def wanted(self, spare: int) -> int:
        """Return how many jobs to lease.

        :param spare: the jobs that wait, less the calls that wait for one
        """
        return 0 if spare > self.low else self._count - spare

    def record_request(self) -> None:
        """Record that the user's code asks for a job."""

    def record_taken(self) -> None:
        """Record that it has got one."""

    def record_outcome(self, outcome: Outcome) -> bool:
        """Return whether `wanted` may have risen. Any thread may call it, without a lock."""
        return False


class AdaptivePrefetch(Prefetch):
    """Leases as many short jobs together as the worker finishes in half of `HOLD_S`.

    The request leaves with the outcome of the last job, so both take one round trip. After a failure, the
    other jobs return, so that none overtakes an earlier one with its key.
    """

    def __init__(self) -> None:
        super().__init__(0)
        self._short_jobs = 0
        self._taken_s = 0.0
        self._is_requested = True
        #: the mean time from getting a job to asking for the next one
        self._cycle_s = 0.0
        self._expects_request = False

    @property
    def is_speculative(self) -> bool:
        """See `Prefetch.is_speculative`."""
        return self._short_jobs >= SHORT_JOBS

    def wanted(self, spare: int) -> int:
        """See `Prefetch.wanted`."""
        is_expected = self._expects_request and time.monotonic() < self._taken_s + HOLD_S
        missing = -spare or int(is_expected)
        if missing <= 0 or not self.is_speculative:
            return max(0, -spare)
        fitting = int(HOLD_S / 2 / max(self._cycle_s, 1e-6))
        return missing + min(fitting, self._short_jobs, ADAPTIVE_JOBS_MAX)

    def record_request(self) -> None:
        """See `Prefetch.record_request`."""
        if not self._is_requested:
            self._is_requested = True
            self._cycle_s += (min(time.monotonic() - self._taken_s, HOLD_S) - self._cycle_s) / 4

    def record_taken(self) -> None:
        """See `Prefetch.record_taken`."""
        self._taken_s = time.monotonic()
        self._is_requested = self._expects_request = False

    def record_outcome(self, outcome: Outcome) -> bool:
        """See `Prefetch.record_outcome`."""
        if outcome.how == "start":
            return False
        is_short = outcome.how == "ack" and time.monotonic() - self._taken_s <= SHORT_S
        self.must_return |= outcome.how in ("retry", "release")
        self._short_jobs = self._short_jobs + 1 if is_short else 0
        self._expects_request = self.is_speculative
        return self._expects_request
