"""The faults of Meshfold that the life test finds, and that are not mended yet.

A test runs each entry, and fails unless the model reports its violation. Random seeds leave these actions out. To mend a fault,
delete its entry: from then on its action is drawn like all others.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from testing.tests.life.actions.table import ACTIONS, Action
from testing.tests.life.model.history import TABLE
from testing.tests.life.model.violation import Violation
from testing.tests.life.plan import Plan, plan_of
from testing.tests.life.world import Layout, only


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


_LIST: Final = (
    # Keys and members
    KnownFailure(
        "reader_away_over_a_rotation",
        "With the grants of its invitation, a named reader that was off during a key rotation never goes on.",
        "rotate_keys_while_a_reader_is_off",
        "not handled: table",
    ),
    KnownFailure(
        "queue_after_unrelated_node_left",
        "After any node was retired, a worker that was off cannot read the state of its own queue.",
        "retire_a_node_while_workers_are_off",
        "not handled: queue",
    ),
    KnownFailure(
        "restored_from_an_old_image",
        "A gateway that is restored from an image counts as a clone of its dead self.",
        "restore_an_old_image",
        "status not clean: status",
        says="two copies",
    ),
    KnownFailure(
        "refused_clone_still_stores",
        "A copy of a node that the operator has refused goes on writing durable routes.",
        "clone_is_refused",
        "published without a right: copy-1",
    ),
    # Recording
    KnownFailure(
        "boot_without_network",
        "A gateway that starts without a network does not start its app.",
        "boot_without_network",
        "not recorded: gw-1",
        layout=only(TABLE),
    ),
    KnownFailure(
        "producer_starts_without_broker",
        "A gateway that starts while the broker is down stores nothing.",
        "start_without_broker",
        "not recorded: gw-1",
        layout=only(TABLE),
    ),
    KnownFailure(
        "long_outage_waits_on_disk",
        "An hour after it last heard a voter, a gateway stops writing to its own disk.",
        "long_outage",
        "not recorded: gw-1",
    ),
    KnownFailure(
        "boot_in_1970",
        "A gateway whose clock is far behind refuses its new login, and does not start.",
        "boot_in_1970",
        "not recorded: gw-1",
    ),
    # Months
    KnownFailure(
        "long_outage_after_a_weekend_off",
        "A node that began with its narrow login does not connect again after a later login has ended.",
        "outage_after_a_weekend_off",
        "not working again: gw-1",
    ),
    KnownFailure(
        "ended_grants_are_kept",
        "Renewal adds grants, and nothing removes those that have ended.",
        "months_pass_with_an_operator",
        "keeps growing: list of grants",
    ),
    KnownFailure(
        "unattended_for_a_year",
        "Without an operator, the mesh stops when the issuer's certificate ends.",
        "months_pass_unattended",
        "not working again: gw-1",
    ),
    KnownFailure(
        "back_from_the_cupboard",
        "A node whose identity ends while it is switched off cannot come back.",
        "sleep_for_half_a_year_later",
        "not working again: gw-1",
    ),
)
KNOWN_FAILURES: Final = {failure.name: failure for failure in _LIST}


def remaining_actions() -> list[Action]:
    """Return the actions that are not known to fail."""
    failing = {failure.action for failure in _LIST}
    return [action for action in ACTIONS.values() if action.name not in failing]
