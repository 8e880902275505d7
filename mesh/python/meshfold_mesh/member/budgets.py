"""The budgets of a node: who is charged, what the rules allow, and who has recently exceeded one."""

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.budget import Budget, BudgetPolicy, Limit
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.protocol.limits import LINK_LIMITS, ROLE_LIMITS
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rules.roles import matches_party
from meshfold_security.policy_record import RaisedBudget

__all__ = ("Budgets",)

#: How long `status` names a party after it last exceeded a budget.
REPORTED_MS: Final = 60_000
#: The maximum number of parties and budgets that are reported. The oldest is evicted first.
REPORTED_MAX: Final = 1024


class _Excess(NamedTuple):
    text: str
    fix: str
    at_ms: int


class Budgets(BudgetPolicy):
    """Creates the budgets of a node. They charge a member and its replicas as one party."""

    def __init__(self, node: str, clock: HybridClock) -> None:
        self._node = node
        self._clock = clock
        self._raised: Callable[[], tuple[RaisedBudget, ...]] = tuple
        self._shared: dict[Limit, Budget] = {}
        #: by party and name of the limit
        self._recent: BoundedDict[tuple[str, str], _Excess] = BoundedDict(REPORTED_MAX)

    def follow(self, raised: Callable[[], tuple[RaisedBudget, ...]]) -> None:
        """Read the raised budgets from the current policy."""
        self._raised = raised

    def create(self, limit: Limit, where: str = "") -> Budget:
        """Return a new budget, for a resource that belongs to one component. See `Budget`."""
        return Budget(limit, self._clock.mono_ns, self, where)

    def shared(self, limit: Limit) -> Budget:
        """Return the budget for a resource that all components of the node share."""
        if limit not in self._shared:
            self._shared[limit] = self.create(limit)
        return self._shared[limit]

    def party_of(self, name: str) -> str:
        """Return the member of a replica. Any other name is a party itself."""
        return member_of(name)

    def amount_of(self, limit: Limit, party: str) -> int:
        """Return the largest amount that the rules give a party, or the default."""
        amount = limit.amount
        for raised in self._raised():
            if (
                raised.name == limit.name
                and matches_party(raised.parties, party)
                and self._clock.now_ms() < raised.until_ms
            ):
                amount = max(amount, raised.amount)
        return amount

    def advice(self, limit: Limit) -> str:
        """Return the limit's own advice, and how to raise it."""
        fix = limit.fix or "check what it is running"
        if limit.name not in ROLE_LIMITS and limit.name not in LINK_LIMITS:
            return fix
        table = "role" if limit.name in ROLE_LIMITS else "link"
        return f"{fix}, or raise budgets.{limit.name} for its {table} in rules.toml"

    def on_exceeded(self, limit: Limit, party: str, text: str) -> None:
        """Name the party in `problems`."""
        self._recent[party, limit.name] = _Excess(text, self.advice(limit), self._clock.mono_ms())

    def problems(self) -> Iterator[Problem]:
        """Yield a warning for each budget that a party has exceeded within `REPORTED_MS`."""
        since_ms = self._clock.mono_ms() - REPORTED_MS
        for (party, name), excess in sorted(self._recent.items()):
            if excess.at_ms > since_ms:
                text = f"{self._node}: {excess.text}"
                yield Problem(ProblemKind.BUDGET, self._node, f"{party} {name}", text, excess.fix, "warning")
