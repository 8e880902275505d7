"""`BudgetMeter`: counts the bytes that one end sends, and says what its budget still allows.

Events may use the budget of each period. Control messages have an allowance that grows evenly, so
that they go on when the budget is spent. It is a fifth of the budget, so a debt always shrinks, and
events get the rest.
"""

from __future__ import annotations

import sys
from typing import Final, NamedTuple

from meshfold_mesh.sites.journal import LinkTotals
from meshfold_mesh.sites.rules import Budget

__all__ = ("BudgetMeter", "Now")

#: The part of a budget that control messages earn in each period, and the part that they can save up.
CONTROL_SHARE: Final = 0.15
SAVED_SHARE: Final = 0.05
#: They can save at least so much, which is enough for a handshake and a few statements.
SAVED_BYTES_MIN: Final = 4096


class Now(NamedTuple):
    """The wall clock dates reports and the budget's periods. The monotonic clock runs the timers."""

    wall_ms: int
    mono_ms: int


class BudgetMeter:
    """The bytes of one end.

    :param budget: its own; None takes that of the other end, if that has one
    """

    def __init__(self, totals: LinkTotals, budget: Budget | None) -> None:
        self._totals = totals
        self._own = budget
        #: bytes of control messages that the allowance has not paid for yet
        self._control_bytes = 0.0
        self._renewed_ms: int | None = None

    @property
    def _budget(self) -> Budget | None:
        return self._own or self._totals.their_budget

    def renew(self, now: Now) -> None:
        """Add what the time since the last call has earned."""
        budget = self._budget
        totals = self._totals
        passed_ms = 0 if self._renewed_ms is None else now.mono_ms - self._renewed_ms
        self._renewed_ms = now.mono_ms
        if budget is None:
            totals.spent_bytes = 0
            return
        allowance_bytes = CONTROL_SHARE * budget.size_bytes * passed_ms / 1000 / budget.period_s
        self._control_bytes = max(0.0, self._control_bytes - allowance_bytes)
        if (period := now.wall_ms // 1000 // budget.period_s) != totals.period:
            # What exceeded the budget is taken from the next periods. A clock that is set back gives nothing.
            earned_bytes = max(0, period - totals.period) * budget.size_bytes
            totals.period = period
            totals.spent_bytes = max(0, totals.spent_bytes - earned_bytes)

    def left_bytes(self, share: float = 1.0) -> int:
        """Return what is left of a part of this period's budget; 0 or less if nothing is."""
        budget = self._budget
        return sys.maxsize if budget is None else round(share * budget.size_bytes) - self._totals.spent_bytes

    def allows_control(self, *, needed: bool = True) -> bool:
        """Return whether a control message may be sent.

        One that no event waits for leaves half of the savings to the others.
        """
        budget = self._budget
        if budget is None:
            return True
        saved_bytes = max(SAVED_BYTES_MIN, SAVED_SHARE * budget.size_bytes)
        return self._control_bytes < (saved_bytes if needed else saved_bytes / 2)

    def count(self, size_bytes: int) -> None:
        """Count a message that leaves."""
        self._totals.sent_bytes += size_bytes
        if self._budget is not None:
            self._totals.spent_bytes += size_bytes

    def count_control(self, size_bytes: int) -> None:
        """Take bytes from the allowance of control messages."""
        if self._budget is not None:
            self._control_bytes += size_bytes
