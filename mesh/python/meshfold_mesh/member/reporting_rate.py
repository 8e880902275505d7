"""How often a node exchanges routine messages with the voters.

A device that only writes durable routes needs no prompt failure detection, and a node whose role lets it be
offline for long is probably on a metered link. Unless something needs the fast rate, both use the **low
rate**: heartbeats and confirmations of the policy once a minute, and routine queries every ten minutes.
Changes of the policy, keys, requests and problems arrive at once at both rates. A node with the low rate
runs its periodic checks only every `LOW_RATE_CHECK_S`.

The low rate is not the default for all nodes, because calls fail over, and credit expires, by heartbeats.
"""

from collections.abc import Callable
from typing import Final

__all__ = ("LOW_RATE_CHECK_S", "LOW_RATE_QUERY_S", "LOW_RATE_S", "LOW_RATE_TIMEOUT_S", "ReportingRate")

#: At the low rate: the seconds between two heartbeats, and after which their sender counts as offline.
LOW_RATE_S: Final = 60.0
LOW_RATE_TIMEOUT_S: Final = 140.0
#: At the low rate: the seconds between two runs of the node's periodic checks.
LOW_RATE_CHECK_S: Final = 5.0
#: The seconds between two routine queries, at the fast and at the low rate.
QUERY_S: Final = 60.0
LOW_RATE_QUERY_S: Final = 600.0
#: The low rate needs a grace period of at least this many milliseconds, and no shorter `offline_max`.
TOLERANCE_MS_MIN: Final = 600_000


class ReportingRate:
    """The rate of one node."""

    def __init__(self) -> None:
        #: `offline_max` of its roles, as the voters have last reported it
        self.offline_max_ms = 0
        #: whether one of its roles asks for the fast rate
        self.is_fast_by_rules = False
        #: returns whether the node writes durable routes, and does nothing else
        self.only_writes: Callable[[], bool] = bool
        #: Each returns whether something of the node needs the fast rate.
        self.needs: list[Callable[[], object]] = []
        #: called after `is_low` has changed
        self.listeners: list[Callable[[], object]] = []
        #: whether the rate is low whenever nothing needs the fast one
        self.may_be_low = False
        self.is_low = False
        #: Call it, in any thread, after something that may need the fast rate.
        self.check_soon: Callable[[], None] = lambda: None

    @property
    def query_s(self) -> float:
        """The seconds between two routine queries of one kind."""
        return LOW_RATE_QUERY_S if self.is_low else QUERY_S

    def check_s(self, fast_s: float) -> float:
        """Return the period of a check that has this one at the fast rate."""
        return max(fast_s, LOW_RATE_CHECK_S) if self.is_low else fast_s

    def update(self, grace_ms: int) -> None:
        """Choose the rate. Call it regularly, with the grace period of the mesh."""
        is_tolerated = self.offline_max_ms >= TOLERANCE_MS_MIN if self.offline_max_ms else self.only_writes()
        self.may_be_low = is_tolerated and grace_ms >= TOLERANCE_MS_MIN and not self.is_fast_by_rules
        if (self.may_be_low and not any(need() for need in self.needs)) != self.is_low:
            self.is_low = not self.is_low
            for listener in self.listeners:
                listener()
