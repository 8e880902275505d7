"""The faults of Meshfold that the life test finds, and that are not fixed yet.

A test runs each entry, and fails unless the model reports its violation. Random seeds leave these actions
out. To fix a fault, delete its entry: from then on its action is drawn like all others.
"""

from dataclasses import dataclass
from typing import Final

from testing.tests.life.actions.table import ACTIONS, Action
from testing.tests.life.model.violation import Violation
from testing.tests.life.plan import Plan, plan_of
from testing.tests.life.world import Layout


@dataclass(frozen=True)
class KnownFailure:
    name: str
    fault: str
    action: str
    #: the name of the violation that it must cause, and words from its detail
    violation: str
    says: str = ""
    seed: int = 1
    #: a smaller plant than the action's own, to save time
    layout: Layout | None = None

    @property
    def plan(self) -> Plan:
        return plan_of(self.seed, [ACTIONS[self.action]], self.layout)

    def is_among(self, violations: list[Violation]) -> bool:
        return any(
            violation.name == self.violation and self.says in violation.detail for violation in violations
        )


_LIST: Final[tuple[KnownFailure, ...]] = ()
KNOWN_FAILURES: Final = {failure.name: failure for failure in _LIST}


def remaining_actions() -> list[Action]:
    """Return the actions that are not known to fail."""
    failing = {failure.action for failure in _LIST}
    return [action for action in ACTIONS.values() if action.name not in failing]
