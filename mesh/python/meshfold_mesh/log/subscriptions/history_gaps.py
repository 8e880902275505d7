"""Determines which stored events are missing in a span of event time.

The time of a missing event is unknown, so it is assumed to lie between the times of its neighbours in the
producer's run. This module uses no network and no clock.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from operator import attrgetter
from typing import Any, NamedTuple

from meshfold_core.history.gap import Gap
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.protocol.store import FollowResponse
from meshfold_security import Header

__all__ = ("HistoryGaps", "TimeSpan")


class TimeSpan(NamedTuple):
    """Event times in ns, from `since` up to `until`, which is not included. None is no bound."""

    since: int | None
    until: int | None

    def select(self, events: Sequence[Event[Any]]) -> list[Event[Any]]:
        """Return the events whose times are in the span."""
        since = -(2**63) if self.since is None else self.since
        until = 2**63 if self.until is None else self.until
        return [event for event in events if since <= event.time < until]

    def touches(self, gap: Gap) -> bool:
        """Return whether an event of a gap may be in the span."""
        is_before = gap.until is not None and self.since is not None and gap.until < self.since
        is_after = gap.since is not None and self.until is not None and gap.since >= self.until
        return not is_before and not is_after


@dataclass(slots=True)
class _Stretch:
    """Consecutive events of one run that are stored."""

    first_seq: int
    last_seq: int
    #: The times of the first and the last event. Without a key, only the time at which the last one was
    #: encrypted is known.
    first_ns: int | None
    last_ns: int

    @property
    def has_key(self) -> bool:
        return self.first_ns is not None


class HistoryGaps:
    """The gaps of one reading of the store."""

    def __init__(self) -> None:
        #: by the text of the route, the producer and the incarnation
        self._runs: dict[tuple[str, bytes, bytes], list[_Stretch]] = {}
        #: by the text of the route: the time of the first event that is stored,
        #: and the events that do not fit
        self._first_ns: dict[str, int] = {}
        self._unfit: dict[str, Gap] = {}

    def record_read(self, events: Sequence[Event[Any]]) -> None:
        """Record the events of a batch."""
        first = events[0]
        last = events[-1]
        self._first_ns.setdefault(first.route.text, first.time)
        run = first.route.text, first.producer, first.incarnation
        self._add(run, _Stretch(first.seq, last.seq, first.time, last.time))

    def record_unreadable(self, route: Route[Any], header: Header) -> None:
        """Record a frame whose key this node does not get."""
        last_seq = header.first_seq + header.n_events - 1
        run = route.text, header.sender_tag, header.incarnation
        self._add(run, _Stretch(header.first_seq, last_seq, None, ((header.hlc >> 16) + 1) * 10**6))

    def _add(self, run: tuple[str, bytes, bytes], stretch: _Stretch) -> None:
        stretches = self._runs.setdefault(run, [])
        last = stretches[-1] if stretches else None
        if last is not None and (last.last_seq + 1, last.has_key) == (stretch.first_seq, stretch.has_key):
            last.last_seq = stretch.last_seq
            last.last_ns = stretch.last_ns
        else:
            stretches.append(stretch)

    def record_unfit(self, event: Event[Any]) -> None:
        """Record an event whose value cannot be used."""
        route = event.route.text
        known = self._unfit.get(route)
        times = [event.time] if known is None else [event.time, known.since or 0, known.until or 0]
        count = 1 if known is None else (known.events or 0) + 1
        self._unfit[route] = Gap(route, "schema", count, min(times), max(times))

    def within(self, span: TimeSpan, following: FollowResponse) -> list[Gap]:
        """Return the gaps that may have events of a span.

        :param following: the response that created the first consumer
        """
        gaps = [*self._before_the_first(following), *self._unfit.values()]
        for (route, _, _), stretches in self._runs.items():
            gaps += _gaps_of_run(route, sorted(stretches, key=attrgetter("first_seq")))
        return list(filter(span.touches, gaps))

    def _before_the_first(self, following: FollowResponse) -> Iterator[Gap]:
        for text, state in following.routes.items():
            address = Address.parse(text)
            if address.placeholders:
                continue
            until_ns = self._first_ns.get(address.short, state.newest.time_ns or None)
            if state.expired_events:
                yield Gap(address.short, "expired", state.expired_events, None, until_ns)
            if following.since_ns:
                yield Gap(address.short, "no_key", None, None, following.since_ns)


def _gaps_of_run(route: str, stretches: Sequence[_Stretch]) -> Iterator[Gap]:
    before: _Stretch | None = None
    for stretch in stretches:
        if not stretch.has_key:
            since_ns = before.last_ns if before is not None and before.has_key else None
            yield Gap(route, "no_key", stretch.last_seq - stretch.first_seq + 1, since_ns, stretch.last_ns)
        before = stretch
    for earlier, later in pairwise(stretches):
        if (missing := later.first_seq - earlier.last_seq - 1) > 0:
            times = earlier.last_ns, later.last_ns if later.first_ns is None else later.first_ns
            yield Gap(route, "lost", missing, min(times), max(times))
