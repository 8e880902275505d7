"""Distributes the gateway files of the rules, and records which revision each member runs.

The leader notifies every run of an assigned node once for each revision. A lost notification, a new leader
and a node that returns are therefore the same case.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final, NamedTuple

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_core.record_codec import Codec
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.gateways import (
    GATEWAY_CHANGED,
    GATEWAY_SYNC,
    GatewayAssignment,
    GatewayState,
    RolloutState,
)
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rpc.requester import Requester
from meshfold_mesh.rpc.responder import Handlers, Responder
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.state.member_registry import GATEWAYS
from meshfold_security import Identity

__all__ = ("Rollout",)

#: The seconds between two searches for nodes to notify, and until an unanswered notification is repeated.
SEARCH_S: Final = 1.0
RETRY_S: Final = 15.0
_STATE: Final = Codec("control.gateway_state", GatewayState, "json")


class _Contact(NamedTuple):
    """The last exchange with one run of a node about one revision."""

    incarnation: bytes | None
    revision: int
    #: None while it has not responded
    is_enabled: bool | None
    at_ms: int


class Rollout:
    """The rollout on one voter."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        requester: Requester,
        responder: Responder,
        handlers: Handlers,
        control: Control,
    ) -> None:
        self._me = me
        self._directory = trust.directory
        self._requester = requester
        self._responder = responder
        self._log = control.log
        self._rules = control.rules
        self._contacts: dict[bytes, _Contact] = {}
        handlers.serve(GATEWAY_SYNC, self.sync)

    def start(self, scope: Scope) -> None:
        """Notify nodes whenever this voter leads."""
        scope.every("gateway files", SEARCH_S, lambda: self._search(scope))

    async def sync(self, sender: Identity, state: GatewayState) -> GatewayAssignment:
        """Handle `gateway_sync`."""
        files = self._rules.gateway_of(sender.name)
        revision = self._rules.revision.revision
        known = self._state(sender)
        if state != known and (files or known) and member_of(sender.name) == sender.name:
            await self._log.put(GATEWAYS + sender.tag.hex(), _STATE.encode(state))
        if (contact := self._contacts.get(sender.tag)) is not None and contact.revision == revision:
            self._contacts[sender.tag] = contact._replace(is_enabled=True)
        is_new = files is not None and state.received != files.digest
        return GatewayAssignment(files is not None, files if is_new else None)

    def _state(self, member: Identity) -> GatewayState | None:
        saved = self._log.state.values.get(GATEWAYS + member.tag.hex())
        return None if saved is None else _STATE.decode(saved.value)

    def state_of(self, member: Identity) -> tuple[RolloutState, int | None, str]:
        """Return `gateway`, `revision` and `rejected` of a `RecordedMember`."""
        state = self._state(member) or GatewayState()
        files = self._rules.gateway_of(member.name)
        if files is None:
            return "unassigned", state.running, ""
        if (contact := self._contacts.get(member.tag)) is not None and contact.is_enabled is False:
            return "disabled", None, ""
        if state.received == files.digest and state.rejected:
            return "rejected", state.running, state.rejected
        is_running = state.received == files.digest and state.runs_received
        return "running" if is_running else "pending", state.running, ""

    def problems(self) -> Iterator[Problem]:
        """Yield a warning if running nodes have not opted in to their gateway files."""
        names = [node.name for node in self._living() if self.state_of(node)[0] == "disabled"]
        if names:
            text = f"these nodes do not run the gateway file of their role: {', '.join(names):.800}"
            fix = "start each with `meshfold node run --app gateway`, or change its role"
            yield Problem(ProblemKind.NODE, self._me.name, "gateway files", text, fix, "warning")

    def _living(self) -> list[Identity]:
        """Return the nodes that can be notified. Without gateway files, that takes no work."""
        if self._log.leading_term is None or not (self._rules.gateways or self._contacts):
            return []
        directory = self._directory
        others = (directory.lookup(bytes.fromhex(own.id)) for own in directory.members() if own.alive)
        return [self._me.identity, *(node for node in others if node and not self._me.is_ours(node))]

    def _search(self, scope: Scope) -> None:
        revision = self._rules.revision.revision
        now_ms = self._me.clock.mono_ms()
        contacts: dict[bytes, _Contact] = {}
        for node in self._living():
            due = _Contact(self._directory.incarnation(node.tag), revision, None, now_ms)
            last = self._contacts.get(node.tag)
            is_same = last is not None and last[:2] == due[:2]
            if last and is_same and (last.is_enabled is not None or now_ms - last.at_ms < 1000 * RETRY_S):
                contacts[node.tag] = last
            elif self._rules.gateway_of(node.name) or self._state(node):
                contacts[node.tag] = due
                scope.isolate("notifying a gateway", self._notify(node, due))
        self._contacts = contacts

    async def _notify(self, node: Identity, contact: _Contact) -> None:
        with contextlib.suppress(MeshfoldError):
            if self._me.is_ours(node):
                mode = await self._responder.answer_self(GATEWAY_CHANGED, NOTHING)
            else:
                mode = await self._requester.ask(node, GATEWAY_CHANGED, NOTHING)
            if self._contacts.get(node.tag) is contact:
                self._contacts[node.tag] = contact._replace(is_enabled=mode.is_enabled)
                if not mode.is_enabled and self._state(node) is not None:
                    await self._log.delete(GATEWAYS + node.tag.hex())
