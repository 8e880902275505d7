"""Distributes the gateway files of the rules, and records which revision each member runs.

The leader notifies every run of an assigned node once for each revision. A lost notification, a new leader
and a node that returns are therefore the same case.
"""

import contextlib
from collections.abc import Iterator
from functools import partial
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
from meshfold_mesh.voter.members.heard_members import HeardMembers
from meshfold_mesh.voter.state.member_registry import GATEWAYS
from meshfold_mesh.voter.state.parsing import in_turns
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
        #: the nodes among those that have not responded
        self._unanswered: set[bytes] = set()
        self._heard = HeardMembers(me.clock, trust.directory, control)
        #: the term and the revision for which all nodes were searched
        self._searched = (0, 0)
        handlers.serve(GATEWAY_SYNC, self.sync)

    def start(self, scope: Scope) -> None:
        """Notify nodes whenever this voter leads."""
        scope.every("gateway files", SEARCH_S, partial(self._search, scope))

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
        disabled = (tag for tag, contact in self._contacts.items() if contact.is_enabled is False)
        nodes = filter(None, map(self._living, disabled))
        names = sorted(node.name for node in nodes if self._rules.gateway_of(node.name))
        if names:
            text = f"these nodes do not run the gateway file of their role: {', '.join(names):.800}"
            fix = "start each with `meshfold node run --app gateway`, or change its role"
            yield Problem(ProblemKind.NODE, self._me.name, "gateway files", text, fix, "warning")

    def _living(self, tag: bytes) -> Identity | None:
        """Return a node if it can be notified."""
        if tag == self._me.identity.tag:
            return self._me.identity
        return self._directory.lookup(tag) if self._directory.alive(tag) else None

    async def _search(self, scope: Scope) -> None:
        """After a new term or revision, look at all nodes. Otherwise, only at those that were just heard."""
        term = self._log.leading_term
        if term is None:
            self._contacts.clear()
        if term is None or not (self._rules.gateways or self._contacts):
            return
        current = term, self._rules.revision.revision
        earlier = self._directory.tags() if current != self._searched else sorted(self._unanswered)
        async for tag in in_turns([self._me.identity.tag, *earlier]):
            self._notify_if_due(scope, tag)
        self._searched = current
        async for tag in self._heard.due():
            self._notify_if_due(scope, tag)

    def _notify_if_due(self, scope: Scope, tag: bytes) -> None:
        now_ms = self._me.clock.mono_ms()
        due = _Contact(self._directory.incarnation(tag), self._rules.revision.revision, None, now_ms)
        last = self._contacts.get(tag)
        node = self._living(tag)
        if node is not None and last is not None and last[:2] == due[:2]:
            if last.is_enabled is not None:
                self._unanswered.discard(tag)
                return
            if now_ms - last.at_ms < 1000 * RETRY_S:
                return
        if node is not None and (self._rules.gateway_of(node.name) or self._state(node)):
            self._contacts[tag] = due
            self._unanswered.add(tag)
            scope.isolate("notifying a gateway", self._notify(node, due))
        else:
            self._contacts.pop(tag, None)
            self._unanswered.discard(tag)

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
