"""`OriginTimes`: how far the results on an output have come, if a `key_by` follows their window.

Several windows then have one key, and the last result of that key says nothing of a slow device. But a result
names the origins that its window has waited for, and all of those had passed its time.

This module uses no network and no clock.
"""

import heapq
from operator import itemgetter
from typing import Any, Literal, NamedTuple

import msgspec

from meshfold_core.model.event import Event
from meshfold_mesh.consumers.ranges import FIRST_NS
from meshfold_native import result_origins

__all__ = ("OriginTimes", "Place")


class Place(NamedTuple):
    """Where a result is in relation to those of the earlier version."""

    #: `earlier`: that version has closed its window. `unknown`: it may have done so
    side: Literal["earlier", "later", "unknown"]
    #: the time of the last earlier result that may have its input, if one is known
    last_ns: int | None
    #: whether the earlier results show how far its input had come
    is_known: bool


class OriginTimes(msgspec.Struct, omit_defaults=True):
    """Times of final results, in ns."""

    #: by origin: that of the last one which names it
    named_ns: dict[int, int] = {}
    #: that of the last one that does not name all its origins
    unnamed_ns: int = FIRST_NS
    #: Whether this version may close other windows than the earlier one, or close them at other times.
    is_retimed: bool = False

    def add(self, result: Event[Any]) -> None:
        """Record a final result of the earlier version."""
        origins, has_ended = result_origins(result)
        for origin in origins:
            self.named_ns[origin] = max(result.time, self.named_ns.get(origin, FIRST_NS))
        if (has_ended or not origins) and not result.replaces:
            self.unnamed_ns = max(self.unnamed_ns, result.time)

    def trim(self, count: int) -> None:
        """Keep only so many origins: those with the newest results."""
        kept = dict(heapq.nlargest(count, self.named_ns.items(), key=itemgetter(1)))
        self.unnamed_ns = max(
            [self.unnamed_ns, *(ns for own, ns in self.named_ns.items() if own not in kept)]
        )
        self.named_ns = kept

    def place_of(self, result: Event[Any], key_ns: int | None, *, is_replayed: bool) -> Place:
        """Return that of a result of this version.

        :param key_ns: the time of the last earlier result with its key
        :param is_replayed: whether a rebuild has closed its window
        """
        origins, has_ended = result_origins(result)
        # The origin that has ended may be one with input, or may only have stood for a backlog.
        if not self.named_ns or (has_ended and len({own[:3:2] for own in result.parent_ranges}) != 1):
            origins = []
        times_ns = [self.named_ns.get(own, FIRST_NS) for own in origins]
        if times_ns and result.time <= min(times_ns) and not has_ended:
            return Place("earlier", None, True)
        if not (self.is_retimed or is_replayed):
            # Its window was open in the earlier version too.
            return Place("later", None, False)
        doubted_ns = FIRST_NS if key_ns is None else key_ns
        if times_ns and self.is_retimed:
            doubted_ns = min(doubted_ns, self.unnamed_ns)
        last_ns = max([doubted_ns, *times_ns])
        # A replay can name an origin that no earlier result has named, although all have waited for it.
        is_unknown = result.time <= (last_ns if is_replayed or has_ended else doubted_ns)
        return Place(
            "unknown" if is_unknown else "later",
            last_ns if self.is_retimed and last_ns > FIRST_NS else None,
            min(times_ns, default=doubted_ns) > FIRST_NS,
        )
