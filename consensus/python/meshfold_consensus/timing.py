"""Timing parameters of leases and of the Raft group.

Invariant: a voter releases a lease only after its holder has stopped acting as the leader. The holder
measures the lease from sending a keep-alive, while the voter measures it from receiving that keep-alive and
adds a margin for clock drift.
"""

from dataclasses import dataclass, replace
from typing import Final

from meshfold_core.errors import ConfigError

__all__ = ("LAN", "LEASE_S", "LEASE_S_MAX", "LeaseTiming", "RaftTiming", "check_lease")

_MS: Final = 1_000_000
#: The largest relative difference between the rates of two clocks.
DRIFT: Final = 0.01
#: How long a lease lasts by default after its last acknowledged keep-alive.
#: On a busy machine, a process may stall for a second.
LEASE_S: Final = 2.0
LEASE_S_MIN: Final = 0.2
LEASE_S_MAX: Final = 60.0
#: Keep-alives that may be lost in a row before the lease ends.
KEEP_ALIVES: Final = 6


def check_lease(lease_s: float) -> float:
    """Check the duration of a lease, in seconds, and return it.

    :raises ConfigError: if it is shorter than 0.2 s or longer than 60 s
    """
    if not LEASE_S_MIN <= lease_s <= LEASE_S_MAX:
        raise ConfigError(
            f"a lease cannot last {lease_s} s",
            fix=f"choose {LEASE_S_MIN:g} to {LEASE_S_MAX:g} s",
            item="lease",
        )
    return lease_s


@dataclass(frozen=True, slots=True)
class LeaseTiming:
    """The times of a lease, in milliseconds.

    The voters define them, and a leader receives them with its lease.
    """

    lease_ms: int = 300
    keep_alive_ms: int = 50
    #: the smallest election timeout of the voters;
    #: an earlier leader may have renewed leases for this long without the new leader knowing
    election_ms: int = 300

    def __post_init__(self) -> None:
        if not 0 < self.keep_alive_ms * 3 <= self.lease_ms:
            raise ConfigError(
                f"the lease timing {self} is not valid",
                fix="make lease_ms at least three times keep_alive_ms, which must be above 0",
                item="timing",
            )

    def lasting(self, lease_ms: int) -> LeaseTiming:
        """Return the times of a lease with another duration, for the same voters."""
        return replace(self, lease_ms=lease_ms, keep_alive_ms=lease_ms // KEEP_ALIVES)

    @property
    def held_ns(self) -> int:
        """How long the leader may act after sending a keep-alive that was acknowledged."""
        return self.lease_ms * _MS

    @property
    def kept_ns(self) -> int:
        """How long the voter rejects other candidates after receiving a keep-alive."""
        return int(self.lease_ms * _MS * (1 + DRIFT))

    @property
    def inherited_ns(self) -> int:
        """How long a new leader of the voters rejects other candidates if it finds the lease in the log."""
        return int((self.lease_ms + self.election_ms) * _MS * (1 + DRIFT))


#: Times for voters and leaders within one site.
LAN: Final = LeaseTiming()


@dataclass(frozen=True, slots=True)
class RaftTiming:
    """The times of a group of voters.

    The leader sends heartbeats every tick. A voter that receives none begins an election after one to two
    election timeouts.

    :param tick_ms: milliseconds between two heartbeats
    :param election_ticks: the smallest election timeout in ticks, for a machine without delays
    :param election_ticks_max: the largest election timeout in ticks, for a machine with long delays
    """

    tick_ms: int = 50
    election_ticks: int = 6
    election_ticks_max: int = 60

    def __post_init__(self) -> None:
        if self.tick_ms <= 0 or not 3 <= self.election_ticks <= self.election_ticks_max:
            raise ConfigError(
                f"the timing {self} is not valid",
                fix="use a tick above 0 ms, and election timeouts of at least three ticks",
                item="timing",
            )

    @property
    def tick_ns(self) -> int:
        """The time between two ticks, in nanoseconds."""
        return self.tick_ms * _MS

    @property
    def election_ns(self) -> int:
        """The smallest election timeout, in nanoseconds."""
        return self.election_ticks * self.tick_ns
