"""Generate docs/reference/calls.md from the declarations of the calls and of the control log's records.

python -m tools.call_table
"""

import importlib
import pkgutil
from pathlib import Path
from typing import Any, assert_never

from meshfold_core.model.registry import Action
from meshfold_mesh import protocol
from meshfold_mesh.protocol import access
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.voter.state.record_payers import RECORD_KINDS

TARGET = Path(__file__).parents[1] / "docs/reference/calls.md"
CALLS_HEAD = """# Calls and who may make them

A **call** is a query that one node sends to another. The serving node checks the sender against the
column *sender* before the call's handler runs. The column *scope* says how the handler narrows the call
further. Words such as `route` are fields of the request, and words such as `OWN` are the
[actions](registry.md) of grants. No node answers a retired member.

`tools/call_table.py` generates this page from the declarations that the nodes enforce.

## Calls

| call | served by | changes the mesh | sender | scope |
|---|---|---|---|---|
"""
RECORDS_HEAD = """
## Records of the control log

Each kind of record has a payer. The voters reject a write to any other key, and charge a new record to the
[budgets](../concepts/security.md#parties-and-budgets) of its member or site before they write it.

| key | payer | limit |
|---|---|---|
"""
_SERVERS = {"node": "any node", "voter": "any voter", "leader": "the leading voter"}


def declared() -> list[Call[Any, Any]]:
    """Return the calls of all modules of the protocol, also those in a table."""
    calls: dict[int, Call[Any, Any]] = {}
    for module in pkgutil.walk_packages(protocol.__path__, f"{protocol.__name__}."):
        for value in vars(importlib.import_module(module.name)).values():
            entries = value.values() if isinstance(value, dict) else [value]
            calls |= {id(entry): entry for entry in entries if isinstance(entry, Call)}
    return list(calls.values())


def _objects(objects: access.Objects | access.Stored | None) -> str:
    if objects is None:
        return "all routes"
    return f"`{objects}`" if isinstance(objects, str) else objects.text


def _actions(*actions: Action) -> str:
    return " or ".join(f"`{one.name}`" for several in actions for one in Action if one & several)


def _describe(rule: access.Rule) -> str:  # noqa: C901, PLR0912 - one case for each rule
    match rule:
        case access.Itself():
            return "is the serving node"
        case access.Voter():
            return "is a voter"
        case access.RunsLinks():
            return "may run the links"
        case access.HoldsAnyGrant():
            return "holds any grant"
        case access.Holds():
            return f"holds {_actions(rule.actions)} on any route"
        case access.Administers():
            return f"holds `KEY_ADMIN` on {_objects(rule.routes)}"
        case access.OnRoutes():
            return f"holds {_actions(rule.action)} on {_objects(rule.routes)}"
        case access.Owns():
            return f"holds `OWN` on {_objects(rule.routes)}"
        case access.UsesStore():
            return f"may read, publish or carry {_objects(rule.routes)}"
        case access.SeesRoutes():
            return f"may use {_objects(rule.routes)} in any way"
        case access.Carries():
            return f"may carry {_objects(rule.patterns)} to other sites"
        case access.OnConsumer():
            return f"holds {_actions(*rule.actions)} on the consumer {_objects(rule.consumer)}"
        case access.ControlsConsumer():
            return (
                f"may run or administer the consumer `{rule.consumer}`, or administers its inputs if it has"
                " no failover"
            )
        case access.Leads():
            return f"holds `LEAD` on the election `{rule.election}`, or may run its consumer"
        case access.ReadsKeys():
            return f"may read the keys of the owner of `{rule.key}`, or administers all routes for other keys"
        case access.ChangesKey():
            return f"owns `{rule.key}`, or deletes a key whose owner it administers"
        case access.Either():
            return f"{_describe(rule.first)}, or {_describe(rule.second)}"
        case access.When():
            return f"with `{rule.field}`: {_describe(rule.rule)}"
        case _:
            assert_never(rule)


def _row(call: Call[Any, Any]) -> str:
    sender = "; ".join(map(_describe, call.access.rules)) or "is a member"
    cells = f"`{call.name}`", _SERVERS[call.answered_by], "yes" if call.changes_mesh else "no", sender
    return f"| {' | '.join(cells)} | {call.access.scope} |\n"


def text() -> str:
    """Return the page."""
    calls = map(_row, sorted(declared(), key=lambda call: call.name))
    records = (f"| `{key}` | {kind.payer.value} | {kind.bound} |\n" for key, kind in RECORD_KINDS.items())
    return "".join((CALLS_HEAD, *calls, RECORDS_HEAD, *sorted(records)))


if __name__ == "__main__":
    TARGET.write_text(text(), encoding="utf-8")
