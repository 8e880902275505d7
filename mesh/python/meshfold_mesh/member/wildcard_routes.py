"""Tracks the routes whose keys a node must request by name.

Keys are derived from the keys of their prefixes. For `*/kiln/reading`, the key of the prefix before the `*`
would decrypt every route, so the node instead gets one key for each route that it names. It names the routes
that it has needed a key for, and the voters send their new keys with each rotation.

One query names at most `NAMED_ROUTES_MAX` routes. A node that needs more sends several queries, and retains
the keys of the routes that it no longer names. If one of those keys is missing, a rotation has happened, so
the node requests all of them again. A capability for each matching route would make grants grow with the
fleet.
"""

from collections.abc import Callable
from itertools import islice

from meshfold_core.model.address import Address
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.credentials import NAMED_ROUTES_MAX
from meshfold_security.capability import has_wildcard, matches
from meshfold_security.capacity import MESH_ROUTES_MAX
from meshfold_security.key_tree import key_classes

__all__ = ("WildcardRoutes",)


class WildcardRoutes:
    """The routes of one node. Each of its tables is an ordered set of addresses."""

    def __init__(self, me: ThisNode) -> None:
        self._me = me
        #: triggers a request for keys from the voters
        self.refresh: Callable[[], object] = lambda: None
        self._waiting: dict[str, None] = {}
        self._named: dict[str, None] = {}
        self._named_earlier: dict[str, None] = {}

    def name_next(self) -> list[str]:
        """Return the addresses for the next key query. If more are waiting, another query follows."""
        for address in list(islice(self._waiting, NAMED_ROUTES_MAX // 2)):
            del self._waiting[address]
            self._named[address] = None
        for address in list(self._named)[:-NAMED_ROUTES_MAX]:
            del self._named[address]
            self._named_earlier[address] = None
        for address in list(islice(self._named_earlier, max(0, len(self._named_earlier) - MESH_ROUTES_MAX))):
            del self._named_earlier[address]
        if self._waiting:
            self.refresh()
        return list(self._named)

    def want(self, key_class: str, address: Address) -> bool:
        """Request a missing key from the voters, if a pattern with `*` grants it.

        Return whether such a pattern exists.
        """
        if not any(
            has_wildcard(capability.pattern)
            and key_class in key_classes(capability.actions)
            and matches(capability.pattern, address)
            for grant in list(self._me.grants.values())
            for capability in grant.capabilities
        ):
            return False
        text = address.text
        if text in self._named:
            # Move it to the end, so that it is not evicted before its key arrives.
            self._named[text] = self._named.pop(text)
        elif text not in self._waiting and len(self._waiting) < MESH_ROUTES_MAX:
            self._waiting[text] = None
            if text in self._named_earlier:
                self._waiting |= self._named_earlier
                self._named_earlier = {}
            self.refresh()
        return True
