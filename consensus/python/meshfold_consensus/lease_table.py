"""The voters' view of leases: which node leads each election, and until when.

This is a pure state machine that takes the time as an input.

Invariants:

- A lease is granted by a log entry, and the index of that entry is the number of the fencing token.
- A retried campaign with the claim that holds the lease gets the same token, because the first response may
  have been lost.
- After a step-down, the former leader cannot campaign for a short time, so that another node can win.

All elections share the one control log. A key with a time to live at the broker would have to trust the
broker, and a Raft group for each election would multiply the traffic.
"""

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import msgspec

from meshfold_consensus.timing import LEASE_S, LeaseTiming
from meshfold_consensus.token import Token
from meshfold_core.errors import Fenced
from meshfold_core.ports.invariants import register_invariants

__all__ = ("Busy", "Leadership", "LeaseHolder", "LeaseTable", "Vacant")

#: How long a node that had to step down cannot campaign after the end of its lease,
#: so that others can campaign first.
BARRED_NS: Final = 1_200_000_000
RETRY_MS_MIN: Final = 20
RETRY_MS_MAX: Final = 250


class LeaseHolder(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A candidate or leader: the node's id and name, its claim, and the duration of its lease.

    The claim is a random string that identifies one campaign.
    """

    id: str
    name: str
    claim: str
    lease_ms: int = int(LEASE_S * 1000)


@dataclass(frozen=True, slots=True)
class Leadership:
    """The current leader of an election, with its token."""

    token: Token
    #: name of the node that holds the lease
    leader: str
    #: hex id of that node
    leader_id: str


class Busy(msgspec.Struct, frozen=True):
    """The response to a campaign that cannot win now. Retry after `retry_ms`."""

    leader: str
    retry_ms: int


class Vacant(msgspec.Struct, frozen=True):
    """The lease is free. Write the grant to the log, then call `granted`, or `forget` if the write failed."""


class _Lease(msgspec.Struct):
    holder: LeaseHolder
    number: int
    free_at_ns: int
    stepping_down: bool = False


class LeaseTable:
    """The leases that one leader of the voters manages.

    If `knows` is false for an election and the log has an entry for it, call `inherit` first.
    """

    def __init__(self, timing: LeaseTiming, since_ns: int, capacity: int) -> None:
        """Create an empty table for a leader since `since_ns` on the monotonic clock.

        The caller makes room before a grant, so that there are at most `capacity` leases.
        """
        self.timing = timing
        self._since_ns = since_ns
        self._capacity = capacity
        self._leases: dict[str, _Lease] = {}
        self._pending: dict[str, LeaseHolder] = {}
        self._barred: dict[str, tuple[str, int]] = {}
        self._evicting: set[str] = set()
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert the size limit, that tokens are unique, and that a step-down excludes only the holder."""
        assert len(self._leases) <= self._capacity, f"there are more than {self._capacity} leases"
        numbers = {lease.number for lease in self._leases.values()}
        assert len(numbers) == len(self._leases), "two leases have the same fencing token"
        for name, lease in self._leases.items():
            assert lease.number > 0, f"the lease {name} has no log entry"
            assert lease.free_at_ns > self._since_ns, f"the lease {name} was not extended for this term"
            if lease.stepping_down and name in self._barred:
                expected = lease.holder.id, lease.free_at_ns + BARRED_NS
                assert self._barred[name] == expected, f"the lease {name} was renewed after a step-down"

    def knows(self, name: str) -> bool:
        """Return whether the table has the current state of the election."""
        return name in self._leases or name in self._pending or name in self._evicting

    def holders(self) -> dict[str, LeaseHolder]:
        """Return who has, or is about to get, the lease of each election. It may have expired."""
        return {name: lease.holder for name, lease in self._leases.items()} | self._pending

    def inherit(self, name: str, holder: LeaseHolder, number: int) -> None:
        """Add a lease from the log.

        It is extended once, because an earlier leader of the voters may have renewed it.
        """
        free_at_ns = self._since_ns + self.timing_of(holder).inherited_ns
        self._leases.setdefault(name, _Lease(holder, number, free_at_ns))

    def timing_of(self, holder: LeaseHolder) -> LeaseTiming:
        """Return the times of this holder's lease."""
        return self.timing.lasting(holder.lease_ms)

    def forget(self, name: str) -> None:
        """Remove an election whose grant may or may not be in the log.

        Its lease was free, so no renewal is lost.
        """
        self._leases.pop(name, None)
        self._pending.pop(name, None)

    @contextmanager
    def evicting(self, name: str) -> Generator[None]:
        """Remove an expired lease. It is not inherited again while the caller deletes its log entry."""
        del self._leases[name]
        self._evicting.add(name)
        try:
            yield
        finally:
            self._evicting.discard(name)

    def campaign(self, name: str, candidate: LeaseHolder, now_ns: int) -> Vacant | Busy | Token:
        """Request the lease.

        Returns its token if this claim already holds it, `Vacant` if it is free, and `Busy` otherwise.
        """
        lease = self._leases.get(name)
        if name in self._pending:
            return Busy(self._pending[name].name, RETRY_MS_MIN)
        if lease is not None and lease.holder == candidate and not lease.stepping_down:
            lease.free_at_ns = now_ns + self.timing_of(candidate).kept_ns
            return Token(name, lease.number)
        if lease is not None and now_ns < lease.free_at_ns:
            return Busy(lease.holder.name, self._retry_ms(lease.free_at_ns - now_ns))
        barred, until_ns = self._barred.get(name, ("", 0))
        if barred == candidate.id and now_ns < until_ns:
            return Busy("", self._retry_ms(until_ns - now_ns))
        self._pending[name] = candidate
        return Vacant()

    @staticmethod
    def _retry_ms(wait_ns: int) -> int:
        return min(RETRY_MS_MAX, max(RETRY_MS_MIN, wait_ns // 1_000_000 + 1))

    def granted(self, name: str, number: int, now_ns: int) -> Token:
        """Record that the pending grant is in the log with this index, and return its token."""
        holder = self._pending.pop(name)
        self._leases[name] = _Lease(holder, number, now_ns + self.timing_of(holder).kept_ns)
        self._barred.pop(name, None)
        return Token(name, number)

    def keep_alive(self, name: str, holder_id: str, number: int, now_ns: int) -> None:
        """Renew the lease.

        :raises Fenced: if another node holds the lease or is about to get it,
            or if the holder was ordered to step down
        """
        lease = self._leases.get(name)
        highest = lease.number if lease is not None else 0
        if (
            lease is None
            or (lease.number, lease.holder.id) != (number, holder_id)
            or lease.stepping_down
            or name in self._pending
        ):
            raise Fenced(
                f"the lease {name}:{number} has ended",
                fix="stop acting as leader, and campaign again",
                name=name,
                token=number,
                highest=highest,
            )
        lease.free_at_ns = max(lease.free_at_ns, now_ns + self.timing_of(lease.holder).kept_ns)

    def step_down(self, name: str, now_ns: int) -> Leadership | None:
        """Stop renewing the lease, and exclude its holder from campaigns for a while.

        Returns the leadership, or None.
        """
        lease = self._leases.get(name)
        if lease is None or now_ns >= lease.free_at_ns:
            return None
        lease.stepping_down = True
        self._barred = {key: bar for key, bar in self._barred.items() if now_ns < bar[1]}
        self._barred[name] = (lease.holder.id, lease.free_at_ns + BARRED_NS)
        return Leadership(Token(name, lease.number), lease.holder.name, lease.holder.id)

    def resigned(self, name: str, holder_id: str, number: int) -> bool:
        """Free the lease if it has this holder and number, and return whether it had."""
        lease = self._leases.get(name)
        if lease is None or (lease.number, lease.holder.id) != (number, holder_id) or name in self._pending:
            return False
        del self._leases[name]
        return True

    def current(self, name: str, now_ns: int) -> Leadership | None:
        """Return the current leader, or None."""
        lease = self._leases.get(name)
        if lease is None or now_ns >= lease.free_at_ns:
            return None
        return Leadership(Token(name, lease.number), lease.holder.name, lease.holder.id)

    def idle(self, now_ns: int) -> list[str]:
        """Return the elections whose lease has expired and that have no pending campaign."""
        return [
            name
            for name, lease in self._leases.items()
            if now_ns >= lease.free_at_ns and name not in self._pending
        ]
