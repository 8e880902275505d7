"""`OwnEvents`: the events that a node has published on the durable inputs of its own operators.

The operators get such an event at once, also without a broker. Later a reader finds it in the store, perhaps only in another run.
So each cut records which of them its state includes, and the reader skips exactly those. It makes dead letters of those
for which an operator has raised.

Invariants
- The record and the state are of the same moment, and are written in one transaction.
- An entry leaves the record only in a cut whose position has its events.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from meshfold._native import between_turns, take_failed, watch_failed
from meshfold.core import Address, Graph, Route
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.protocol.queues import REASON_CHARS_MAX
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


class _Failed(NamedTuple):
    """Consecutive events for which an operator has raised, and the first one's error."""

    first: int
    last: int
    reason: str


class OwnEvents:
    """The record of one node. Any thread may add inputs and publishers."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph
        self._run = graph.producer + graph.incarnation
        #: by address. An input may have placeholders
        self._inputs: dict[str, Address] = {}
        self._publishers: dict[str, Publisher] = {}
        #: by the address of a publisher on an input: the first event of this run that the operators have got directly
        self._firsts: dict[str, int] = {}
        #: by route tag + producer + incarnation
        self._processed: dict[bytes, _Processed] = {}
        self._failed: dict[bytes, list[_Failed]] = {}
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
                self._begin(publisher.route, 1 if has_earlier_events else publisher.processed_seq + 1)

    def add_publisher(self, publisher: Publisher) -> None:
        """Note that this node stores a route from now on."""
        route = publisher.route
        self._publishers[route.address] = publisher
        if any(address.covers(route.addr) for address in list(self._inputs.values())):
            self._begin(route, 1)

    def _begin(self, route: Route[Any], first: int) -> None:
        if route.address not in self._firsts:
            watch_failed(self._graph, route.addr.tag, self._graph.producer, self._graph.incarnation)
            self._firsts[route.address] = first

    def _publishers_on(self, address: Address) -> list[Publisher]:
        return [each for each in list(self._publishers.values()) if address.covers(each.route.addr)]

    def reset(self, route: Route[Any]) -> None:
        """Note that the operators behind an input have lost their state, so that its reader has to deliver all earlier events."""
        for source, events in list(self._processed.items()):
            if route.addr.covers(Address.parse(events.address)):
                del self._processed[source]
                self._failed.pop(source, None)
        for publisher in self._publishers_on(route.addr):
            self._collect_failures(publisher.route)
            self._failed.pop(publisher.route.addr.tag + self._run, None)
            self._firsts[publisher.route.address] = publisher.processed_seq + 1

    def processed(self, batch: Batch) -> range:
        """Return the event numbers of a batch's run that the operators have got directly."""
        if batch.producer + batch.incarnation == self._run:
            return range(self._firsts.get(batch.route.address, 1), sys.maxsize)
        events = self._processed.get(batch.source)
        return range(0) if events is None else range(events.first, events.last + 1)

    def watches(self, batch: Batch) -> bool:
        """Return whether only `take_failures` may ask the graph for the failures of a batch's source."""
        return batch.producer + batch.incarnation == self._run and batch.route.address in self._firsts

    def take_failures(self, batch: Batch, first: int, last: int) -> dict[int, str]:
        """Return the errors of some events of a batch, by number, and forget them. The next cut has to have their dead letters."""
        if self.watches(batch):
            between_turns(self._graph, partial(self._collect_failures, batch.route))
        taken: dict[int, str] = {}
        others: list[_Failed] = []
        for failed in self._failed.pop(batch.source, ()):
            taken |= dict.fromkeys(range(max(first, failed.first), min(last, failed.last) + 1), failed.reason)
            if failed.first < first:
                others.append(failed._replace(last=min(failed.last, first - 1)))
            if failed.last > last:
                others.append(failed._replace(first=max(failed.first, last + 1)))
        if others:
            self._failed[batch.source] = others
        return taken

    def _collect_failures(self, route: Route[Any]) -> None:
        source = route.addr.tag, self._graph.producer, self._graph.incarnation
        errors = take_failed(self._graph, *source)
        watch_failed(self._graph, *source)
        for seq, error in errors.items():
            failed = self._failed.setdefault(b"".join(source), [])
            if failed and failed[-1].last + 1 == seq:
                failed[-1] = failed[-1]._replace(last=seq)
            else:
                failed.append(_Failed(seq, seq, error[:REASON_CHARS_MAX].encode(errors="replace").decode()))

    def capture(self) -> None:
        """Record the events of this run. Call it at the moment at which the state is captured."""
        for address, first in list(self._firsts.items()):
            publisher = self._publishers[address]
            self._collect_failures(publisher.route)
            last = self._captured[address] = publisher.processed_seq
            if last >= first:
                source = publisher.route.addr.tag + self._run
                self._processed[source] = _Processed(address, first, last, publisher.next_stamp())
                self._is_used = True

    def prune(self, position: Position) -> None:
        """Remove the entries that a reader does not need any more. Its position has to be in the next cut."""
        for source, (_, first, last, stamp) in list(self._processed.items()):
            if position.has(source, first, last) or position.has_forgotten_runs_since(source, stamp):
                del self._processed[source]
                if not source.endswith(self._run):
                    self._failed.pop(source, None)

    def notes(self) -> dict[str, bytes]:
        """Return the record, for a cut."""
        if not self._is_used:
            return {}
        return {
            OWN_EVENTS_KEY: msgspec.msgpack.encode((self._processed, self._failed))
            if self._processed
            else REMOVED
        }

    def load(self, note: bytes) -> None:
        """Continue with the record of the last cut."""
        form = tuple[dict[bytes, _Processed], dict[bytes, list[_Failed]]]
        self._processed, self._failed = msgspec.msgpack.decode(note, type=form)
        self._is_used = True
