"""Election timeouts adapt to the delays of the machine, within their limits."""

import pytest

from meshfold_consensus.adaptive_timeout import WINDOW_NS, AdaptiveTimeout
from meshfold_consensus.timing import RaftTiming

MS = 1_000_000
TIMING = RaftTiming()


def ticks(*delays_ms: int, later_ns: int = 0) -> int:
    """Return the election timeout after these delays, with one delay for each tick."""
    pace = AdaptiveTimeout(TIMING)
    for number, delay_ms in enumerate(delays_ms):
        pace.record(delay_ms * MS, number * TIMING.tick_ns)
    pace.record(0, len(delays_ms) * TIMING.tick_ns + later_ns)
    return pace.election_ticks


def test_a_machine_that_is_in_time_has_the_smallest_timeout() -> None:
    assert ticks() == ticks(*[3] * 500) == TIMING.election_ticks


def test_a_hiccup_changes_nothing_and_a_slow_machine_does() -> None:
    assert ticks(900) == TIMING.election_ticks
    slow = ticks(*[300, 0, 0, 10] * 20)
    assert slow * TIMING.tick_ms > 3 * 300
    assert ticks(*[300] * 20, later_ns=2 * WINDOW_NS) == TIMING.election_ticks


@pytest.mark.parametrize("delay_ms", [1, 50, 200, 1000, 100_000])
def test_the_timeout_stays_within_its_limits(delay_ms: int) -> None:
    assert TIMING.election_ticks <= ticks(*[delay_ms] * 50) <= TIMING.election_ticks_max
