"""Filters what another member can see of this node according to that member's grants."""

from functools import cached_property
from typing import Any

from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.member.authorization import administers, require_action
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_security import Identity

__all__ = ("GrantFilter",)


class GrantFilter:
    """Decides what a member of the mesh may see of this node's graph.

    The node itself sees everything. This class implements `Authorizer`.
    """

    def __init__(self, me: ThisNode, trust: MeshTrust, sender: Identity) -> None:
        self._me = me
        self._trust = trust
        self._book = trust.book
        self._sender = sender
        self._own = me.is_ours(sender)

    def sees(self, action: Action, address: Address) -> bool:
        """Return whether a grant of the sender currently allows the action.

        Items that are filtered from a list are not logged as denied.
        """
        return self._own or self._book.probe(self._sender.tag, action, address).allowed

    def require(self, action: Action, r: Route[Any]) -> None:
        """Check that a grant of the sender allows the action on a route.

        :raises GrantDenied: if no grant does
        """
        self.require_address(action, r.addr)

    def require_address(self, action: Action, address: Address) -> None:
        """Like `require`, but for an address."""
        if not self._own:
            self._book.require(self._sender.tag, action, address)

    def opens(self, event: Event[Any]) -> bool:
        """Return whether the sender may decrypt an event, and charge the event to the grant's budget.

        :raises FrameRejected: with reason `limit` if the budget is exhausted
        """
        if not self._own:
            address = event.route.addr
            since_ms = self._book.opens_since(self._sender.tag, Action.PAYLOAD_OPEN, address)
            if event.ingest_time < since_ms * 1_000_000:
                return False
            decision = self._book.decide(self._sender.tag, Action.PAYLOAD_OPEN, address)
            size_bytes = event.payload_size
            now_ns = self._me.clock.mono_ns()
            self._trust.grant_rates.spend(decision, events=1, size_bytes=size_bytes, now_ns=now_ns)
        return True

    def require_any(self, action: Action) -> None:
        """Check that a grant of the sender allows the action on at least one route.

        :raises GrantDenied: if no grant does
        """
        if not self._own:
            require_action(self._book, self._sender, action, f"{action.name} here")

    def may_read(self, route: str) -> bool:
        """Return whether the sender may read the metadata of a route.

        The result is false for an event without a route.
        """
        return bool(route) and (self._reads_all or self.sees(Action.META_READ, Address.parse(route)))

    def may_read_address(self, address: Address) -> bool:
        """Like `may_read`, but for an address."""
        return self._reads_all or self.sees(Action.META_READ, address)

    def may_read_free_text(self) -> bool:
        """Return whether the sender may read free text, such as exception messages.

        Such text can name any route and contain any value.
        """
        opens_all = self._reads_all and self._has_everywhere(Action.PAYLOAD_OPEN)
        return opens_all or administers(self._book, self._sender)

    @cached_property
    def _reads_all(self) -> bool:
        """Whether the sender may read all metadata, which saves one decision per route of a report."""
        return self._has_everywhere(Action.META_READ)

    def _has_everywhere(self, action: Action) -> bool:
        return self._own or any(
            capability.actions & action and capability.pattern == ">"
            for grant in self._book.grants_of(self._sender.tag)
            for capability in grant.capabilities
        )
