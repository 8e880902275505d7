"""Uses of routes with placeholders.

A node that reads `{vehicle}/gps/position` counts as a user of every route that matches.
"""

from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Final

from meshfold_mesh.member.route_claims import RouteUse, parse_address

__all__ = ("PATTERNS_MAX", "PatternUses", "is_pattern", "uses_among")

#: The maximum routes with placeholders that one node may read live. For each, its contacts must compare all
#: their routes.
PATTERNS_MAX: Final = 64


def is_pattern(use: RouteUse) -> bool:
    """Return whether a validated use reads a route with placeholders."""
    return use.form in ("d", "m") and "_7b" in use.address and bool(parse_address(use.address).placeholders)


def _matches(use: RouteUse, address: str) -> bool:
    return parse_address(use.address).covers(parse_address(address))


def _owner(address: str) -> str:
    return parse_address(address).pattern.split(".")[2]


def uses_among(uses: Collection[RouteUse], addresses: Collection[str]) -> Iterator[RouteUse]:
    """Yield the uses that concern `addresses`, expanding each route with placeholders to its matches."""
    yield from (use for use in uses if use.address in addresses)
    for use in islice(filter(is_pattern, uses), PATTERNS_MAX):
        yield from (RouteUse(use.form, address) for address in addresses if _matches(use, address))


class PatternUses:
    """Which nodes name such a use in their heartbeats."""

    def __init__(self) -> None:
        #: by the tag of a node: its uses, each with the time at which it was first named
        self._uses: dict[bytes, dict[RouteUse, int]] = {}
        #: by the tag of a node: the owners in its patterns, so that a lookup can skip the node
        self._owners: dict[bytes, set[str]] = {}

    def change(self, tag: bytes, gone: Iterable[str], new: Iterable[str], now_ms: int) -> None:
        """Record the uses that a node has removed and added.

        Both lists may also contain addresses that the node shares.
        """
        uses = self._uses.pop(tag, {})
        self._owners.pop(tag, None)
        for name in gone if uses else ():
            uses.pop(RouteUse.parse(name), None)
        for use in sorted(filter(is_pattern, map(RouteUse.parse, new))):
            if len(uses) < PATTERNS_MAX:
                uses[use] = now_ms
        if uses:
            self._uses[tag] = uses
            self._owners[tag] = {_owner(use.address) for use in uses}

    def of(self, tag: bytes) -> list[RouteUse]:
        """Return the uses of a node."""
        return list(self._uses.get(tag, ()))

    def users(self, form: str, address: str) -> dict[bytes, int]:
        """Return the nodes whose placeholders match an address, each with the time since which they do."""
        return {
            tag: since_ms
            for tag, uses in self._uses.items()
            if "*" in self._owners[tag] or _owner(address) in self._owners[tag]
            for use, since_ms in uses.items()
            if use.form == form and _matches(use, address)
        }
