"""Adds the events that a reader will never receive to `ReaderOffset.missed`, and determines why.

`GapDetector` counts them from the positions of their producers. That takes a frame before them and one after
them, and events can expire without either. The voters therefore count all events of a route, and the reader
counts those that it has passed. What has expired beyond that is missed at once, and is **unclaimed** until a
position shows the same events as missing.

Invariant: an event that both have found counts once. An unclaimed event may be a copy, because the voters
cannot read positions. If the broker loses data, the voters restart their count, and it is a lower bound until
the reader has caught up.

Positions alone would not do: the voters cannot keep the last one of each expired producer, because they are
encrypted, and the HTTP API allows any number of producers.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.base.producer_keys import run_key
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.offset import PassedCount, ReaderOffset
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.store import FollowResponse, RouteState
from meshfold_security.stamps import stamp_ns

__all__ = ("MissingEvents",)

#: The place of a reader that has caught up.
_END: Final = math.inf
#: The count of a route that was not stored yet when the reader began.
_NOTHING_PASSED: Final = PassedCount("", 0, 0)


class MissingEvents:
    """The missing events of one reader. It has no network and no clock."""

    def __init__(
        self, offset: ReaderOffset, routes: Sequence[Route[Any]], *, reads_outboxes: bool = True
    ) -> None:
        self.reads_outboxes = reads_outboxes
        self._offset = offset
        self._local = {route.address for route in routes if route.local}
        self._singles = {route.address: route for route in routes if not (route.placeholders or route.local)}
        self._routes = RouteFinder(routes)
        #: the addresses that were known when the consumer was created
        self._listed = set(self._singles)
        self._states: dict[str, RouteState] = {}
        #: the routes whose retention has removed entries ahead of the reader, while it still had earlier ones
        self._overtaken: set[str] = set()
        #: by address, the events that have expired in this run of the reader, and whose producer is not known
        self._unseen: Counter[str] = Counter()
        # Unfinished events from an outbox are counted when they come again.
        addresses = {parse_address(address).tag: address for address in offset.ahead}
        for tag, seq, events in offset.again:
            if not seq and tag in addresses:
                offset.ahead[addresses[tag]] -= events
        offset.again = [entry for entry in offset.again if entry[1]]

    def unseen(self, route: Route[Any]) -> int:
        """Return how many events of a route, or of its matches, have expired in this run,
        and have no known producer.
        """
        if not route.placeholders:
            return self._unseen[route.address]
        return sum(count for text, count in self._unseen.items() if route.addr.covers(parse_address(text)))

    def state(self, address: str) -> RouteState | None:
        """Return what the voters have last said about a route."""
        return self._states.get(address)

    def awaits_refill(self, route: Route[Any]) -> bool:
        """Return whether the voters have last reported lost events of a route.

        Accepted losses count if no position reveals them, because their events can still return.
        """
        state = self._states.get(route.address)
        return state is not None and (
            state.lost_events > 0 or (state.is_incomplete and state.lacks_positions)
        )

    def routes_in(self, following: FollowResponse) -> list[Route[Any]]:
        """Return the routes of the reader.

        A route with placeholders is replaced by the matches that the response lists.
        """
        matches = (self._routes.get(address) for address in following.routes if address not in self._singles)
        return [*self._singles.values(), *(route for route in matches if route and not route.placeholders)]

    def begin(self, following: FollowResponse) -> None:
        """Record the response that created a JetStream consumer."""
        offset = self._offset
        is_new = not offset.stream_offset.seq and (not offset.sources or bool(offset.ahead))
        self._listed = {*self._singles, *self._local, *following.routes}
        self._discard_purged()
        for route in self.routes_in(following):
            state = following.routes.get(route.address)
            # A match that it has read, and has no count for, was counted before a loss of the store.
            if not is_new and route.address not in self._singles and route.address not in offset.first_keys:
                offset.passed.setdefault(route.address, _NOTHING_PASSED)
            if is_new and route.address not in offset.passed:
                if state is None:
                    offset.passed[route.address] = _NOTHING_PASSED
                elif not offset.since_ns:
                    offset.passed[route.address] = PassedCount(
                        state.generation, state.expired_seq, state.expired_events
                    )
                elif offset.since_ns > state.newest.time_ns:
                    self._pass_all(route.address, state)
            if state is not None:
                self._count_expired_after_loss(route.address, state)
                self.learn(route, state)

    def _count_expired_after_loss(self, address: str, state: RouteState) -> None:
        """Count what has expired unread in a new generation of the stream.

        The number is a lower bound, because all events that the reader had passed may be among them.
        """
        offset = self._offset
        passed = offset.passed.get(address)
        if passed is None or passed.generation in ("", state.generation) or address in offset.ahead:
            return
        if state.expired_events and state.expired_ns > max(offset.furthest[0], offset.since_ns or 0):
            offset.passed[address] = PassedCount(state.generation, state.expired_seq, state.expired_events)
            self._add_unseen(address, max(1, state.expired_events - passed.events))

    def _discard_purged(self) -> None:
        """Remove purged routes, because the offset would otherwise grow with every route that has ever
        matched.
        """
        offset = self._offset
        for address in [address for address in offset.passed if address not in self._listed]:
            if self._routes.get(address) is not None:
                del offset.passed[address]
                offset.first_keys.pop(address, None)
                offset.ahead.pop(address, None)
                offset.unclaimed.pop(address, None)
                tag = parse_address(address).tag
                offset.evicted.pop(tag, None)
                for name in offset.producers_of(tag):
                    del offset.producers[name]

    def learn(self, route: Route[Any], state: RouteState) -> None:
        """Record the voters' current state of a route."""
        offset = self._offset
        self._states[route.address] = state
        passed = offset.passed.get(route.address)
        if passed is not None:
            was_purged = passed.seq < state.newest.seq and passed.events > state.expired_events + state.events
            if was_purged or passed.generation not in ("", state.generation):
                del offset.passed[route.address]
            elif not passed.generation:
                offset.passed[route.address] = replace(passed, generation=state.generation)
        if route.address not in offset.passed and offset.stream_offset == state.newest:
            self._pass_all(route.address, state)

    def _pass_all(self, address: str, state: RouteState) -> None:
        self._offset.passed[address] = replace(
            self._offset.passed.get(address, _NOTHING_PASSED),
            generation=state.generation,
            seq=state.newest.seq,
            events=state.expired_events + state.events,
            time_ns=state.newest.time_ns,
        )

    def reach(self, route: Route[Any], seq: float = _END) -> None:
        """Record that a route has no entry between the last one that was read and this number.

        Count those that have expired there.
        """
        offset = self._offset
        state = self._states.get(route.address)
        if state is None:
            return
        passed = offset.passed.get(route.address)
        if passed is None:
            if 0 < offset.stream_offset.seq < state.expired_seq:
                self._overtaken.add(route.address)
        elif passed.seq < state.expired_seq < seq:
            events = max(passed.events, state.expired_events)
            offset.passed[route.address] = replace(passed, seq=state.expired_seq, events=events, time_ns=0)
            self._add_unseen(route.address, events - passed.events)
            self._overtaken.discard(route.address)
        elif passed.seq < state.expired_seq:
            self._overtaken.add(route.address)
        if offset.again:
            own = [entry for entry in offset.again if entry[0] == route.addr.tag and entry[1] <= seq]
            offset.again = [entry for entry in offset.again if entry not in own]
            gone = min(state.expired_seq, seq - 1)
            self._add_unseen(route.address, sum(count for _, entry_seq, count in own if entry_seq <= gone))

    def _add_unseen(self, address: str, events: int) -> None:
        offset = self._offset
        events -= self._take_ahead(address, events)
        offset.missed += events
        if events:
            self._unseen[address] += events
            offset.unclaimed[address] = offset.unclaimed.get(address, 0) + events

    def _claim(self, address: str, events: int) -> int:
        """Remove up to this many events from the unclaimed ones. Return how many there were."""
        unclaimed = self._offset.unclaimed.pop(address, 0)
        if unclaimed > events:
            self._offset.unclaimed[address] = unclaimed - events
        claimed = min(events, unclaimed)
        self._unseen[address] = max(0, self._unseen[address] - claimed)
        return claimed

    def _take_ahead(self, address: str, events: int) -> int:
        """Return how many of the next events at the broker were read from an outbox."""
        ahead = self._offset.ahead
        taken = max(0, min(events, ahead.get(address, 0)))
        if taken:
            ahead[address] -= taken
        return taken

    def count_own(self, batch: Batch) -> Batch:
        """Record a batch or a report that was read from an outbox. Return it as `explain` does."""
        offset = self._offset
        address = batch.route.address
        missed = offset.missed
        if batch.findings.missed:
            batch = self.explain(batch).with_findings(loss_reason="expired")
        events = batch.count - batch.seen + offset.missed - missed
        offset.ahead[address] = offset.ahead.get(address, 0) + events
        return batch

    def count_copies(self, route: Route[Any], entry: StreamMessage, events: int) -> int:
        """Record that an entry has this many events of this node that the reader has.

        Return how many came from an outbox.
        """
        passed = self._offset.passed.get(route.address)
        is_counted = passed is not None and entry.seq <= passed.seq
        return 0 if is_counted else self._take_ahead(route.address, events)

    def count_repeated(self, route: Route[Any], entry: StreamMessage, events: int) -> None:
        """Record that the broker has delivered events which an earlier run had read from an outbox,
        and had not finished.
        """
        offset = self._offset
        passed = offset.passed.get(route.address)
        if passed is not None and entry.seq <= passed.seq and offset.ahead.get(route.address, 0) < 0:
            offset.ahead[route.address] = min(0, offset.ahead[route.address] + events)

    def discard_own(self) -> None:
        """Record that the broker has delivered all that was read from outboxes."""
        ahead = self._offset.ahead
        self._offset.ahead = {address: ahead[address] * (address in self._local) for address in ahead}

    def pass_own(self, states: Mapping[str, RouteState]) -> bool:
        """Pass all entries of routes without another writer, after their outboxes were read to the end.

        Return False, and pass none, if the broker may have events that the outboxes did not have.
        """
        offset = self._offset
        ahead: dict[str, int] = {}
        for address, state in states.items():
            if (passed := offset.passed.get(address)) is None or passed.generation != state.generation:
                return False
            ahead[address] = (
                passed.events + offset.ahead.get(address, 0) - state.expired_events - state.events
            )
        if any(events < 0 for events in ahead.values()):
            return False
        offset.ahead |= ahead
        for address, state in states.items():
            self._pass_all(address, state)
        return True

    def count_evicted(self, route: Route[Any], state: RouteState, skipped: int | None = None) -> None:
        """Count the events of a local route that have expired before they were read.

        :param skipped: for a reader that has not begun, the events before its first one
        """
        if skipped is not None:
            self._offset.passed[route.address] = PassedCount(state.generation, state.expired_seq, skipped)
            self._offset.ahead[route.address] = 0
        self._states[route.address] = state
        self.reach(route)

    def count(self, route: Route[Any], entry: StreamMessage, events: int) -> None:
        """Record that an entry with this many events was read."""
        address = route.address
        offset = self._offset
        state = self._states.get(address)
        passed = offset.passed.get(address)
        if state is not None and (passed is None or passed.seq < state.expired_seq or offset.again):
            self.reach(route, entry.seq)
            passed = offset.passed.get(address)
        if passed is None and address not in self._listed and address in offset.first_keys:
            # A match that has appeared since the consumer was created. A frame of it was valid.
            passed = offset.passed[address] = _NOTHING_PASSED
        if passed is not None and entry.seq > passed.seq:
            passed = replace(passed, seq=entry.seq, events=passed.events + events, time_ns=entry.time_ns)
            offset.passed[address] = passed
        elif passed is not None and 0 < passed.time_ns < entry.time_ns:
            # The broker uses the numbers of lost entries again.
            # The voters have lost them too, or they would count anew.
            del offset.passed[address]
            passed = None
        if (
            state is not None
            and entry.seq == state.newest.seq
            and entry.time_ns == state.newest.time_ns
            and (passed is None or passed.seq == entry.seq)
        ):
            if passed is not None and address in self._overtaken:
                self._add_unseen(address, max(0, state.expired_events + state.events - passed.events))
            self._pass_all(address, state)
            self._overtaken.discard(address)

    def recover(self, batch: Batch) -> Batch:
        """Return a batch with the number of its events that were counted as expired. Each counts once."""
        address = batch.route.address
        passed = self._offset.passed.get(address)
        if (
            passed is None
            or address not in self._offset.unclaimed
            or batch.findings.late
            or batch.findings.recovered
        ):
            return batch
        state = self._states.get(address)
        run = state.expired_run if state is not None and state.expired_seq < batch.seq else None
        if run is None or run.source != run_key(batch.producer, batch.incarnation) or batch.hlc > run.hlc:
            return batch
        after = batch.first_seq + batch.seen - 1
        if passed.recovered is not None and passed.recovered[0] == run.hlc:
            after = max(after, passed.recovered[1])
        last = min(batch.first_seq + batch.count - 1, run.last_seq)
        if last <= after:
            return batch
        events = self._claim(address, last - after)
        self._offset.passed[address] = replace(passed, recovered=(run.hlc, last))
        return batch.with_findings(resent=events)

    def explain(self, batch: Batch) -> Batch:
        """Count the events that are missing before a batch or a report. Return it with the reason."""
        if not batch.findings.missed:
            return batch
        address = batch.route.address
        offset = self._offset
        state = self._states.get(address)
        has_expired = state is not None and _follows_expiry(batch, state)
        claimed = self._claim(address, batch.findings.missed) if has_expired or state is None else 0
        offset.missed += batch.findings.missed - claimed
        if has_expired and address in self._overtaken and (passed := offset.passed.get(address)) is not None:
            offset.passed[address] = replace(passed, events=passed.events + batch.findings.missed - claimed)
        return batch.with_findings(loss_reason="expired") if has_expired or claimed else batch


def _follows_expiry(batch: Batch, state: RouteState) -> bool:
    """Return whether events have expired that were stored after the previous frame of a batch's producer."""
    if batch.route.local or 0 < batch.findings.previous_seq < state.expired_seq:
        return True
    states = batch.findings.states
    if states is None or not (before := states[0]).hlc:
        return False
    # The report of an expired writer advances only `stored_ns`.
    return min(before.stored_ns, stamp_ns(before.hlc)) <= state.expired_ns
