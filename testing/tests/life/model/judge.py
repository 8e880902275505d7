"""The model: judges a `History` by ten properties. It imports nothing of Meshfold, and knows no action."""

from testing.tests.life.model.advice import check_advice
from testing.tests.life.model.audits import check_audits
from testing.tests.life.model.clean_stops import check_clean_stops
from testing.tests.life.model.delivery import check_delivery
from testing.tests.life.model.history import History
from testing.tests.life.model.isolation import check_isolation
from testing.tests.life.model.permissions import check_permissions
from testing.tests.life.model.recovery import check_recovery
from testing.tests.life.model.results import check_results
from testing.tests.life.model.rollout import check_rollout
from testing.tests.life.model.status import check_status
from testing.tests.life.model.throughput import check_throughput
from testing.tests.life.model.violation import Violation
from testing.tests.life.model.windows import check_windows

CHECKS = (
    check_delivery,
    check_throughput,
    check_results,
    check_windows,
    check_rollout,
    check_permissions,
    check_status,
    check_recovery,
    check_audits,
    check_isolation,
    check_clean_stops,
    check_advice,
)


def judge(history: History) -> list[Violation]:
    """Return the first violation of each name."""
    violations: dict[str, Violation] = {}
    for check in CHECKS:
        for violation in check(history):
            violations.setdefault(violation.name, violation)
    return list(violations.values())
