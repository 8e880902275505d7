"""Determines whether the leading voter has fallen behind the stream, and which route causes its work."""

from collections import Counter
from typing import Final

from meshfold_core.model.address import Address
from meshfold_core.model.problems import Problems

__all__ = ("SINGLE_WORK", "CountingLag")

#: A voter that lags by more than this is behind.
LAG_MS_MAX: Final = 10_000
#: A message that is counted by itself costs about as much as this many entries of a sum.
SINGLE_WORK: Final = 3


class CountingLag:
    """The lag of one ledger."""

    def __init__(self) -> None:
        #: by address, or "" without a valid label: the work since the end of the stream was last reached
        self.work: Counter[str] = Counter()
        self._busy_since_ms: int | None = None
        self._lag_ms = 0

    @property
    def is_behind(self) -> bool:
        """Whether the counts of the ledger are too old to compute the lag of a consumer."""
        return self._lag_ms > LAG_MS_MAX

    def record_batch(self, began_ms: int, ended_ms: int, age_ms: int) -> None:
        """Record that a batch was counted between two times of the monotonic clock.

        :param age_ms: the age of its last message, by the broker's clock
        """
        if self._busy_since_ms is None:
            self._busy_since_ms = began_ms
        # The age alone is also high after a change of the leader, and when the broker's clock is set back.
        self._lag_ms = age_ms if ended_ms - self._busy_since_ms > LAG_MS_MAX else 0

    def record_end(self) -> None:
        """Record that no message is left to count."""
        self._busy_since_ms = None
        self._lag_ms = 0
        self.work.clear()

    def report(self, problems: Problems, subject: str) -> None:
        """Report a problem if the ledger is behind, and clear it otherwise."""
        if not self.is_behind:
            problems.clear(subject)
            return
        address, work = self.work.most_common(1)[0]
        cause = Address.parse(address).short if address else "foreign messages"
        problems.report(
            subject,
            f"the voter is {self._lag_ms // 1000} s behind in counting stored entries, so confirmations and"
            " expiry are late, and the lag of consumers is unknown;"
            f" the largest share of its work is for {cause} ({100 * work // self.work.total()} %)",
            fix="store fewer entries with `linger`, stop the node that writes too many,"
            " or give this voter more CPU time",
        )
