"""Budgets, which keep one party from using up a resource that it shares with others.

A *party* is whoever causes the use: a member, a producer, another site or a network address. A `Limit` says
how much one party may use, and a `Budget` counts what each party has used.

Invariants:
- Use is counted in items, bytes or steps, and never measured in seconds, so a simulation is repeatable.
- A rejected charge changes nothing.
- Of a resource with a `total`, a party leaves as much free as it takes. So there is room for the next party.
"""

import time
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Final

from meshfold_core.errors import MeshfoldError, WouldBlock

__all__ = ("Budget", "BudgetPolicy", "Limit", "fair_share")

#: The maximum parties whose rate is tracked. The least recently charged one is evicted first.
PARTIES_MAX: Final = 16_384


def fair_share(total: int, used_by_others: int) -> int:
    """Return how much of a resource one party may use: half of what the others leave free."""
    return max(0, total - used_by_others) // 2


@dataclass(frozen=True)
class Limit:
    """How much of a resource one party may use by default."""

    #: its key in `rules.toml`
    name: str
    #: what is counted, in the plural, such as `open requests`
    unit: str
    amount: int
    _: KW_ONLY
    #: If set, the limit is a token bucket that holds `amount` and refills at this rate. Otherwise a charge
    #: counts until it is released.
    per_s: float = 0
    #: the capacity for all parties together, of which each gets at most its `fair_share`; not for rates
    total: int | None = None
    #: advice for a party that has reached the limit
    fix: str = ""
    #: what `Budget.charge` raises. Use an error that is not retryable if only an operator can make room
    error: type[MeshfoldError] = WouldBlock


class BudgetPolicy:
    """Connects budgets to their configuration and to monitoring. This base class has neither."""

    def party_of(self, name: str) -> str:
        """Return the party that is charged for a name."""
        return name

    def amount_of(self, limit: Limit, party: str) -> int:
        """Return the configured amount of a party."""
        return limit.amount

    def advice(self, limit: Limit) -> str:
        """Return what to do about an exceeded limit."""
        return limit.fix

    def on_exceeded(self, limit: Limit, party: str, text: str) -> None:
        """Record that a party was rejected or throttled."""


class Budget:
    """Counts the use of one resource by each party. It is not thread-safe.

    :param mono_ns: the monotonic clock with which a rate refills
    :param where: names the resource in messages if there are several, such as `the consumer alarms`
    """

    def __init__(
        self,
        limit: Limit,
        mono_ns: Callable[[], int] | None = None,
        policy: BudgetPolicy | None = None,
        where: str = "",
    ) -> None:
        self.limit: Final = limit
        self._mono_ns = mono_ns or time.monotonic_ns
        self._policy = policy or BudgetPolicy()
        self._where = where
        #: by party: the amount, and for a rate the time at which it was computed
        self._used: OrderedDict[str, tuple[float, int]] = OrderedDict()
        #: The part of `limit.total` that is in use. Use beyond the default amount is not included, so raising
        #: the budget of one party takes nothing from the others.
        self._shared = 0.0

    def used(self, party: str) -> int:
        """Return how much a party is using."""
        return int(self._usage(self._policy.party_of(party))[0])

    def limit_of(self, party: str) -> int:
        """Return how much a party may use at the moment, including what it is using."""
        return self._allowed(self._policy.party_of(party))

    def allows(self, party: str, usage: int) -> bool:
        """Return whether a party may use this much in all, and report it if not.

        This is for callers that count the usage themselves.
        """
        return self._check(self._policy.party_of(party), usage)

    def require(self, party: str, usage: int) -> None:
        """Like `allows`, but raise the error of `charge`."""
        if not self.allows(party, usage):
            raise self.error(party)

    def has_room(self, party: str) -> bool:
        """Return whether a charge of 1 would be accepted, without charging or reporting anything."""
        party = self._policy.party_of(party)
        return self._usage(party)[0] + 1 <= self._allowed(party)

    def try_charge(self, party: str, amount: int = 1) -> bool:
        """Charge a party and return True, or report that it is over its budget and return False."""
        party = self._policy.party_of(party)
        used, now_ns = self._usage(party)
        if not self._check(party, used + amount):
            return False
        self._set(party, used, used + amount, now_ns)
        return True

    def charge(self, party: str, amount: int = 1) -> None:
        """Charge a party.

        :raises WouldBlock: or the limit's own error, if the party is over its budget
        """
        if not self.try_charge(party, amount):
            raise self.error(party)

    def add(self, party: str, amount: int = 1) -> None:
        """Charge a party for use that has already happened, even if that exceeds its budget."""
        party = self._policy.party_of(party)
        used, now_ns = self._usage(party)
        self._set(party, used, max(0, used + amount), now_ns)

    def release(self, party: str, amount: int = 1) -> None:
        """Undo a charge."""
        self.add(party, -amount)

    def delay_s(self, party: str) -> float:
        """Return the seconds until a party is within its rate again, and report it if that is not 0."""
        party = self._policy.party_of(party)
        used = self._usage(party)[0]
        return 0.0 if self._check(party, used) else (used - self._allowed(party)) / self._rate(party)

    def error(self, party: str) -> MeshfoldError:
        """Return the error for a party that is over its budget."""
        party = self._policy.party_of(party)
        limit = self.limit
        return limit.error(self._text(party), fix=self._policy.advice(limit), party=party, budget=limit.name)

    def _check(self, party: str, usage: float) -> bool:
        if usage <= self._allowed(party):
            return True
        self._policy.on_exceeded(self.limit, party, self._text(party))
        return False

    def _allowed(self, party: str) -> int:
        limit = self.limit
        amount = self._policy.amount_of(limit, party)
        if limit.total is None:
            return amount
        used_by_others = int(self._shared - min(self._usage(party)[0], limit.amount))
        return min(amount, fair_share(limit.total, used_by_others) + max(0, amount - limit.amount))

    def _rate(self, party: str) -> float:
        """Return the refill rate, which grows in proportion to a raised amount."""
        return self.limit.per_s * self._policy.amount_of(self.limit, party) / self.limit.amount

    def _usage(self, party: str) -> tuple[float, int]:
        used, at_ns = self._used.get(party, (0, 0))
        if not self.limit.per_s:
            return used, 0
        now_ns = self._mono_ns()
        return max(0.0, used - (now_ns - at_ns) / 1e9 * self._rate(party)) if used else 0.0, now_ns

    def _set(self, party: str, before: float, after: float, now_ns: int) -> None:
        limit = self.limit
        self._used.pop(party, None)
        if after:
            self._used[party] = (after, now_ns)
        if limit.total is not None:
            self._shared += min(after, limit.amount) - min(before, limit.amount)
        if limit.per_s and len(self._used) > PARTIES_MAX:
            self._used.popitem(last=False)

    def _text(self, party: str) -> str:
        limit = self.limit
        allowed = f"{self._allowed(party)} {limit.unit}"
        if limit.per_s:
            allowed = f"{self._rate(party):.10g} {limit.unit} per second"
        return f"{party} has exceeded its budget of {allowed}" + (
            f" for {self._where}" if self._where else ""
        )
