"""Checks the routes that another node claims to own or use against its grants.

A node can name any number of routes, and checking a route costs much more than naming it. Each new route is
therefore charged to a per-node rate limit, and a route without a grant also to a smaller one. Once a limit is
reached, the rest of the list is not checked.

Granted routes are cached, because heartbeats repeat them. An entry stays for as long as any grant of the node
contains the permission that allowed it.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import Final, NamedTuple

import msgspec

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.budget import Budget, Limit
from meshfold_core.errors import FrameRejected, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.paging import ROUTES_MAX
from meshfold_mesh.protocol.replicas import member_of
from meshfold_security import GrantStore, Identity
from meshfold_security.capability import Capability, pattern_covers
from meshfold_security.capacity import MESH_MEMBERS_MAX, MESH_ROUTES_MAX

__all__ = ("RouteClaims", "RouteUse", "parse_address")

#: The action that each form of use needs: `m` metadata, `d` whole events, `w` write requests.
USES: Final = {"m": Action.META_READ, "d": Action.PAYLOAD_OPEN, "w": Action.WRITE_REQUEST}
#: The rates at which a member's routes without a grant, and its new routes, are checked. Heartbeats repeat
#: the claims, so the others are checked later.
DENIED: Final = Limit("denied_routes", "routes", 1024, per_s=128)
CHECKED: Final = Limit("checked_routes", "routes", 4096, per_s=2048)
#: The maximum cached routes per node, and the maximum nodes in the cache.
KNOWN_EACH_MAX: Final = 3 * ROUTES_MAX
KNOWN_NODES_MAX: Final = MESH_MEMBERS_MAX


@lru_cache(MESH_ROUTES_MAX)
def parse_address(text: str) -> Address:
    """A cached `Address.parse`, because heartbeats name the same routes repeatedly."""
    return Address.parse(text)


class _Known(msgspec.Struct):
    """The claims of a node that were granted."""

    #: the capabilities of its valid grants
    permissions: frozenset[Capability] = frozenset()
    #: each with the permission that allows it
    routes: dict[tuple[Action, str], Capability] = msgspec.field(
        default_factory=dict[tuple[Action, str], Capability]
    )

    def add(self, action: Action, address: str) -> None:
        """Remember a claim that was granted."""
        for permission in self.permissions if len(self.routes) < KNOWN_EACH_MAX else ():
            if permission.actions & action and pattern_covers(permission.pattern, address):
                self.routes[action, address] = permission
                return

    def keep_for(self, permissions: frozenset[Capability]) -> None:
        """Evict the claims whose permission the node no longer holds."""
        if not self.permissions <= permissions:
            self.routes = {
                claim: permission for claim, permission in self.routes.items() if permission in permissions
            }
        self.permissions = permissions


class RouteUse(NamedTuple):
    """How a node uses a route. Heartbeats and queries carry it as text: `FORM ADDRESS`."""

    form: str
    address: str

    @classmethod
    def parse(cls, text: str) -> RouteUse:
        """Read the text; the address is not checked."""
        form, _, address = text.partition(" ")
        return cls(form, address)

    def __str__(self) -> str:
        return f"{self.form} {self.address}"


class RouteClaims:
    """Checks the claims of other nodes against their grants."""

    def __init__(self, book: GrantStore, mono_ns: Callable[[], int]) -> None:
        self._book = book
        self._refused = Budget(DENIED, mono_ns)
        self._checked = Budget(CHECKED, mono_ns)
        #: by node, in least-recently-used order
        self._known: BoundedDict[bytes, _Known] = BoundedDict(KNOWN_NODES_MAX)

    def owned(self, owner: Identity, addresses: Iterable[str]) -> list[str]:
        """Return the routes that the node holds a grant to own.

        :raises FrameRejected: with reason `route` if one is not an address
        """
        claims = (RouteUse("", address) for address in addresses)
        return [claim.address for claim in self._granted(owner, claims)]

    def used(self, user: Identity, uses: Iterable[str]) -> list[RouteUse]:
        """Return the uses that the node holds a grant for.

        :param uses: `FORM ADDRESS` strings; those with an unknown form are ignored
        :raises FrameRejected: with reason `route` if one does not name an address
        """
        claims = (RouteUse.parse(use) for use in uses)
        return list(self._granted(user, (claim for claim in claims if claim.form in USES)))

    def refuse(self, node: Identity) -> None:
        """Charge one denied route to the node's rate limit.

        :raises FrameRejected: with reason `limit` if the limit is reached
        """
        if not self._refused.try_charge(member_of(node.name)):
            raise FrameRejected("limit", f"{node.name} has named too many routes without a grant")

    def _known_of(self, tag: bytes) -> _Known:
        """Return a node's cached routes that its grants still allow."""
        known = self._known.pop(tag, None) or _Known()
        known.keep_for(
            frozenset(permission for grant in self._book.grants_of(tag) for permission in grant.capabilities)
        )
        self._known[tag] = known
        return known

    def _granted(self, node: Identity, claims: Iterable[RouteUse]) -> Iterator[RouteUse]:
        known = self._known_of(node.tag)
        for claim in claims:
            action = USES.get(claim.form, Action.OWN)
            if (action, claim.address) in known.routes:
                yield claim
                continue
            if not self._checked.try_charge(member_of(node.name)):
                return
            try:
                # `probe` does not audit a denial: a claim repeats in every heartbeat, and is not an attempt
                # to use the route.
                allowed = self._book.probe(node.tag, action, parse_address(claim.address)).allowed
            except WiringError as error:
                raise FrameRejected("route", str(error)) from None
            if allowed:
                known.add(action, claim.address)
                yield claim
                continue
            try:
                self.refuse(node)
            except FrameRejected:
                return
