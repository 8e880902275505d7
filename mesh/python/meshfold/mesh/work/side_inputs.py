"""`SideInputs`: which events of its side inputs a partition has taken.

A **side input** has no key, so the shuffle copies it to every inbox. If the shuffle's version lacks the input, or another version
of the partition has passed over copies, the partition reads it from the store (`side_reader.py`).
So an event may come both ways. Invariant: it is taken once.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from meshfold.core import Event, Route
from meshfold.core.model.route_finder import RouteFinder
from meshfold.mesh.store.position import Seen
from meshfold.mesh.work.task import Piece

__all__ = ("SideInputs",)

#: Runs of producers whose numbers are kept once the shuffle has caught up. The others are before `since_ns`.
SOURCES_KEPT: Final = 16
_PART: Final = "side inputs"


class _TakenEvents(msgspec.Struct, array_like=True):
    #: all events that were stored before this time of the broker
    since_ns: int = 0
    #: by route tag + producer + incarnation, the newest at the end
    sources: dict[bytes, Seen] = {}
    #: when the last copy was stored that was passed over; 0 if all of them have been read since
    passed_over_ns: int = 0


def _source_of(event: Event[Any]) -> bytes:
    return event.route.addr.tag + event.producer + event.incarnation


class SideInputs:
    """A part of the state of a task. Only a partition has routes here."""

    def __init__(self, routes: Sequence[Route[Any]], saved: Mapping[str, bytes]) -> None:
        self._routes = RouteFinder(routes)
        #: by the address of the input, also of one that only another version has
        self._taken: dict[str, _TakenEvents] = {}
        if _PART in saved:
            self._taken = msgspec.msgpack.decode(saved[_PART], type=dict[str, _TakenEvents])

    @property
    def parts(self) -> dict[str, bytes]:
        """What has to be saved."""
        return {_PART: msgspec.msgpack.encode(self._taken)} if self._taken else {}

    def clear(self) -> None:
        """Forget all events, because the task starts afresh."""
        self._taken = {}

    def since_ns(self, route: Route[Any]) -> int:
        """Return the time of the broker before which all events of a side input are taken."""
        return self._taken_of(route).since_ns

    def count_taken(self, piece: Piece) -> int:
        """Return how many events at the beginning of a piece were taken before."""
        if not self._is_side(piece):
            return 0
        first = piece.events[0]
        seen = self._taken_of(first.route).sources.get(_source_of(first), Seen())
        next_seq = first.seq + seen.leading(first.seq, piece.events[-1].seq)
        return bisect_left(piece.events, next_seq, key=lambda event: event.seq)

    def note_taken(self, piece: Piece, count: int) -> None:
        """Note that the first events of a piece are taken."""
        if not self._is_side(piece):
            return
        first = piece.events[0]
        taken = self._taken_of(first.route)
        seen = taken.sources.pop(_source_of(first), Seen())
        seen.add(first.seq, piece.events[count - 1].seq)
        taken.sources[_source_of(first)] = seen
        if piece.stored.after_ns >= taken.since_ns:
            taken.since_ns = piece.stored.after_ns
            if piece.is_shuffled:
                taken.sources = dict(list(taken.sources.items())[-SOURCES_KEPT:])

    def pass_over(self, piece: Piece) -> None:
        """Note that this version leaves a piece to a version that has its input."""
        taken = self._taken.setdefault(piece.unknown_input, _TakenEvents())
        taken.passed_over_ns = max(taken.passed_over_ns, piece.stored.until_ns)

    def passed_over_ns(self, route: Route[Any]) -> int:
        """Return the time of the broker up to which another version has passed over a side input, or 0."""
        return self._taken_of(route).passed_over_ns

    def note_caught_up(self, route: Route[Any]) -> None:
        """Note that all events of a side input that were passed over are taken."""
        self._taken_of(route).passed_over_ns = 0

    def _is_side(self, piece: Piece) -> bool:
        return bool(piece.events) and self._routes.get(piece.events[0].route.address) is not None

    def _taken_of(self, route: Route[Any]) -> _TakenEvents:
        return self._taken.setdefault(self._routes.given(route).address, _TakenEvents())
