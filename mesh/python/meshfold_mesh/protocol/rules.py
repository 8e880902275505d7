"""Calls that show, plan and apply the rules of a mesh."""

from typing import Final

from meshfold_mesh.protocol.access import Access, Administers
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

#: The number of earlier revisions that the voters retain.
EARLIER_MAX: Final = 20


class RulesText(ChangeRequest, frozen=True):
    """The text of a `rules.toml`."""

    text: str
    #: the text of each file that `gateway` names in a role, by that path
    files: dict[str, str] = {}


class RulesQuery(Record, frozen=True):
    """Requests a revision; None means the current one."""

    revision: Count | None = None


class Revision(Record, frozen=True):
    """The rules as they were applied. A mesh begins with revision 0, which is empty."""

    revision: int = 0
    text: str = ""
    #: the name of the node that applied it, and when, as Unix time in milliseconds
    applied_by: str = ""
    applied_ms: int = 0
    #: whether this revision or an earlier one says `closed = true`
    closed: bool = False
    #: as in `RulesText`
    files: dict[str, str] = {}


class PermissionsChange(Record, frozen=True):
    """The permissions that some nodes gain and lose, in the syntax of the rules file."""

    members: list[str]
    #: names of `[nodes]` under which nodes can still join
    future: list[str]
    gains: list[str]
    loses: list[str]


class RulesPlan(Record, frozen=True):
    """The difference between the current rules and a proposed file."""

    #: the current revision; after `rules_apply`, this is the new one
    revision: int
    #: whether the text or a gateway file differs
    differs: bool
    changes: list[PermissionsChange]
    #: the routes that get new keys
    rotates: list[str]
    #: the valid grants that were created by `meshfold grant issue` or by delegation. The rules do not change
    #: them
    temporary: list[GrantRow]
    notes: list[str]
    #: whether the mesh is open under these rules
    is_open: bool = False


RULES_EXPORT: Final = Call(
    "rules_export",
    RulesQuery,
    Revision,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Administers("see the rules")),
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
    access=Access(Administers("plan rules")),
)
RULES_APPLY: Final = Call(
    "rules_apply",
    RulesText,
    RulesPlan,
    answered_by="leader",
    timeout_s=60.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("apply rules")),
)
