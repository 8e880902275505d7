"""Counts the bytes that one end sends, and enforces its budget.

Events may use the whole budget of each period. Control messages have a separate allowance that refills
continuously, so that they continue when the budget is spent. The allowance is at most a fifth of the budget,
so an overdraft always shrinks and events get the rest.
"""

import sys
from typing import Final, NamedTuple

from meshfold_mesh.sites.rules import Budget
from meshfold_mesh.sites.state.journal import LinkTotals

__all__ = ("BudgetMeter", "Now")

#: The fraction of the budget that the control allowance gains per period, and the fraction that it can
#: accumulate.
CONTROL_SHARE: Final = 0.15
SAVED_SHARE: Final = 0.05
#: The minimum burst of control messages, which is enough for a handshake and a few statements.
SAVED_BYTES_MIN: Final = 4096


class Now(NamedTuple):
    """The current time. Reports and budget periods use the wall clock, and timers use the monotonic one."""

    wall_ms: int
    mono_ms: int


class BudgetMeter:
    """The byte accounting of one end.

    :param budget: this end's budget; with None, the peer's budget applies, if it has one
    """

    def __init__(self, totals: LinkTotals, budget: Budget | None) -> None:
        self._totals = totals
        self._own = budget
        #: control bytes that the allowance has not covered yet
        self._control_bytes = 0.0
        self._renewed_ms: int | None = None

    @property
    def _budget(self) -> Budget | None:
        return self._own or self._totals.their_budget

    def renew(self, now: Now) -> None:
        """Refill the allowance and the budget for the time since the last call."""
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
            # An overdraft is charged to the following periods. Setting the clock back gains nothing.
            earned_bytes = max(0, period - totals.period) * budget.size_bytes
            totals.period = period
            totals.spent_bytes = max(0, totals.spent_bytes - earned_bytes)

    def left_bytes(self, share: float = 1.0) -> int:
        """Return the unspent part of `share` of this period's budget.

        It is 0 or negative if that is spent.
        """
        budget = self._budget
        return sys.maxsize if budget is None else round(share * budget.size_bytes) - self._totals.spent_bytes

    def allows_control(self, *, needed: bool = True) -> bool:
        """Return whether a control message may be sent.

        A message that no event depends on may use only half of the burst.
        """
        budget = self._budget
        if budget is None:
            return True
        saved_bytes = max(SAVED_BYTES_MIN, SAVED_SHARE * budget.size_bytes)
        return self._control_bytes < (saved_bytes if needed else saved_bytes / 2)

    def count(self, size_bytes: int) -> None:
        """Count a sent message."""
        self._totals.sent_bytes += size_bytes
        if self._budget is not None:
            self._totals.spent_bytes += size_bytes

    def count_control(self, size_bytes: int) -> None:
        """Charge bytes to the control allowance."""
        if self._budget is not None:
            self._control_bytes += size_bytes
