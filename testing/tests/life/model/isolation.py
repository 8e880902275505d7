"""Property 7: honest parties get the same results within a bounded delay, whatever the bad neighbours do.

The other properties show this for the plant itself, because a neighbour excuses nothing.
"""

from collections.abc import Iterator

from testing.tests.life.model.history import Expectation, History
from testing.tests.life.model.violation import CATCH_UP_S, Violation


def check_isolation(history: History) -> Iterator[Violation]:
    for expectation in history.expectations:
        party, what = expectation.party, f"{expectation.what}, expected since {expectation.at:.0f} s"
        met_at = history.now if expectation.met_at is None else expectation.met_at
        if met_at > _deadline(history, expectation):
            yield Violation("delayed by a neighbour", party, f"{what}: not before {met_at:.0f} s")
        elif expectation.met_at is not None and expectation.result != expectation.expected:
            detail = f"{what}: {expectation.result!r} instead of {expectation.expected!r}"
            yield Violation("changed by a neighbour", party, detail)
    for cost in history.costs:
        if cost.amount > cost.bound:
            yield Violation("too expensive", cost.name, f"{cost.amount} > {cost.bound}: {cost.detail}")
    for breach in history.breaches:
        yield Violation("breach", breach.neighbour, breach.detail)


def is_waiting(history: History) -> bool:
    """Return whether an expectation is neither met nor overdue."""
    return any(
        expectation.met_at is None and history.now <= _deadline(history, expectation)
        for expectation in history.expectations
    )


def _deadline(history: History, expectation: Expectation) -> float:
    """Return when a result is due. After a trouble, the parties first have time to recover."""
    end = expectation.at + expectation.within_s
    if any(trouble.begin < end and expectation.at < trouble.end + CATCH_UP_S for trouble in history.troubles):
        return history.deadline(expectation.at, CATCH_UP_S + expectation.within_s)
    return end
