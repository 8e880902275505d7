"""The gateway files in `meshfold rules plan` and `apply`: what changes, and what each node does with it."""

import asyncio
import difflib
import json
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final, Literal

from msgspec import field

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.protocol.call import NOTHING, Record
from meshfold_mesh.protocol.gateway_outline import GATEWAY_OUTLINE
from meshfold_mesh.protocol.gateways import (
    GATEWAY_CHECK,
    MESSAGES_MAX,
    REASON_CHARS_MAX,
    GatewayFiles,
    NeededPermission,
)
from meshfold_mesh.protocol.members import RecordedMember, list_members
from meshfold_mesh.protocol.rules import Revision, RulesPlan, RulesText
from meshfold_mesh.rules import MeshRules, parse_rules
from meshfold_mesh.rules.gateways import files_by_role, is_for, variables_of
from meshfold_mesh.rules.roles import Permission
from meshfold_mesh.rules.verbs import SELF, VERBS
from meshfold_security.capability import covers

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("GatewayChange", "NodeOutcome", "outcome_lines", "wait_for_rollout")

#: The nodes that are checked at the same time.
CHECKS_MAX: Final = 16
POLL_S: Final = 0.5

Outcome = Literal["unchanged", "accepted", "rejected", "unchecked", "pending", "unconfirmed", "disabled"]


class NodeOutcome(Record, frozen=True):
    """What a node does, or would do, with its gateway file."""

    node: str
    #: `unchecked` and `pending` are for an offline node. `unconfirmed` is for one that was online, and has
    #: not reported an outcome in time
    outcome: Outcome
    #: why it rejects the file, or what the change involves
    details: list[str] = field(default_factory=list[str])


class GatewayChange:
    """The change of the gateway files from the current revision to a proposed one."""

    def __init__(self, current: Revision, proposed: RulesText) -> None:
        self._old = parse_rules(current.text)
        self._new = parse_rules(proposed.text)
        self._old_files = current.files
        self._new_files = proposed.files
        self._before = files_by_role(self._old, current.files, current.revision)
        self.by_role = files_by_role(self._new, proposed.files, current.revision + 1)

    def differences(self) -> list[str]:
        """Return a unified diff of the gateway files and the variables."""
        old = _documents(self._old, self._old_files)
        new = _documents(self._new, self._new_files)
        return [
            line
            for name in new | old
            for line in difflib.unified_diff(
                old.get(name, []), new.get(name, []), name, name, n=1, lineterm=""
            )
        ]

    async def check(self, node: Node, plan: RulesPlan) -> list[NodeOutcome]:
        """Ask each member that gets another file, or does not run its present one."""
        members = await list_members(node.admin.query) if self.by_role else []
        slots = asyncio.Semaphore(CHECKS_MAX)

        async def check(member: RecordedMember, content: GatewayFiles) -> NodeOutcome:
            name = member.name
            now_ms = node.admin.now_ms()
            is_same = _for_node(_content_for(self._before, name), name) == _for_node(content, name)
            has_same_grants = self._old.grants_of(name, now_ms) == self._new.grants_of(name, now_ms)
            if (
                is_same
                and has_same_grants
                and self._old.closed == self._new.closed
                and member.gateway == "running"
            ):
                return NodeOutcome(name, "unchanged")
            if not member.alive:
                return NodeOutcome(name, "unchecked", ["offline"])
            try:
                async with slots:
                    checked = await node.admin.query(GATEWAY_CHECK, content, node=name)
                missing = [own for own in checked.permissions if self._lacks(name, own, plan, now_ms)]
            except MeshfoldError as error:
                return NodeOutcome(name, "unchecked", [error.what])
            if not checked.is_enabled:
                return NodeOutcome(name, "disabled")
            # A node can read a part of a fleet with a narrower permission.
            notes = [_needs(name, own) for own in missing if own.verb == "reads" and "*" in own.target]
            errors = [text for own in missing if (text := _needs(name, own)) not in notes]
            if errors := [*checked.errors, *errors]:
                return NodeOutcome(name, "rejected", _shortened(errors))
            return NodeOutcome(name, "accepted", _shortened([*checked.notes, *notes]))

        assigned = ((own, _content_for(self.by_role, own.name)) for own in members if not own.retired)
        return await all_of(check(member, content) for member, content in assigned if content)

    def _lacks(self, name: str, needed: NeededPermission, plan: RulesPlan, now_ms: int) -> bool:
        """Return whether a node would not have a permission under the new rules."""
        if needed.verb not in VERBS:
            return False
        capability = Permission(needed.verb, needed.target).capabilities(name)[0]
        is_given, was_given = (
            any(
                covers(own, capability)
                for grant in rules.grants_of(name, now_ms)
                for own in grant.capabilities
            )
            for rules in (self._new, self._old)
        )
        if is_given or needed.target.startswith(f"{name}/"):
            return False
        is_withdrawn = was_given or (self._new.closed and not self._old.closed)
        return not needed.is_held or (is_withdrawn and not plan.is_open)


def _shortened(texts: list[str]) -> list[str]:
    return [text[:REASON_CHARS_MAX] for text in texts[:MESSAGES_MAX]]


def _needs(name: str, permission: NeededPermission) -> str:
    target = "/".join(SELF if part == name else part for part in permission.target.split("/"))
    return f"its role needs {permission.verb} = {json.dumps([target])}"


def _documents(rules: MeshRules, files: Mapping[str, str]) -> dict[str, list[str]]:
    variables = [
        f"{node}.{name} = {json.dumps(value, ensure_ascii=False)}"
        for node, table in rules.variables.items()
        for name, value in table.items()
    ]
    return {path: text.splitlines() for path, text in files.items()} | {"[variables]": variables}


def _content_for(by_role: Mapping[str, GatewayFiles], name: str) -> GatewayFiles | None:
    return next((content for content in by_role.values() if is_for(content, name)), None)


def _for_node(content: GatewayFiles | None, name: str) -> object:
    return content and (content.files, variables_of(content, name))


async def wait_for_rollout(node: Node, wait_s: float) -> list[NodeOutcome]:
    """Wait until every online gateway has tried the current revision, and return all outcomes."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + wait_s
    # A node that restarts for its revision is offline for a moment.
    awaited: set[str] = set()
    while True:
        members = [own for own in await list_members(node.admin.query) if not own.retired]
        awaited.update(own.id for own in members if own.alive and wait_s)
        if loop.time() >= end_s or not any(own.gateway == "pending" and own.id in awaited for own in members):
            assigned = (member for member in members if member.gateway != "unassigned")
            return await all_of(
                _outcome_of(node, member, is_awaited=member.id in awaited) for member in assigned
            )
        await asyncio.sleep(POLL_S)


async def _why_unconfirmed(node: Node, member: RecordedMember) -> str:
    if not member.alive:
        return "has gone offline"
    # A node that reports rarely counts as alive for minutes after it has lost its connection.
    try:
        await node.admin.query(GATEWAY_OUTLINE, NOTHING, node=member.name)
    except MeshfoldError:
        return "does not respond, and may have gone offline"
    return "is still starting it"


async def _outcome_of(node: Node, member: RecordedMember, *, is_awaited: bool) -> NodeOutcome:
    match member.gateway:
        case "rejected":
            return NodeOutcome(member.name, "rejected", [member.rejected])
        case "pending" if is_awaited:
            state = await _why_unconfirmed(node, member)
            return NodeOutcome(member.name, "unconfirmed", [f"{state}; see `meshfold node ls` later"])
        case "pending":
            return NodeOutcome(member.name, "pending", [] if member.alive else ["offline"])
        case state:
            return NodeOutcome(member.name, "disabled" if state == "disabled" else "accepted")


def outcome_lines(outcomes: list[NodeOutcome], *, is_applied: bool) -> Iterator[str]:
    """Yield lines in which nodes with the same outcome are grouped."""
    words: dict[Outcome, str] = {
        "unchanged": "unchanged",
        "accepted": "running" if is_applied else "would accept",
        "rejected": "rejected" if is_applied else "would reject",
        "unchecked": "unchecked",
        "pending": "pending",
        "unconfirmed": "unconfirmed",
        "disabled": "not started with --app gateway",
    }
    for outcome, word in words.items():
        groups: dict[tuple[str, ...], list[str]] = {}
        for own in (own for own in outcomes if own.outcome == outcome):
            details = tuple(text.replace(f"{own.node}/", f"{SELF}/") for text in own.details)
            groups.setdefault(details, []).append(own.node)
        for details, names in groups.items():
            yield f"{word}: {', '.join(names)}"
            yield from (f"  {text}" for text in details)
