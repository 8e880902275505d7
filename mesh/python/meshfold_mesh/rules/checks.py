"""Evaluates the `[[checks]]` of a rules file: what the nodes of a role can and cannot do.

A check applies to the nodes, so their other roles count too. It ignores that every node owns the routes under
its own name.
"""

from collections.abc import Iterator
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from meshfold_core.model.registry import Action
from meshfold_mesh.rules.roles import MeshRules, Permission, Role, date_text
from meshfold_mesh.rules.verbs import SELF, Verb, spell
from meshfold_security.capability import Capability, pattern_covers, pattern_overlap

__all__ = ("CHECKED_VERBS", "Finding", "check_can", "check_cannot", "may_be_one_node")

#: The verbs as they are spelled in checks.
CHECKED_VERBS: Final[dict[str, Verb]] = {
    "publish": "publishes",
    "correct": "corrects",
    "declare": "declares",
    "read": "reads",
    "call": "calls",
    "serve": "serves",
    "run": "runs",
    "consume": "consumes",
    "lead": "leads",
}
#: Any one of these actions satisfies the verb.
_ENOUGH: Final[dict[Verb, Action]] = {
    "publishes": Action.OWN,
    "corrects": Action.OWN,
    "declares": Action.DECLARE,
    "reads": Action.PAYLOAD_OPEN,
    "calls": Action.WRITE_REQUEST,
    "serves": Action.OWN,
    "runs": Action.OWN,
    "consumes": Action.WRITE_REQUEST | Action.OWN,
    "leads": Action.LEAD,
}
#: A placeholder for the unknown part of a name.
_ANY: Final = "x0x"


class Finding(NamedTuple):
    """Evidence against a check."""

    text: str
    #: if False, the check passes, and this is only a note
    fails: bool = True


def may_be_one_node(name: str, other: str) -> bool:
    """Return whether one node could match both names of `[nodes]`.

    Two names with `*` are compared by their prefixes and suffixes.
    """
    if "*" not in name or "*" not in other:
        return fnmatchcase(name, other) or fnmatchcase(other, name)
    starts = sorted(text.partition("*")[0] for text in (name, other))
    ends = sorted(text[::-1].partition("*")[0] for text in (name, other))
    return starts[1].startswith(starts[0]) and ends[1].startswith(ends[0])


def check_can(rules: MeshRules, role: Role, permission: Permission) -> Iterator[Finding]:
    """Yield a finding for each node of a role that lacks some part of a permission.

    A permission that expires yields only a note.
    """
    for name in role.nodes or ("*",):
        node = name.replace("*", _ANY)[:48]
        wanted = permission.capabilities(node)[0].pattern
        if permission.target.split("/")[0] in (SELF, node) and permission.verb in (
            "publishes",
            "declares",
            "reads",
            "serves",
        ):
            continue
        ends_ms = [
            other.until_ms
            for other in (role, *rules.roles_of(node))
            for capability in _narrowed(other, permission.verb).capabilities(node)
            if capability.actions & _ENOUGH[permission.verb] and pattern_covers(capability.pattern, wanted)
        ]
        if not ends_ms:
            yield Finding(f"no role of {name} has it")
        elif None not in ends_ms:
            yield Finding(f"only until {date_text(max(end_ms or 0 for end_ms in ends_ms))}", fails=False)


def check_cannot(rules: MeshRules, role: Role, permission: Permission) -> Iterator[Finding]:
    """Yield a finding for each permission that gives a node of a role any part of `permission`.

    `line-7/>` and `*/kiln/reading` overlap in `line-7/kiln/reading`, although neither contains the other.
    Such an overlap fails the check only if `line-7` is a name in `[nodes]`. Otherwise it yields a note.
    """
    names = [name for other in rules.roles for name in other.nodes]
    for name in role.nodes or (_ANY,):
        node = _ANY if "*" in name else name
        refused = permission.capabilities(node)[0].pattern
        for other in rules.roles:
            if other is not role and not any(may_be_one_node(name, given) for given in other.nodes):
                continue
            if other.admin:
                yield Finding(
                    f"{name} has `admin` from the role {other.name}, and can give itself any permission"
                )
            for phrase, capability in _held(_narrowed(other, permission.verb), node):
                pattern = capability.pattern if _ANY in refused else capability.pattern.replace(_ANY, "*")
                common = pattern_overlap(pattern, refused)
                if common is None or not capability.actions & _ENOUGH[permission.verb]:
                    continue
                owner = common.split(".")[2]
                crosses = common not in (pattern, refused) and permission.target.startswith("*/")
                fails = not crosses or owner == "*" or any(fnmatchcase(owner, given) for given in names)
                including = "" if common == pattern else f", which includes {spell(common)}"
                yield Finding(f"{name} has `{phrase}` from the role {other.name}{including}", fails)


def _narrowed(role: Role, verb: Verb) -> Role:
    """Return a role without the permissions that have the capabilities of a verb, but not its effect."""
    if verb != "corrects":
        return role
    return replace(role, permissions=tuple(own for own in role.permissions if own.verb == verb))


def _held(role: Role, node: str) -> Iterator[tuple[str, Capability]]:
    """Yield the capabilities of a role, each with a description of its permission.

    Capabilities for the node's own routes are omitted.
    """
    for permission in role.permissions:
        if not permission.target.startswith(f"{SELF}/"):
            for capability in permission.capabilities(node):
                yield f"{permission.verb} {permission.target}", capability
