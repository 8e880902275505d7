"""Serves the keys of past epochs, one route and epoch at a time.

Key packets have only current and announced keys, because a packet with all earlier ones would grow with each
rotation. A node cannot keep them itself: one that was offline has never had those in between.
"""

from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.keys import EARLIER_KEY, EarlierKey, FetchEarlierKey
from meshfold_mesh.protocol.latest_routes import has_snapshots
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.rpc.voter_client import TRANSIENT
from meshfold_mesh.voter.control import Control
from meshfold_security import GrantStore, Identity
from meshfold_security.earlier_keys import HeldPermission, key_period_of, may_have

__all__ = ("EarlierKeyHandlers",)

#: The seconds between removals of expired permissions.
FORGET_S: Final = 600.0


class EarlierKeyHandlers:
    """Serves `earlier_key` on the leading voter."""

    def __init__(
        self,
        me: ThisNode,
        book: GrantStore,
        audit: AuditLog,
        scope: Scope,
        handlers: Handlers,
        control: Control,
    ) -> None:
        self._me = me
        self._book = book
        self._audit = audit
        self._control = control
        handlers.serve(EARLIER_KEY, self.earlier_key)
        scope.every(
            "removing expired permissions", FORGET_S, self._delete_ended, at_once=False, quiet=TRANSIENT
        )

    async def _delete_ended(self) -> None:
        if self._control.leads:
            await self._control.policy_store.lead()
            await self._control.held_permissions.forget_ended()

    async def earlier_key(self, sender: Identity, request: FetchEarlierKey) -> EarlierKey:
        """Handle `earlier_key`. The key of one route decrypts no other route.

        :raises GrantDenied: if the sender neither owns the route nor may read it
        """
        address = Address.parse(request.route)
        wanted = (
            {"m": Action.META_READ, "d": Action.PAYLOAD_OPEN} if request.payloads else {"m": Action.META_READ}
        )
        store = self._control.policy_store
        if all(request.epochs > vector for _, vector in store.record.epochs.timeline(address.tokens)):
            return EarlierKey("unknown")
        # A current key is sent only in a key packet. The voters rely on this when they determine which keys
        # the holder of an expired grant has received.
        if request.epochs >= store.record.epochs.vector(address.tokens, self._me.clock.now_ms()):
            return EarlierKey("not_ended")
        period = key_period_of(store.history, address, request.epochs)
        keys = {
            key_class: key
            for key_class in wanted
            if (key := store.tree.route_key(key_class, address.tokens, request.epochs)) is not None
        }
        if period is None or len(keys) < len(wanted):
            return EarlierKey("gone")
        capabilities = [
            capability for grant in store.grants_with_keys(sender.tag) for capability in grant.capabilities
        ]
        # A replica's permissions count from when its member received them.
        member = self._control.members.member_for(sender)
        holders = dict.fromkeys((sender.node_pub, member.node_pub))
        held = [permission for holder in holders for permission in self._control.held_permissions.of(holder)]
        if self._has_predecessor(sender, address):
            # It has to know the times and keys of the stored events, so that it does not repeat them.
            held.append(HeldPermission("m", address.text, 0))
        is_limited = any(self._book.opens_since(sender.tag, action, address) for action in wanted.values())
        is_permitted = all(may_have(key_class, address, period, capabilities, held) for key_class in wanted)
        allowed = is_permitted or self._has_latest_values(address, request.epochs, is_limited=is_limited)
        self._audit.record(
            sender.name, "earlier key", address.short, allowed, "" if allowed else "before its permission"
        )
        if not allowed:
            return EarlierKey("before_permission")
        return EarlierKey("given", keys, is_for_values=not (is_permitted or self._control.rules.is_open))

    def _has_predecessor(self, sender: Identity, address: Address) -> bool:
        """Return whether a node may publish on a route that a retired member with its name has written."""

        if not self._book.probe(sender.tag, Action.OWN, address).allowed:
            return False
        writers = self._control.catalog.writers(address.text)
        return any(tag.hex() in writers for tag in self._control.members.predecessors(sender.name))

    def _has_latest_values(self, address: Address, epochs: tuple[int, ...], *, is_limited: bool) -> bool:
        """Return whether a key may be needed for the values of a `latest` route.

        Only a running writer re-encrypts them after a key rotation, and nobody does at another site.

        :param is_limited: whether the reader's grant names a time from which it may read
        """

        catalog = self._control.catalog
        record = catalog.route(address.text)
        head = catalog.head_of(address.text)
        if record is None or head is None or not has_snapshots(record.delivery):
            return False
        if address.site is not None and self._control.rules.is_open:
            return True
        needed = catalog.usage(address.text, head.generation).snapshots.key_epochs
        # Before format level 5, the voters saved any epochs that a writer stated.
        is_invented = needed > self._control.policy_store.record.epochs.timeline(address.tokens)[-1][1]
        return not is_limited and (is_invented or epochs >= needed)
