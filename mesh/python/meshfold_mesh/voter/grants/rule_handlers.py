"""Serves the queries about the rules: export, plan and apply. All of them require KEY_ADMIN on `>`.

The control log holds the most recent plans, each as a digest of its text and a digest of its result. Applying
a planned text fails if its result would now be different.
"""

import asyncio
import hashlib
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec
from msgspec import structs

from meshfold_core.errors import ConfigError, VersionConflict
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.enrolment.local_enrolment import is_operator
from meshfold_mesh.protocol.grants import GrantRow, list_grants
from meshfold_mesh.protocol.rules import (
    EARLIER_MAX,
    RULES_APPLY,
    RULES_EXPORT,
    RULES_PLAN,
    PermissionsChange,
    Revision,
    RulesPlan,
    RulesQuery,
    RulesText,
)
from meshfold_mesh.protocol.site_names import LINK_PREFIX
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.rules import MeshRules, parse_rules
from meshfold_mesh.rules.gateways import files_by_role
from meshfold_mesh.rules.parser import is_blank
from meshfold_mesh.rules.roles import date_text
from meshfold_mesh.rules.verbs import spell
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.grants.grant_handlers import GrantHandlers
from meshfold_mesh.voter.grants.new_permissions import NewPermissions
from meshfold_mesh.voter.grants.rule_grants import RuleGrants, rotated_paths
from meshfold_mesh.voter.policy.policy_rules import topmost
from meshfold_mesh.voter.policy.shreddable_changes import check_shreddable
from meshfold_mesh.voter.state.authorship import CreationId
from meshfold_mesh.voter.state.parsing import in_turns
from meshfold_mesh.voter.store.declarations.stream_changes import StreamChanges
from meshfold_security import Identity
from meshfold_security.epochs import DEPTH

__all__ = ("RuleHandlers",)

PLANS_KEY: Final = "rules-planned"
#: The maximum plans that are remembered, and temporary grants that a plan lists.
PLANS_MAX: Final = 64
TEMPORARY_MAX: Final = 1024
_PLANS: Final = Codec("control.rule_plans", dict[str, str], "json")


class RuleHandlers:
    """Serves queries about the rules on one voter."""

    def __init__(
        self,
        *,
        clock: HybridClock,
        handlers: Handlers,
        control: Control,
        grants: GrantHandlers,
        rule_grants: RuleGrants,
        stream_changes: StreamChanges,
    ) -> None:
        self._stream_changes = stream_changes
        self._clock = clock
        self._log = control.log
        self._rules = control.rules
        self._authorship = control.authorship
        self._policy_store = control.policy_store
        self._grants = grants
        self._rule_grants = rule_grants
        self._new_permissions = NewPermissions(control)
        self._deciding = asyncio.Lock()
        handlers.serve(RULES_EXPORT, self.export)
        handlers.serve(RULES_PLAN, self.plan)
        handlers.serve(RULES_APPLY, self.apply)

    async def export(self, sender: Identity, request: RulesQuery) -> Revision:
        """Handle `rules_export`: the rules in force, or an earlier revision.

        :raises ConfigError: if that is not kept
        """
        newest = self._rules.revision
        revision = newest if request.revision is None else self._rules.find(request.revision)
        if revision is None:
            raise ConfigError(
                f"the mesh has no revision {request.revision} of the rules",
                fix=f"revision {newest.revision} is in force, and up to {EARLIER_MAX} before it are kept",
                item="revision",
            )
        return revision

    async def plan(self, sender: Identity, request: RulesText) -> RulesPlan:
        """Handle `rules_plan`: what applying a text would change. Raises the same errors as `parse_rules`."""
        async with self._deciding:
            plan = await self._plan(sender, parse_rules(request.text), request.files)
            if plan.differs:
                await self._remember(request.text, _outcome(plan))
            return plan

    async def apply(self, sender: Identity, request: RulesText) -> RulesPlan:
        """Handle `rules_apply`: write the next revision, unless the text is already in force.

        All grants match the new rules on return.

        :raises ConfigError: in the same cases as `parse_rules`, `check_shreddable` and
            `StreamChanges.check`
        :raises VersionConflict: if the text was planned, and the mesh has changed since
        """
        async with self._deciding:
            rules = parse_rules(request.text)
            closed = rules.closed or self._rules.revision.closed
            plan = await self._plan(sender, rules, request.files)
            if plan.differs:
                if self._planned().get(_digest(request.text.encode()), _outcome(plan)) != _outcome(plan):
                    raise VersionConflict(
                        "the mesh has changed since these rules were planned, so nothing was applied",
                        fix="run `meshfold rules plan` again",
                    )
                number = plan.revision + 1
                now_ms = self._clock.now_ms()
                promoted = _administrators(rules) - _administrators(self._rules.current)
                creations = [CreationId.of_administrator(names, sender) for names, _ in promoted]
                creations = [*sorted(creations), CreationId("rules", str(number))]
                async with self._stream_changes.declaring:
                    self._stream_changes.check(rules.streams)
                    await self._new_permissions.rotate(self._new_permissions.paths_of_rules(rules, now_ms))
                    async with self._authorship.recording(sender, *creations):
                        await self._rules.write(
                            Revision(number, request.text, sender.name, now_ms, closed, request.files)
                        )
                plan = structs.replace(plan, revision=plan.revision + 1)
                await self._remember(request.text, None)
            await self._rule_grants.follow()
            return plan

    def _planned(self) -> dict[str, str]:
        saved = self._log.state.values.get(PLANS_KEY)
        return {} if saved is None else _PLANS.decode(saved.value)

    async def _remember(self, text: str, outcome: str | None) -> None:
        """Record the planned outcome for a text. None deletes the record."""
        known = self._planned()
        name = _digest(text.encode())
        if known.get(name) != outcome:
            plans = [plan for plan in known.items() if plan[0] != name]
            if outcome is not None:
                plans.append((name, outcome))
            await self._log.put(PLANS_KEY, _PLANS.encode(dict(plans[-PLANS_MAX:])))

    async def _plan(self, sender: Identity, rules: MeshRules, files: dict[str, str]) -> RulesPlan:
        current = self._rules.revision
        files_by_role(rules, files, current.revision)
        verbs = {permission.verb for role in rules.roles for permission in role.permissions}
        if "corrects" in verbs and self._policy_store.record.format_level < CORRECTIONS_LEVEL:
            raise ConfigError(
                f"`corrects` needs format level {CORRECTIONS_LEVEL}, because earlier releases cannot read it",
                fix="upgrade all nodes, then raise the level with `meshfold upgrade finish`",
                item="corrects",
            )
        differences = await self._rule_grants.differences(rules)
        now_ms = self._clock.now_ms()
        listed = await list_grants(lambda _, query: self._grants.listing(sender, query))
        temporary = [
            row
            for row in listed
            if row.source == "temporary" and not row.revoked and (row.ends_ms or 0) > now_ms
        ]
        notes = list(rules.notes)
        notes += [
            f"the role {role.name} ended on {date_text(role.until_ms)}"
            for role in rules.roles
            if role.until_ms is not None and not role.holds_at(now_ms)
        ]
        if self._rules.is_open and rules.closed:
            notes.append(
                "these rules close the mesh permanently: a node keeps only its own routes and its roles"
            )
        elif self._rules.is_open:
            notes.append(
                "this mesh is open: whatever the rules say, every node may read everything and lead"
                " every election. To close it, begin the rules with `closed = true`"
            )
        notes += _secrecy_changes(self._rules.current, rules)
        notes += check_shreddable(self._policy_store.record.epochs, rules)
        notes += self._stream_changes.check(rules.streams)
        notes += [
            f"{name} administers the mesh by its invitation" for name in _invited_administrators(listed)
        ]
        if len(temporary) > TEMPORARY_MAX:
            notes.append(f"{len(temporary) - TEMPORARY_MAX} more temporary grants are not listed")
        members = [difference.member.name for difference in differences]
        notes += [
            f"the member {name} owns {name}/> by its name, also where the role {role.name} publishes"
            async for name in in_turns(members)
            if (role := rules.publisher_under(name)) is not None
        ]
        withdrawn = self._rule_grants.withdrawn.paths([self._rules.current], rules)
        gained = self._new_permissions.paths_of_rules(rules, now_ms)
        paths = topmost([*rotated_paths(differences), *withdrawn, *gained])
        patterns = (".".join(path if len(path) == DEPTH else (*path, ">")) for path in paths)
        return RulesPlan(
            revision=current.revision,
            differs=files != current.files or not _is_same_text(rules.text, current.text),
            changes=await _changes(self._rules.current, rules, members, now_ms),
            rotates=list(dict.fromkeys(map(spell, patterns))),
            temporary=temporary[:TEMPORARY_MAX],
            notes=notes,
            is_open=self._rules.is_open and not rules.closed,
        )


def _is_same_text(new: str, current: str) -> bool:
    """A blank text is rejected as a file, so it is exported and applied with the line `[roles]`."""
    return new == current or (new.split() == ["[roles]", *current.split()] and is_blank(current))


async def _changes(
    old: MeshRules, new: MeshRules, members: Sequence[str], now_ms: int
) -> list[PermissionsChange]:
    """Return who gains and loses what. Nodes with the same changes are grouped together."""
    known = set(members)
    future = dict.fromkeys(
        name for role in (*old.roles, *new.roles) for name in role.nodes if name not in known
    )
    if not any(name.startswith(LINK_PREFIX) for name in members):
        future[f"{LINK_PREFIX}*"] = None
    changes: dict[tuple[object, ...], PermissionsChange] = {}
    async for name in in_turns((*members, *future)):
        before = old.phrases_of(name, now_ms)
        after = new.phrases_of(name, now_ms)
        gains = [phrase for phrase in after if phrase not in before]
        loses = [phrase for phrase in before if phrase not in after]
        if gains or loses:
            change = changes.setdefault((*gains, None, *loses), PermissionsChange([], [], gains, loses))
            (change.future if name in future else change.members).append(name)
    return list(changes.values())


def _administrators(rules: MeshRules) -> set[tuple[str, int | None]]:
    """Return the entries of `[nodes]` that have a role with `admin`, each with the end of that role."""
    return {(names, role.until_ms) for role in rules.roles if role.admin for names in role.nodes}


def _secrecy_changes(old: MeshRules, new: MeshRules) -> list[str]:
    """Return a note for each line of `[secrecy]` that is added or removed."""
    before, after = ({(spell(rule.pattern), rule.secrecy) for rule in rules.secrecy} for rules in (old, new))
    return [
        f'{route} {"may" if (route, secrecy) in after else "may no longer"} have secrecy="{secrecy}"'
        for route, secrecy in sorted(before ^ after)
    ]


def _invited_administrators(grants: Iterable[GrantRow]) -> list[str]:
    """Return the nodes that were invited with `--operator`, excluding a voter's own commands."""
    names = {
        grant.subject
        for grant in grants
        if grant.source == "invitation" and not grant.revoked and "KEY_ADMIN" in grant.capabilities[0].actions
    }
    return sorted(name for name in names if not is_operator(name))


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:32]


def _outcome(plan: RulesPlan) -> str:
    return _digest(msgspec.json.encode((plan.revision, plan.changes, plan.rotates)))
