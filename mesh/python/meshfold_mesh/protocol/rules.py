"""Calls that show, plan and apply the rules of a mesh."""

from __future__ import annotations

from typing import Final

from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Record
from meshfold_mesh.protocol.grants import GrantRow

__all__ = (
    "EARLIER_MAX",
    "RULES_APPLY",
    "RULES_EXPORT",
    "RULES_PLAN",
    "PermissionsChange",
    "Revision",
    "RulesPlan",
    "RulesQuery",
    "RulesText",
)

#: Revisions that the voters keep besides the one in force.
EARLIER_MAX: Final = 20


class RulesText(ChangeRequest, frozen=True):
    """The text of a `rules.toml`."""

    text: str


class RulesQuery(Record, frozen=True):
    """Asks for a revision; None is the one in force."""

    revision: Count | None = None


class Revision(Record, frozen=True):
    """The rules as they were applied. A mesh begins with revision 0, which is empty."""

    revision: int = 0
    text: str = ""
    #: the name of the node that applied it, and when, in ms since 1970
    applied_by: str = ""
    applied_ms: int = 0


class PermissionsChange(Record, frozen=True):
    """What some nodes gain and lose, in the words of the file."""

    members: list[str]
    #: names of `[nodes]` under which nodes can still join
    future: list[str]
    gains: list[str]
    loses: list[str]


class RulesPlan(Record, frozen=True):
    """The difference between the rules in force and a text."""

    #: of the rules in force; after `rules_apply`, that is the new one
    revision: int
    #: whether the text is another one. It can be without `changes`, as when a comment was added
    differs: bool
    changes: list[PermissionsChange]
    #: the routes that get new keys
    rotates: list[str]
    #: the valid grants that `meshfold grant issue` made, or that were passed on. The rules do not change them
    temporary: list[GrantRow]
    notes: list[str]


RULES_EXPORT: Final = Call(
    "rules_export",
    RulesQuery,
    Revision,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
)
#: The voters remember the plan, for `rules_apply` of the same text.
RULES_PLAN: Final = Call(
    "rules_plan",
    RulesText,
    RulesPlan,
    answered_by="leader",
    timeout_s=20.0,
    repeatable=True,
    changes_mesh=True,
)
RULES_APPLY: Final = Call(
    "rules_apply",
    RulesText,
    RulesPlan,
    answered_by="leader",
    timeout_s=60.0,
    repeatable=True,
    changes_mesh=True,
)
