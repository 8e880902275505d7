"""`WildcardRoutes`: the routes whose keys a node has to ask for by name.

Keys are derived from those of prefixes. For `*/kiln/reading` the prefix before the `*` would open every route, so a node gets a key for
each route that it names instead. It names those that it has needed a key for, and the voters send the next ones with each rotation.
"""

from __future__ import annotations

from collections.abc import Callable

from meshfold.core import Address
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.protocol.credentials import NAMED_ROUTES_MAX
from meshfold.security.capability import has_wildcard, matches
from meshfold.security.key_tree import key_classes

__all__ = ("WildcardRoutes",)


class WildcardRoutes:
    """The routes of one node. Beyond `NAMED_ROUTES_MAX` it forgets the oldest, and names it again when it misses its key."""

    def __init__(self, me: ThisNode) -> None:
        self._me = me
        #: has the voters asked for keys
        self.refresh: Callable[[], object] = lambda: None
        self._named: dict[str, None] = {}

    @property
    def named(self) -> list[str]:
        """The addresses for the next query for keys."""
        return list(self._named)

    def want(self, key_class: str, address: Address) -> bool:
        """Have the voters asked for a key that is missing, if a pattern with `*` gives it. Return whether one does."""
        if not any(
            has_wildcard(capability.pattern)
            and key_class in key_classes(capability.actions)
            and matches(capability.pattern, address)
            for grant in list(self._me.grants.values())
            for capability in grant.capabilities
        ):
            return False
        if address.text not in self._named:
            if len(self._named) >= NAMED_ROUTES_MAX:
                del self._named[next(iter(self._named))]
            self._named[address.text] = None
            self.refresh()
        return True
