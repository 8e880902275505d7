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
from meshfold.mesh.consumers.pipelines.task import Piece
from meshfold.mesh.member.route_claims import parse_address
from meshfold.mesh.store.position import RUNS_MAX, SOURCES_MAX, Seen

__all__ = ("SideInputs",)

_TIMES: Final = "side inputs"
#: There is such a part for each route and producer, so that a commit writes only those with new events.
_RUNS: Final = "side events "
_RUNS_DECODER: Final = msgspec.msgpack.Decoder(dict[bytes, Seen])


class _InputTimes(msgspec.Struct, array_like=True):
    #: all events that were stored before this time of the broker are taken
    since_ns: int = 0
    #: when the last copy was stored that was passed over; 0 if all of them have been read since
    passed_over_ns: int = 0


def _part_of(event: Event[Any]) -> str:
    return _RUNS + (event.route.addr.tag + event.producer).hex()


class SideInputs:
    """A part of the state of a task. Only a partition has routes here."""

    def __init__(self, routes: Sequence[Route[Any]], saved: Mapping[str, bytes]) -> None:
        self._routes = RouteFinder(routes)
        #: by the address of the input, also of one that only another version has
        self._times: dict[str, _InputTimes] = {}
        if _TIMES in saved:
            self._times = msgspec.msgpack.decode(saved[_TIMES], type=dict[str, _InputTimes])
        self._runs = {name: part for name, part in saved.items() if name.startswith(_RUNS)}

    @property
    def parts(self) -> dict[str, bytes]:
        """What has to be saved."""
        return {_TIMES: msgspec.msgpack.encode(self._times), **self._runs} if self._times else {}

    def clear(self) -> None:
        """Forget all events, because the task starts afresh."""
        self._times = {}
        self._runs = {}

    def since_ns(self, route: Route[Any]) -> int:
        """Return the time of the broker before which all events of a route are taken, under whichever input."""
        covering = (
            times
            for address, times in self._times.items()
            if address == route.address or parse_address(address).covers(route.addr)
        )
        return max((times.since_ns for times in covering), default=0)

    def count_taken(self, piece: Piece) -> int:
        """Return how many events at the beginning of a piece were taken before."""
        if not self._is_side(piece):
            return 0
        first = piece.events[0]
        seen = self._runs_of(first).get(first.incarnation, Seen())
        next_seq = first.seq + seen.leading(first.seq, piece.events[-1].seq)
        return bisect_left(piece.events, next_seq, key=lambda event: event.seq)

    def note_taken(self, piece: Piece, count: int) -> None:
        """Note that the first events of a piece are taken."""
        if not self._is_side(piece):
            return
        first = piece.events[0]
        runs = self._runs_of(first)
        seen = runs[first.incarnation] = runs.pop(first.incarnation, Seen())
        seen.add(first.seq, piece.events[count - 1].seq)
        self._runs.pop(_part_of(first), None)
        times = self._times_of(first.route)
        if piece.is_shuffled and piece.stored.after_ns >= times.since_ns:
            # The shuffle has caught up, so no more copies of earlier events come. Keep as much as a position does.
            runs = dict(list(runs.items())[-RUNS_MAX:])
            while len(self._runs) >= SOURCES_MAX:
                del self._runs[next(iter(self._runs))]
        self._runs[_part_of(first)] = msgspec.msgpack.encode(runs)
        times.since_ns = max(times.since_ns, piece.stored.after_ns)

    def pass_over(self, piece: Piece) -> None:
        """Note that this version leaves a piece to a version that has its input."""
        times = self._times.setdefault(piece.unknown_input, _InputTimes())
        times.passed_over_ns = max(times.passed_over_ns, piece.stored.until_ns)

    def passed_over_ns(self, route: Route[Any]) -> int:
        """Return the time of the broker up to which another version has passed over a side input, or 0."""
        return self._times_of(route).passed_over_ns

    def note_caught_up(self, route: Route[Any]) -> None:
        """Note that all events of a side input that were passed over are taken."""
        self._times_of(route).passed_over_ns = 0

    def _is_side(self, piece: Piece) -> bool:
        return bool(piece.events) and self._routes.get(piece.events[0].route.address) is not None

    def _times_of(self, route: Route[Any]) -> _InputTimes:
        return self._times.setdefault(self._routes.given(route).address, _InputTimes())

    def _runs_of(self, event: Event[Any]) -> dict[bytes, Seen]:
        """Return the taken numbers of an event's producer by incarnation, the newest at the end."""
        part = self._runs.get(_part_of(event))
        return {} if part is None else _RUNS_DECODER.decode(part)
