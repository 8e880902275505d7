"""The table `[streams]`, which gives patterns of durable routes a JetStream stream of their own.

A reader reads one stream, because the order of a merge would depend on clocks, and a replay could give other
results. A stored route never moves, because offsets, cut-offs and the index refer to its sequence numbers.
"""

import re
from collections.abc import Collection
from functools import lru_cache
from typing import Final

import msgspec

from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.streams import DEFAULT_STREAM, STREAMS_MAX
from meshfold_mesh.rules.document import Document
from meshfold_mesh.rules.verbs import SELF, route_pattern, route_patterns, spell
from meshfold_security.capability import pattern_covers, pattern_overlap

__all__ = ("StreamRules", "parse_streams")

#: The maximum routes in the table.
ROUTES_MAX: Final = 64
#: The addresses whose streams are cached.
CACHED_MAX: Final = 65_536


class StreamRules(msgspec.Struct, frozen=True):
    """Assigns each route to a stream."""

    #: each pattern with the alias of its stream. Those of different streams do not overlap
    patterns: frozenset[tuple[str, str]] = frozenset()

    @property
    def aliases(self) -> list[str]:
        """All streams, with the default one first."""
        return [DEFAULT_STREAM, *sorted({alias for _, alias in self.patterns})]

    def of(self, address: str) -> str:
        """Return the stream of an address, or that of the rule which covers a pattern."""
        return _covering(self.patterns, address) if self.patterns else DEFAULT_STREAM

    def of_matches(self, pattern: str) -> set[str]:
        """Return the streams of all routes that a pattern can match, whether they exist or not."""
        return {self.of(pattern), *(alias for own, alias in self.patterns if pattern_overlap(own, pattern))}

    def require_one(self, inputs: Collection[Address]) -> str:
        """Return the stream of the inputs of a reader.

        :raises WiringError: if they are in several streams, or a placeholder can match routes in several
        """
        streams = {address.pattern: self.of_matches(address.pattern) for address in inputs}
        aliases = set[str]().union(*streams.values())
        if len(aliases) <= 1:
            return min(aliases, default=DEFAULT_STREAM)
        target = min(aliases - {DEFAULT_STREAM})
        places = ", ".join(
            f"{spell(pattern)} is in {' and '.join(sorted(own))}" for pattern, own in sorted(streams.items())
        )
        outside = sorted({spell(pattern) for pattern, own in streams.items() if own != {target}})
        quoted = ", ".join(f'"{route}"' for route in outside)
        raise WiringError(
            f"the inputs of one reader must be in one stream, but {places}",
            fix=f"list {quoted} only under `{target}` in the table [streams] of rules.toml,"
            " and run `meshfold rules apply`",
            item=outside[0],
        )


@lru_cache(CACHED_MAX)
def _covering(patterns: frozenset[tuple[str, str]], address: str) -> str:
    return next((alias for pattern, alias in patterns if pattern_covers(pattern, address)), DEFAULT_STREAM)


def parse_streams(document: Document, value: object) -> StreamRules:
    """Return the rules of the table.

    :raises ConfigError: if the table is invalid
    """
    table = document.table(("streams",), value)
    if len(table) >= STREAMS_MAX:
        what = f"[streams] has {len(table)} streams, and the maximum is {STREAMS_MAX - 1}"
        raise document.error(("streams",), what, "let routes with the same retention share a stream")
    for alias in table:
        if alias == DEFAULT_STREAM or not re.fullmatch(r"[a-z0-9-]{1,16}", alias):
            fix = f"use up to 16 of a-z, 0-9 and -; `{DEFAULT_STREAM}` has all routes that are not listed"
            raise document.error(("streams", alias), f"{alias!r} cannot be the name of a stream", fix)
    targets = [
        (place, alias, document.typed(place, target, str))
        for alias, listed in table.items()
        for place, target in document.items(("streams", alias), listed)
    ]
    if len(targets) > ROUTES_MAX:
        what = f"[streams] names {len(targets)} routes, and the maximum is {ROUTES_MAX}"
        raise document.error(("streams",), what, "name several routes at once, with * or >")
    assigned: dict[str, str] = {}
    for place, alias, target in targets:
        if SELF in target:
            raise document.error(place, f"{SELF} is only valid in a role", "use * for any owner")
        with document.at(place):
            patterns = [route_pattern(target)] if "@" in target else route_patterns(target)
        for pattern in patterns:
            for earlier, other in assigned.items():
                if other != alias and (both := pattern_overlap(earlier, pattern)):
                    what = f"{spell(both)} would be in the streams {other} and {alias}"
                    raise document.error(place, what, f"narrow {target} or {spell(earlier)}")
            assigned[pattern] = alias
    return StreamRules(frozenset(assigned.items()))
