"""The reconciler, which brings a graph to the state that a topology describes.

Starting, editing and stopping a network all follow the same four steps:

- Step 1: New actors start, without being installed. The workers of outgoing actors finish their ticks.
- Step 2: Replacements start, without running ticks. Those that have the same inputs as their predecessors
  first take over their events.
- Step 3: Between two turns, when no event is in flight, the remaining operators and all connections are
  swapped.
- Step 4: Workers and timers run, and queued events are delivered.

A network that is not running yet starts its actors after step 3. If an actor cannot start, the change is
reversed. In the graph of a consumer, the change pauses after step 3 until the consumer has restored the
state.
"""

import contextlib
import dataclasses
import functools
import threading
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from meshfold_actors.actor import NativeActor, Wiring
from meshfold_actors.design.branches import Branches
from meshfold_actors.design.topology import Topology
from meshfold_actors.names import actor_of
from meshfold_actors.report import NetworkEvent, Reports
from meshfold_actors.runtime.backlog import Backlog
from meshfold_actors.runtime.crossings import crossings
from meshfold_actors.runtime.installed import Host, InstalledActor, Saved
from meshfold_actors.runtime.saved_connection import saved_connection
from meshfold_actors.runtime.spool import Spool
from meshfold_actors.runtime.store import Store
from meshfold_actors.runtime.stream_ports import StreamPorts
from meshfold_actors.runtime.worker import WorkerThread
from meshfold_core.errors import WiringError
from meshfold_core.kernel.kernel import hooks_of
from meshfold_core.model.policy import FlowPolicy
from meshfold_native import (
    between_turns,
    drain_operator,
    forget_routes,
    in_turn,
    is_closed,
    known_routes,
    wait_idle,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from meshfold_actors.design.member import Member
    from meshfold_actors.spec import ConnectionSpec, Placement
    from meshfold_core.graph import Graph
    from meshfold_core.kernel.edge import Edge
    from meshfold_core.model.crossing import Crossing
    from meshfold_core.model.route import Route
    from meshfold_core.stores.keyspace import Keyspace

__all__ = ("TIMEOUT_S", "Runtime")

#: How long a network waits for its actors when it drains, stops or is edited, in seconds.
TIMEOUT_S: Final = 30.0
#: How often a network that drains checks for actors that have stopped, in seconds.
_POLL_S: Final = 0.1

#: A connection with its routes.
_Wire: TypeAlias = "tuple[ConnectionSpec, Route[Any], Route[Any]]"


class Runtime:
    """The running side of a network. The caller must serialize changes."""

    def __init__(
        self,
        graph: Graph,
        name: str,
        keyspace: Keyspace | None,
        placement: Placement | None,
        *,
        report_ticks: bool,
    ) -> None:
        bell = threading.Event()
        self._graph = graph
        self._placement = placement
        self._hooks = hooks_of(graph)
        self.reports = Reports(graph, name, ticks=report_ticks)
        self._host = Host(
            graph, name, self.reports, None if keyspace is None else bell.set, StreamPorts(graph, name)
        )
        self.backlog = Backlog(self._host)
        self.actors: dict[str, InstalledActor] = {}
        #: the actors that an edit has started and not installed
        self._early: dict[str, InstalledActor] = {}
        self._edges: dict[_Wire, Edge] = {}
        self.store = (
            None
            if keyspace is None
            else Store(keyspace, self._host, self.backlog, self.actors, self._edges, bell)
        )
        #: the keys of the members that have run, so that their initial events are over
        self.begun: set[object] = set()
        self._topology = Topology(name)
        #: the actors that are not installed, by the key of their member, with their last name
        self._saved: dict[object, tuple[str, Saved]] = {}
        self._shared: dict[str, Any] = {}
        self._recovered = False
        #: the thread that starts or edits the network now
        self.changer: int | None = None
        #: whether a change could not be undone
        self._broken = False

    @property
    def running(self) -> bool:
        """Whether the network was started and not stopped."""
        return self.backlog.running

    def require_outside(self) -> None:
        """Raise `WiringError` if this thread cannot wait for the network, because it is a part of it."""
        thread = threading.current_thread()
        name = self._host.network
        works = isinstance(thread, WorkerThread) and thread.owner is self.reports
        if works or self.changer == thread.ident or in_turn(self._graph):
            raise WiringError(
                f"{name} cannot be changed or waited for by an observer or one of its actors",
                fix="do it in another thread",
                item=name,
            )

    # Changing

    def run(self, topology: Topology) -> None:
        """Start or change the network. If this raises, it runs as before, or has stopped if it cannot."""
        self.changer = threading.get_ident()
        self._broken = False
        before = known_routes(self._graph)
        try:
            self._run(topology)
        except BaseException:
            forget_routes(self._graph, [*{*topology.routes.values()}.difference(before)])
            raise
        finally:
            self.changer = None
            if self._broken:
                self.stop(TIMEOUT_S)

    def _run(self, topology: Topology) -> None:
        members = self._here(topology)
        self._check(topology, members)
        initial = [
            (port, topology.route(port).encode_value(value))
            for port, value in topology.initial
            if actor_of(port) in members and members[actor_of(port)].key not in self.begun
        ]
        store = None if self._recovered else self.store
        waiting = [] if store is None else store.waiting(members)
        repeated = self._load(members)
        with contextlib.ExitStack() as held:
            try:
                new = self._change(topology, held, TIMEOUT_S)
            except BaseException:
                self._broken = self.running
                restored = self._change(self._topology, held, TIMEOUT_S)
                if self.running:
                    self._broken = False
                    self._discard_removed()
                    self._open(self._topology, restored)
                raise
            for entry in waiting:
                self.backlog.add(*entry)
            self._add_initial(initial, topology, store)
            for actor in new:
                if actor.step is not None and actor.name in repeated:
                    actor.step.control("repeated")
            self._discard_removed()
            self._recovered = True
            if not self.running:
                self.backlog.running = True
                self.reports.add(NetworkEvent(kind="started"))
                if self.store is not None:
                    self.store.start()
            if self._hooks is None:
                self._open(topology, new)
            else:
                self._hooks.starts.append(functools.partial(self._start_restored, topology, new))
                self._hooks.interrupts.append(self._host.streams.abort_all)

    def _start_restored(self, topology: Topology, new: list[InstalledActor]) -> None:
        self._start(actor.name for actor in new)
        self._open(topology, new)

    def _load(self, members: dict[str, Member]) -> set[str]:
        """Read the actors that an earlier process has stored.

        Return those that may have sent their results already.
        """
        loaded: set[str] = set()
        for name, member in members.items():
            new = member.key not in self.begun and name not in self.actors
            if self.store is not None and new and (saved := self.store.actor(name, member)) is not None:
                self._saved[member.key] = (name, saved)
                loaded.add(name)
        return loaded if self.store is not None and self.store.crashed else set()

    def stop(self, timeout: float) -> None:
        """Stop the network, and keep its states and events.

        :raises StoreUnavailable: if they cannot be written; the network has stopped
        """
        self._host.streams.abort_all()
        if self._placement is not None:
            self._placement.prepare(())
        self.backlog.running = False
        if self.store is not None:
            self.store.stop()
        self._topology = Topology(self._host.network)
        if is_closed(self._graph):
            self.actors.clear()
            if self._placement is not None:
                self._placement.open()
            return
        with contextlib.ExitStack() as held:
            self._change(self._topology, held, timeout, last=True)
            waiting = len(self.backlog) + sum(saved.waiting for _, saved in self._saved.values())
            self.reports.add(NetworkEvent(kind="stopped", error=f"{waiting} events wait" if waiting else ""))
            if self.store is not None:
                self.store.write()

    def _here(self, topology: Topology) -> dict[str, Member]:
        place = self._placement
        return {
            name: member
            for name, member in topology.members.items()
            if place is None or place.runs_here(member.spec.on)
        }

    def _check(self, topology: Topology, members: dict[str, Member]) -> None:
        if self._hooks is not None and (self._recovered or self.store is not None):
            raise WiringError(
                f"the checkpoints of {self._graph.name} hold the network {self._host.network}",
                fix="give it no store=, and start it once, after all actors are added",
                item=self._host.network,
            )
        topology.schemas()
        for name, member in members.items():
            if name not in self.actors or self.actors[name].member is not member:
                member.actor.check_effects()
        if self._placement is not None:
            self._placement.check(
                self._graph, self._host.network, self._crossings(topology), self.store is not None
            )
        network = self._host.network
        for link in topology.connections.values():
            if (
                link.durable
                and self.store is None
                and self._hooks is None
                and actor_of(link.sink) in members
                and actor_of(link.source) in members
            ):
                raise WiringError(
                    f"the connection to {link.sink} is durable",
                    fix=f"give {network} a store=",
                    item=link.sink,
                )
        new = {f"{network}/{name}" for name in members.keys() - self.actors.keys()}
        for info in self._graph.operators() if new else ():
            if info.name in new:
                raise WiringError(
                    f"another network runs {info.name}", fix="give each network its own name", item=network
                )

    def _change(
        self, topology: Topology, held: contextlib.ExitStack, timeout: float, *, last: bool = False
    ) -> list[InstalledActor]:
        """Do the first three steps, and return the new actors.

        :param held: takes the lock of the store
        """
        try:
            return self._steps(topology, held, timeout, last)
        finally:
            while self._early:
                self._early.popitem()[1].cancel()

    def _steps(
        self, topology: Topology, held: contextlib.ExitStack, timeout: float, last: bool
    ) -> list[InstalledActor]:
        members = self._here(topology)
        wired = topology.wired()
        branches = Branches(topology)
        coming: dict[str, tuple[Member, Wiring]] = {}
        for name, member in members.items():
            routes = {own: topology.route(f"{name}.{own}") for own in member.ports}
            connected = _shared_set(*[own for own in routes if f"{name}.{own}" in wired])
            wiring = Wiring(
                routes, connected, self._shared, branches.pairs_by_cause(name), self.reports.ticks
            )
            if name not in self.actors or not self.actors[name].stays(member, wiring):
                coming[name] = (member, wiring)
        leaving = [actor for name, actor in self.actors.items() if name in coming or name not in members]
        added = [name for name in coming if members[name].key not in self.begun and name not in self.actors]
        self._start_early(added, coming)
        wires = _wires(topology, members)
        placement = self._placement
        if placement is not None:
            placement.prepare(self._crossings(topology))
        _halt(leaving, timeout)
        if self.store is not None:
            held.enter_context(self.store.lock)
        self.backlog.shut()
        new = [*coming]
        self._hand_over(
            [wire for wire in leaving if wire.name in coming and wire.hands_over_to(*coming[wire.name])],
            coming,
        )
        self._start_early([name for name in coming if name not in self._early], coming)
        late = [name for name in coming if name not in self._early]
        leaving = [actor for actor in leaving if self.actors[actor.name] is actor]

        def exchange() -> None:
            self._exchange(leaving, coming, wires, last)
            self._host.streams.change(topology, members)

        between_turns(self._graph, exchange)
        if self._hooks is None:
            self._start(late)
        if placement is not None:
            placement.open()
        return [self.actors[name] for name in new]

    def _start_early(self, names: list[str], coming: dict[str, tuple[Member, Wiring]]) -> None:
        """Start actors before any connection changes, so that a failure loses no event."""
        if not names or not self.running:
            return
        memories = {key: saved.memory for key, (_, saved) in self._saved.items()}
        memories |= {actor.member.key: actor.memory for actor in self.actors.values()}
        for name in names:
            member, wiring = coming[name]
            if member.starts:
                actor = self._early[name] = InstalledActor(self._host, name, member, wiring)
                actor.start_early(memories.get(member.key))

    def _hand_over(self, leaving: list[InstalledActor], coming: dict[str, tuple[Member, Wiring]]) -> None:
        """Take the replacements of actors from `coming`, install them with the old connections,
        and start them.
        """
        if leaving and self.running:
            taken = {actor.name: coming.pop(actor.name) for actor in leaving}
            between_turns(
                self._graph, lambda: self._exchange(leaving, taken, dict.fromkeys(self._edges), False)
            )
            self._start(taken)

    def _start(self, names: Iterable[str]) -> None:
        for name in names:
            if (worker := self.actors[name].worker) is not None:
                worker.start()

    def _check_drained(self, gone: Mapping[_Wire, object]) -> None:
        """Raise `WiringError` if one of these connections still has events on disk."""
        for wire, edge in gone.items():
            if isinstance(edge, Spool) and edge.waiting and self.running:
                raise WiringError(
                    f"{edge.waiting} events wait on disk for {wire[0].sink}",
                    fix="drain the network first",
                    item=wire[0].sink,
                )

    def _install_all(
        self,
        coming: dict[str, tuple[Member, Wiring]],
        missing: list[_Wire],
        saved: dict[object, tuple[str, Saved]],
    ) -> dict[str, InstalledActor]:
        """Install actors with their saved state, and connections, all or none."""
        new: dict[str, InstalledActor] = {}
        try:
            for name, (member, wiring) in coming.items():
                actor = self._early.get(name) or InstalledActor(self._host, name, member, wiring)
                actor.install(saved.pop(member.key, ("", None))[1])
                new[name] = actor
            for wire in missing:
                self._connect(wire)
        except BaseException:
            for wire in self._edges.keys() & missing:
                self._disconnect(wire)
            for actor in new.values():
                actor.remove()
            raise
        return new

    def _exchange(
        self,
        leaving: list[InstalledActor],
        coming: dict[str, tuple[Member, Wiring]],
        wires: dict[_Wire, None],
        last: bool,
    ) -> None:
        """Exchange operators and connections, all or none."""
        gone = {wire: edge for wire, edge in self._edges.items() if wire not in wires}
        self._check_drained(gone)
        if last and self.store is not None:
            self.store.collect(last=True)
        saved = self._saved | {actor.member.key: (actor.name, actor.save()) for actor in leaving}
        # Only connections without a queue can be part of a cycle in the engine.
        cut = [wire for wire in gone if not wire[0].queued]
        missing = [wire for wire in wires if wire not in self._edges]
        for wire in cut:
            gone[wire].close()
        try:
            new = self._install_all(coming, missing, saved)
        except BaseException:
            for wire in cut:
                self._connect(wire)
            raise
        for wire in gone:
            self._disconnect(wire)
        for actor in leaving:
            self.actors.pop(actor.name).remove()
        self.actors.update(new)
        self._saved = saved
        for name in new:
            if name in self._early and (step := self._early.pop(name).step) is not None:
                step.send_early()

    def _connect(self, wire: _Wire) -> None:
        link, source, sink = wire
        if link.durable and self.store is not None:
            self._edges[wire] = self.store.spool(source, sink)
            return
        flow = _flow(link.flow, queued=link.queued)
        if link.queued and self._hooks is not None:
            self._edges[wire] = saved_connection(self._graph, source, sink, flow)
        else:
            self._edges[wire] = self._graph.connect(source, sink, flow=flow)

    def _disconnect(self, wire: _Wire) -> None:
        edge = self._edges.pop(wire)
        if isinstance(edge, Spool) and self.store is not None:
            self.store.take(edge)
        edge.close()

    def _crossings(self, topology: Topology) -> list[Crossing]:
        return list(crossings(topology, self._here(topology), self._host.streams))

    def _add_initial(self, initial: list[tuple[str, bytes]], topology: Topology, store: Store | None) -> None:
        by_port: dict[str, list[bytes]] = {}
        for port, data in initial:
            by_port.setdefault(port, []).append(data)
        if self._hooks is not None:
            self._hooks.initial |= {topology.route(port): values for port, values in by_port.items()}
            return
        had = dict.fromkeys(by_port, 0)
        for port, values in by_port.items():
            if store is not None:
                had[port] = 0 if store.is_new(port, values) else len(values)
        for port, data in initial:
            if had[port]:
                had[port] -= 1
            else:
                name, _, own = port.rpartition(".")
                self.backlog.add((topology.members[name].key, own), data)

    def _discard_removed(self) -> None:
        for name, saved in self._saved.values():
            if saved.waiting:
                what = f"{saved.waiting} events waited in an actor that was removed"
                self.reports.add(NetworkEvent(kind="dropped", actor=name, error=what))
        self._saved = {}

    def _open(self, topology: Topology, new: list[InstalledActor]) -> None:
        self._topology = topology
        self.backlog.open(
            {
                (actor.member.key, own): (name, actor.wiring.routes[own])
                for name, actor in self.actors.items()
                for own in actor.member.inputs
            }
        )
        self.begun = {member.key for member in topology.members.values()}
        for actor in new:
            actor.open()
        if any(actor.step is None for actor in new):
            self._graph.advance()
        self.backlog.nudge()

    # Draining

    def drain(self, timeout: float, *, closing: bool) -> bool:
        """Wait until all actors are idle and have flushed their results. Return whether that succeeded.

        :param closing: sources emit nothing more,
            and values that are published from now on wait for the next start
        """
        end = time.monotonic() + timeout
        if closing:
            if self._placement is not None:
                self._placement.prepare(
                    [crossing for crossing in self._crossings(self._topology) if crossing.leaves]
                )
            self.backlog.seal()
            for actor in self.actors.values():
                actor.rest()
        idle = self._wait(end)
        for actor in filter(None, map(self.actors.get, self._topology.in_order())):
            collects = isinstance(actor.member.actor, NativeActor) or actor.member.actor.defines("on_drain")
            if idle and collects and not actor.stopped and drain_operator(self._graph, actor.number):
                idle = self._wait(end)
        return idle and not any(actor.stopped for actor in self.actors.values())

    def _wait(self, end: float) -> bool:
        """Wait until the network is idle. Actors that were stopped by a failure are ignored."""
        deliver = self.backlog.deliver if self.store is None else self.store.commit
        while True:
            numbers = [actor.number for actor in self.actors.values() if not actor.stopped]
            left = end - time.monotonic()
            delivered = self._delivered()
            idle = wait_idle(self._graph, numbers, min(left, _POLL_S))
            if (
                idle
                and not deliver()
                and wait_idle(self._graph, numbers, 0)
                and delivered == self._delivered()
            ):
                return True
            if left <= 0:
                return False

    def _delivered(self) -> tuple[int, int]:
        """Return counters that change when an event leaves the backlog or a durable connection."""
        return self.backlog.delivered, sum(
            edge.delivered for edge in self._edges.values() if isinstance(edge, Spool)
        )


@functools.lru_cache(maxsize=64)
def _flow(given: FlowPolicy | None, *, queued: bool) -> FlowPolicy:
    """Return the policy of a connection.

    Backpressure and the queue do not depend on the defaults of the graph.
    """
    given = given or FlowPolicy()
    return dataclasses.replace(
        given, backpressure=given.backpressure or "propagate", async_boundary="queued" if queued else "inline"
    )


@functools.lru_cache(maxsize=64)
def _shared_set(*ports: str) -> frozenset[str]:
    return frozenset(ports)


def _wires(topology: Topology, here: dict[str, Member]) -> dict[_Wire, None]:
    """Return the connections that end here."""
    links = (link for link in topology.connections.values() if actor_of(link.sink) in here)
    return dict.fromkeys((link, topology.route(link.source), topology.route(link.sink)) for link in links)


def _halt(actors: list[InstalledActor], timeout: float) -> None:
    end = time.monotonic() + timeout
    workers = [actor.worker for actor in actors if actor.worker is not None]
    for worker in workers:
        worker.halt()
    for worker in workers:
        worker.join(end)
