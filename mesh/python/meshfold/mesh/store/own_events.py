"""`OwnEvents`: the events that a node has published on the durable inputs of its own operators.

The operators get such an event at once, also without a broker. Later a reader finds it in the store, perhaps only in another run.
So each cut records which of them its state includes, and the reader skips exactly those.

Invariants
- The record and the state are of the same moment, and are written in one transaction.
- An entry leaves the record only in a cut whose position has its events.
"""

from __future__ import annotations

import sys
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from meshfold.core import Address, Graph, Route
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.store.local_store import REMOVED
from meshfold.mesh.store.position import Position

__all__ = ("OWN_EVENTS_KEY", "OwnEvents", "Publisher")

OWN_EVENTS_KEY: Final = "own events"


class Publisher(Protocol):
    """A durable route that this node publishes on."""

    route: Route[Any]

    @property
    def processed_seq(self) -> int:
        """The number of the last event that the graph has processed."""
        ...

    @property
    def lingers(self) -> bool:
        """Whether its events wait in memory for the route's `delay`."""
        ...

    def next_stamp(self) -> int:
        """Return a timestamp that is later than those of all earlier events, also of earlier runs."""
        ...


class _Processed(NamedTuple):
    """Consecutive events of one run."""

    address: str
    first: int
    last: int
    #: later than all events of earlier runs, and earlier than those of later runs
    stamp: int


class OwnEvents:
    """The record of one node. Any thread may add inputs and publishers."""

    def __init__(self, graph: Graph) -> None:
        self._run = graph.producer + graph.incarnation
        #: by address. An input may have placeholders
        self._inputs: dict[str, Address] = {}
        self._publishers: dict[str, Publisher] = {}
        #: by the address of a publisher on an input: the first event of this run that the operators have got directly
        self._firsts: dict[str, int] = {}
        #: by route tag + producer + incarnation
        self._processed: dict[bytes, _Processed] = {}
        #: by address: the last event of this run that was captured
        self._captured: dict[str, int] = {}
        self._is_used = False

    @property
    def reach_operators(self) -> bool:
        """Whether this run publishes on an input."""
        return bool(self._firsts)

    @property
    def need_a_cut(self) -> bool:
        """Whether some are about to be written that no cut includes. After a crash, newer ones would overtake them."""
        publishers = ((self._publishers[address], first) for address, first in list(self._firsts.items()))
        return any(
            not each.lingers and each.processed_seq > self._captured.get(each.route.address, first - 1)
            for each, first in publishers
        )

    def is_published(self, route: Route[Any]) -> bool:
        """Return whether this run publishes on a route, or on one that its placeholders match."""
        return bool(self._publishers_on(route.addr))

    def add_input(self, route: Route[Any], *, has_earlier_events: bool) -> None:
        """Note that operators read a route. Only the first call for a route counts.

        :param has_earlier_events: whether their state includes the events that this run has published so far
        """
        if route.address not in self._inputs:
            self._inputs[route.address] = route.addr
            for publisher in self._publishers_on(route.addr):
                first = 1 if has_earlier_events else publisher.processed_seq + 1
                self._firsts.setdefault(publisher.route.address, first)

    def add_publisher(self, publisher: Publisher) -> None:
        """Note that this node stores a route from now on."""
        route = publisher.route
        self._publishers[route.address] = publisher
        if any(address.covers(route.addr) for address in list(self._inputs.values())):
            self._firsts.setdefault(route.address, 1)

    def _publishers_on(self, address: Address) -> list[Publisher]:
        return [each for each in list(self._publishers.values()) if address.covers(each.route.addr)]

    def reset(self, route: Route[Any]) -> None:
        """Note that the operators behind an input have lost their state, so that its reader has to deliver all earlier events."""
        self._processed = {
            source: events
            for source, events in self._processed.items()
            if not route.addr.covers(Address.parse(events.address))
        }
        for publisher in self._publishers_on(route.addr):
            self._firsts[publisher.route.address] = publisher.processed_seq + 1

    def processed(self, batch: Batch) -> range:
        """Return the event numbers of a batch's run that the operators have got directly."""
        if batch.producer + batch.incarnation == self._run:
            return range(self._firsts.get(batch.route.address, 1), sys.maxsize)
        events = self._processed.get(batch.source)
        return range(0) if events is None else range(events.first, events.last + 1)

    def capture(self) -> None:
        """Record the events of this run. Call it at the moment at which the state is captured."""
        for address, first in list(self._firsts.items()):
            publisher = self._publishers[address]
            last = self._captured[address] = publisher.processed_seq
            if last >= first:
                source = publisher.route.addr.tag + self._run
                self._processed[source] = _Processed(address, first, last, publisher.next_stamp())
                self._is_used = True

    def prune(self, position: Position) -> None:
        """Remove the entries that a reader does not need any more. Its position has to be in the next cut."""
        self._processed = {
            source: events
            for source, events in self._processed.items()
            if not position.has(source, events.first, events.last)
            and not position.has_forgotten_runs_since(source, events.stamp)
        }

    def notes(self) -> dict[str, bytes]:
        """Return the record, for a cut."""
        if not self._is_used:
            return {}
        return {OWN_EVENTS_KEY: msgspec.msgpack.encode(self._processed) if self._processed else REMOVED}

    def load(self, note: bytes) -> None:
        """Continue with the record of the last cut."""
        self._processed = msgspec.msgpack.decode(note, type=dict[bytes, _Processed])
        self._is_used = True
