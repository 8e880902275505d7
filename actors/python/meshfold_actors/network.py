"""Networks of actors, which run as the operators, routes and edges of one graph."""

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Literal, Self, TypeAlias, TypedDict, Unpack

from meshfold_actors.actor import Actor, Blueprint, FunctionActor, NativeActor, Run
from meshfold_actors.design.design import Design, Use
from meshfold_actors.design.review import warnings
from meshfold_actors.names import check_type, unknown
from meshfold_actors.ports import In, schema_of
from meshfold_actors.runtime.runtime import TIMEOUT_S, Runtime
from meshfold_actors.spec import (
    ActorInfo,
    ActorSpec,
    ConnectionSpec,
    NetworkSpec,
    NetworkTemplate,
    Placement,
)
from meshfold_core.concurrency.blocking import reject_in_loop
from meshfold_core.concurrency.closing import Closing
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.kernel.edge import close_with_owner
from meshfold_core.model.failure_policy import Policy

if TYPE_CHECKING:
    from pathlib import Path

    from meshfold_actors.effects import Effects
    from meshfold_actors.files.loader import PackSource
    from meshfold_actors.report import NetworkEvent
    from meshfold_actors.runtime.backlog import Slot
    from meshfold_actors.runtime.installed import InstalledActor
    from meshfold_core.model.policy import FlowPolicy
    from meshfold_core.model.route import Route
    from meshfold_core.stores.keyspace import Keyspace

__all__ = ("ActorOptions", "Addable", "LoadOptions", "Network")

#: What `Network.add` takes.
Addable: TypeAlias = "Actor | type[Actor] | FunctionActor[..., Any] | Blueprint | Network | NetworkTemplate"


class ActorOptions(TypedDict, total=False):
    """The options of `Network.add` and `Network.replace`."""

    config: Mapping[str, Any] | None
    run: Run | None
    workers: int
    parallel: int
    deadline: Duration | None
    on_failure: Policy | None
    on: str | None
    types: Mapping[str, Any] | None
    use: str | None


class LoadOptions(TypedDict, total=False):
    """The options of `Network.load` and `Network.from_reflow`."""

    graph: Graph | None
    actors: Mapping[str, Addable]
    packs: PackSource | None
    store: Keyspace | None
    effects: Effects | None
    placement: Placement | None
    report_ticks: bool


class Network(Closing):
    """A set of actors and the connections between their ports. It is a thread-safe context manager.

    Add and connect the actors, then call `start`. Each port is a route of the graph, whose owner is the
    network, whose family is the actor, and whose stream is the port. You can also edit a running network, but
    not from its own actors or from observers.

    >>> @actor
    ... def double(value: int) -> int:
    ...     return 2 * value
    >>> with Network(graph, "desk") as net:
    ...     net.add("first", double)
    ...     net.add("second", double)
    ...     net.connect("first.out", "second.value")
    ...     net.start()
    ...     net.publish("first.value", 5)
    ...     graph.latest(net.route("second.out")).value
    20

    :param name: the name in addresses and listings
    :param store: persists state and queued events, so that a network with the same name resumes after a
        crash. A tick runs once its inputs are on disk, and its results are sent once they are on disk
        together with its state
    :param effects: the files and hosts that templates may use. By default, none
    :param placement: decides which actors run in this process. By default, all
    :param report_ticks: whether `events` also reports each tick, with the ids of its events. This slows ticks
        down
    :raises WiringError: if the name is empty, too long or contains `/`, or an argument has another type
    """

    def __init__(
        self,
        graph: Graph,
        name: str,
        *,
        store: Keyspace | None = None,
        effects: Effects | None = None,
        placement: Placement | None = None,
        report_ticks: bool = False,
    ) -> None:
        _check_arguments(graph, name, store, effects)
        if "/" in name:
            raise WiringError(
                f"a network cannot have the name {name!r}", fix="use a name without '/'", item="name"
            )
        self.name = name
        #: what `from_reflow` changed or omitted, one sentence for each item
        self.import_report: list[str] = []
        self._graph = graph
        self._effects = effects
        self._runtime = Runtime(graph, name, store, placement, report_ticks=report_ticks)
        self._committed = Design(name, effects)
        #: the design of an edit that is not complete, by the thread that makes it
        self._drafts: dict[int, Design] = {}
        self._lock = threading.RLock()
        self._slots: dict[str, Slot] = {}

    @classmethod
    def compose(
        cls,
        first: Network,
        /,
        *others: Network,
        connections: Iterable[tuple[str, str]] = (),
        name: str | None = None,
        store: Keyspace | None = None,
        effects: Effects | None = None,
        placement: Placement | None = None,
    ) -> Self:
        """Combine networks into a new network on the graph of the first.

        Each network is copied as a subgraph under its own name.

        :param connections: pairs of ports, prefixed with those names, such as
            `("left.scale.out", "right.numbers")`
        :param name: the name of the result. The default is the names of the networks, joined by `-`
        :raises WiringError: if two networks have the same name,
            or a connection names a port that does not exist
        :raises SchemaMismatch: if the types of two connected ports differ
        """
        name = name or "-".join(part.name for part in (first, *others))
        whole = cls(first._graph, name, store=store, effects=effects, placement=placement)
        for part in (first, *others):
            whole.add(part.name, part)
        for source, sink in connections:
            whole.connect(source, sink)
        return whole

    # Files

    @classmethod
    def load(cls, path: str | Path, **options: Unpack[LoadOptions]) -> Self:
        """Load a network from a file, without starting it.

        The file is parsed as JSON if its name ends with `.json`, and as TOML otherwise. It contains no code
        and imports none. If loading fails, nothing is installed, and the error names the line or path in the
        file.

        :param graph: the graph to run in. By default a new graph is created
        :param actors: your own actors, keyed by their `use` names in the file. They take precedence over
            templates
        :param packs: where templates such as `vision@2/resize` are found
        :param store: see `Network`, which also describes `effects` and `placement`
        :raises WiringError: if the file cannot be read, has more than 64 MiB or 64 levels, or has an unknown
            version, key or name
        :raises SchemaMismatch, EncodeError: if the types of a connection differ,
            or an initial event does not fit
        :raises PackRejected: if the pack of a template cannot be used
        """
        from meshfold_actors.files.document import read_network
        from meshfold_actors.files.syntax import read_file, syntax_of

        return cls._from_spec(read_network(read_file(path), syntax_of(path), str(path)), f"{path}: ", options)

    @classmethod
    def from_reflow(cls, text: str | bytes, *, partial: bool = False, **options: Unpack[LoadOptions]) -> Self:
        """Import a network from a reflow JSON export.

        `import_report` lists every change that the import made.

        :param partial: use placeholders for components that have no equivalent, and omit anything else that
            has none
        :param options: the same as for `load`, with the same errors. The keys of `actors` are component ids
        :raises WiringError: if the text is not an export, or something has no equivalent. The field `refused`
            lists all such items
        """
        from meshfold_actors.reflow.importer import Importer

        importer = Importer(text, options.get("actors", {}), options.get("effects"))
        net = cls._from_spec(importer.run(partial), "the imported network: ", options)
        net.import_report = importer.changes
        return net

    def save(self, path: str | Path) -> None:
        """Write the network's definition to a file that `load` can read.

        The file is replaced atomically and synced to disk. For your own actors, it records only names and
        settings. It contains no state.

        :raises WiringError: if a setting is not plain data, different actors have the same `use`,
            or the file cannot be written
        """
        from meshfold_actors.files.document import write_network
        from meshfold_actors.files.syntax import syntax_of, write_file

        kinds: dict[str, type] = {}
        for info in self.actors():
            if kinds.setdefault(info.use, type(info.actor)) is not type(info.actor):
                raise WiringError(
                    f"different actors are called {info.use}",
                    fix=f"add {info.name} with use=",
                    item=info.name,
                )
        data = write_network(self.describe(), syntax_of(path), lambda port: self.route(port).schema)
        write_file(path, data, follow_link=True)

    @classmethod
    def _from_spec(cls, spec: NetworkSpec, where: str, options: LoadOptions) -> Self:
        from meshfold_actors.files.loader import Loader

        for option in options.keys() - LoadOptions.__optional_keys__:
            raise unknown("option", option, sorted(LoadOptions.__optional_keys__))
        graph = options.get("graph") or Graph()
        effects = options.get("effects")
        net = cls(
            graph,
            spec.name,
            store=options.get("store"),
            effects=effects,
            placement=options.get("placement"),
            report_ticks=options.get("report_ticks", False),
        )
        # `add` copies a subgraph, so its own graph is not used.
        loader = Loader(
            lambda name: cls(Graph(), name, effects=effects), options.get("actors", {}), options.get("packs")
        )
        loader.declare(net, spec, where)
        return net

    # Declare and edit

    def add(self, name: str, actor: Addable, **options: Unpack[ActorOptions]) -> None:
        """Add an actor.

        :param actor: an actor instance that is not part of a network yet; a class, function or template,
            which can be added many times; or a network, which is copied as a subgraph with its own actors and
            state
        :param config: the settings of the actor, checked against its class `Config`;
            or the parameters of a subgraph
        :param run: where its ticks run. `inline` (the default) runs them in the publishing thread. `thread`,
            `process` and `loop` (the default for coroutines) run them elsewhere, with a queue at each input
        :param workers: the number of threads or processes. Emitted values keep the order of the inputs
        :param parallel: how many ticks run concurrently in a loop. Emitted values keep the order of the
            inputs
        :param deadline: the timeout of a tick, including any wait for credit. When it expires, the tick fails
            and its process is killed, its task cancelled, or its thread abandoned
        :param on_failure: the failure policy. For a subgraph, it applies to the actors that have no policy of
            their own
        :param on: the node that runs it, if the network has a placement
        :param types: a type or schema for generic ports, by their names
        :param use: the actor's name in network files. The default is the name of its template, class or
            function
        :raises WiringError: if the name is taken or not valid, the instance was already added, or an option,
            a setting or the state is not valid; nothing was added
        :raises SchemaMismatch: if one of `types` does not fit its port
        """
        self._declare(Design.add, name, self._use(actor, options))

    def connect(
        self, source: str, sink: str, *, flow: FlowPolicy | None = None, durable: bool = False
    ) -> None:
        """Connect an output to an input, such as `first.out` to `second.value`.

        Every connection receives all events, in order. By default nothing is lost: when the input is full,
        the sender blocks.

        :param flow: makes the connection lossy. With `backpressure="isolate"`, events are dropped while the
            input is full. With an `overflow` rule that drops events, the connection has its own queue. Drops
            are counted
        :param durable: queue events in the network's store, so that the sender waits only for the disk.
            Between nodes, they are queued at the broker
        :raises WiringError: if there is no such output or input, if the two are already connected, or if the
            connection would create a cycle in which all actors run inline or no connection is
            lossy or durable
        :raises SchemaMismatch: if the types of the two ports differ
        """
        self._declare(Design.connect, ConnectionSpec(source=source, sink=sink, flow=flow, durable=durable))

    def expose(self, name: str, port: str) -> None:
        """Expose a port under an alias.

        `publish`, `connect` and `route` accept the alias. If the network is added as the subgraph `x`, the
        port is available as `x.name`.

        :raises WiringError: if there is no such port, or the name is taken or contains `.` or `/`
        """
        self._declare(Design.expose, name, port)

    def parameter(self, name: str, *settings: str) -> None:
        """Declare a parameter, which `config` can set when this network is added to another one.

        :param settings: the settings that receive its value, such as `match.fee`
        :raises WiringError: if the name is taken or not valid, or there is no such setting
        """
        self._declare(Design.parameter, name, settings)

    def group(self, name: str, actors: Iterable[str]) -> None:
        """Give actors a common label in diagrams. A group without actors is removed.

        :raises WiringError: if there is no such actor
        """
        self._declare(Design.group, name, tuple(actors))

    def note(self, about: str, text: str) -> None:
        """Set the note that diagrams show for an actor, a group or (with `""`) the network.

        An empty string removes the note.

        :raises WiringError: if there is no such actor or group
        """
        self._declare(Design.note, about, text)

    @property
    def properties(self) -> dict[str, Any]:
        """Arbitrary data that is saved with the network."""
        return self._design.properties

    def disconnect(self, source: str, sink: str) -> None:
        """Remove a connection. Events that have reached the input are still processed.

        :raises WiringError: if there is no such connection, or it is durable and has queued events
        """
        with self.edit():
            self._design.disconnect(source, sink)

    def remove(self, name: str) -> None:
        """Remove an actor with its state, connections and exposed names.

        Its queued events are reported as `dropped`.

        :raises WiringError: if there is no such actor, or one of its durable connections has queued events
        """
        with self.edit():
            self._design.remove(name)

    def rename(self, name: str, to: str) -> None:
        """Rename an actor. It keeps its state, its events and its connections. Its ports get new routes.

        :raises WiringError: if there is no such actor, the new name is taken or not valid, or one of its
            durable connections has queued events
        """
        with self.edit():
            self._design.rename(name, to)

    def replace(self, name: str, actor: Addable, **options: Unpack[ActorOptions]) -> None:
        """Replace an actor between two ticks, without losing or duplicating events.

        The new actor takes over the connections, queued events and pools, and the state fields with matching
        names.

        :param options: the same as for `add`. Options for where and how the actor runs are inherited unless
            you pass them. `config` is not inherited
        :raises WiringError: in the same cases as `add`; if the new actor lacks a port that is in use;
            or if events are queued and it has different inputs or a different `wait` rule. The old
            actor keeps running
        :raises SchemaMismatch: if a port has another type than before
        """
        with self.edit():
            before = self._design.use_of(name).spec
            kind = actor.kind if isinstance(actor, Blueprint) else actor
            apart = issubclass(kind if isinstance(kind, type) else type(kind), NativeActor)
            names = ["on", "on_failure"]
            if (
                not apart
                and not isinstance(actor, Network | NetworkTemplate)
                and options.get("run", before.run) == before.run
            ):
                names += ["run", "workers", "parallel", "deadline"]
            self._design.replace(
                name, self._use(actor, {key: getattr(before, key) for key in names} | dict(options))
            )

    @contextlib.contextmanager
    def edit(self) -> Generator[None]:
        """Apply the changes in a `with` block atomically when the block ends.

        If a change or the block raises, nothing is applied. No event sees only some of the changes. Running
        ticks of outgoing actors get 30 s to finish, after which they are retried.

        :raises WiringError: in an observer or an actor of this network
        :raises Exception: at the end of the block, the errors of `start`; the network runs as before.
            If a replaced actor cannot start again, the network stops and keeps its events
        """
        self._runtime.require_outside()
        with self._lock:
            thread = threading.get_ident()
            before = self._design
            self._drafts[thread] = before.copy()
            try:
                yield
                if before is self._committed and self._runtime.running:
                    self._runtime.run(self._design.topology)
            except BaseException:
                before.take_over(self._design)
                self._drafts[thread] = before
                raise
            else:
                self._design.take_over(before)
            finally:
                if before is self._committed:
                    self._committed = self._drafts.pop(thread)
                    self._slots = {}

    # Run

    def start(self) -> None:
        """Start all actors, or none if one fails, and then deliver the queued events.

        Does nothing if the network is already running. An actor that has run before resumes with its state
        and queued events.

        :raises WiringError: if the actors are part of a cycle through other operators, another network has
            the same name, a durable connection has no store, or a process cannot start
        :raises SchemaMismatch: if the type that a generic actor emits does not fit its reader
        :raises StoreDamaged: if a stored state cannot be read
        :raises Exception: what the method `start` of an actor or the placement raised
        """
        self._runtime.require_outside()
        with self._lock:
            if not self._runtime.running:
                fixed = [*self._committed.topology.routes]
                try:
                    self._runtime.run(self._committed.topology)
                except Exception:
                    self._committed.forget_routes(fixed)
                    raise
                close_with_owner(self._graph, self.close)

    def publish(self, port: str, value: Any) -> None:
        """Publish a value to an input.

        Each input receives its values in order. While the network is stopped, values are buffered. The call
        blocks while the input is full, except in observers and in this network's actors, whose values are
        buffered instead.

        Values that are published before an actor first runs are its initial events. With a store, or in a
        consumer, they are skipped if the previous run had the same initial events for this input. Other
        values are on disk after `sync`.

        :param port: the actor and its input, such as `first.value`, or an exposed name
        :raises EncodeError: if the value does not match the type of the input; nothing was published
        :raises WiringError: if there is no such input, it runs on another node,
            or an actor calls this while the input starts
        :raises QueueFull: if 1,048,576 values are already buffered
        """
        slot = (self._slots.get(port) if type(port) is str else None) or self._slot(port)
        if slot is None:
            if self._runtime.changer is not None:
                self._runtime.require_outside()
            with self._lock:
                if (slot := self._slot(port)) is None:
                    return self._design.publish(port, value)
        self._runtime.backlog.publish(slot, value)

    def sync(self) -> None:
        """Wait until all values that were published and all complete ticks are on disk.

        :raises WiringError: if the network has no store or does not run,
            or in an observer or one of its actors
        :raises StoreUnavailable: if the store cannot be written
        """
        self._runtime.require_outside()
        with self._lock:
            if self._runtime.store is None or not self._runtime.running:
                raise WiringError(
                    f"{self.name} does not run with a store", fix="pass store=, and start it", item=self.name
                )
            self._runtime.store.commit()

    def drain(self, timeout: Duration = TIMEOUT_S) -> bool:
        """Process all queued events that can be processed, and let actors flush their buffered results.

        The network keeps running. Events that are still waiting for a match on another input stay queued.
        Returns False if `timeout` expires, or if a failure has stopped an actor.

        :raises WiringError: in an observer or an actor of this network
        :raises StoreUnavailable: if the store cannot be written
        """
        timeout = to_seconds(timeout, "timeout")
        self._runtime.require_outside()
        with self._lock:
            return not self._runtime.running or self._runtime.drain(timeout, closing=False)

    def close(self, *, drain: bool = False, timeout: Duration = TIMEOUT_S) -> None:
        """Stop the network. `start` resumes it with all state and queued events. Idempotent.

        :param drain: stop the sources and call `drain` first
        :param timeout: how long to wait for the drain and for running ticks. Ticks that take longer are
            retried after the next start
        :raises WiringError: in an observer or an actor of this network
        :raises StoreUnavailable: if the store cannot be written; the network has stopped
        """
        timeout = to_seconds(timeout, "timeout")
        self._runtime.require_outside()
        with self._lock:
            if self._runtime.running:
                end = time.monotonic() + timeout
                try:
                    if drain:
                        self._runtime.drain(timeout, closing=True)
                finally:
                    self._runtime.stop(max(end - time.monotonic(), min(timeout, 1.0)))

    def serve(self, *, timeout: Duration = TIMEOUT_S) -> None:
        """Start the network and block until SIGTERM, Ctrl-C or `close`, then drain and stop it.

        Raises the same errors as `start` and `close`.

        :param timeout: see `close`. A second signal goes to the handler that was installed before this call
        :raises WiringError: in an event loop, or outside the main thread, which alone receives signals
        """
        timeout = to_seconds(timeout, "timeout")
        reject_in_loop("serve()", "call start(), and close() when you are done")
        if threading.current_thread() is not threading.main_thread():
            raise WiringError("only the main thread can serve", fix="use start and close", item=self.name)
        got: list[int] = []
        with contextlib.ExitStack() as handlers:
            for number in (signal.SIGTERM, signal.SIGINT):
                handlers.callback(
                    signal.signal, number, signal.signal(number, lambda number, _: got.append(number))
                )
            self.start()
            while self._runtime.running and not got:
                time.sleep(0.1)
        self.close(drain=True, timeout=timeout)

    def redrive(self, name: str, *, discard: bool = False) -> int:
        """Retry the dead letters of an actor or subgraph, and return their count.

        They are retried oldest first, with their original tick ids.

        :param discard: delete them instead
        :raises WiringError: if no such actor runs here
        """
        return sum(actor.redrive(discard=discard) for actor in self._installed(name))

    def resume(self, name: str) -> None:
        """Resume an actor or subgraph that was stopped by a failure, starting with the failed tick.

        :raises WiringError: if no such actor runs here
        """
        for actor in self._installed(name):
            actor.resume()

    # Inspection

    def route(self, port: str) -> Route[Any]:
        """Return the route of a port. This fixes the type of a generic port, so connect it first.

        :param port: the actor and its port, such as `first.out`, or an exposed name
        :raises WiringError: if there is no such port
        """
        topology = self._design.topology
        return topology.route(topology.find(port))

    def check(self) -> list[str]:
        """Return warnings about the design of the network.

        These cover inputs that receive no events, orphans, state that can grow without bound, and half-placed
        connections. Cycles and type mismatches are not included, because `connect` rejects them.

        :raises SchemaMismatch: if a type that follows from others does not fit, such as the shape of a tensor
        """
        self._design.topology.schemas()
        return list(warnings(self._design.topology))

    def diagram(self, kind: Literal["mermaid", "text"] = "mermaid", *, expand: bool = False) -> str:
        """Return the actors with their connections, nodes, groups and notes, as Mermaid or plain text.

        A large network is truncated to its first 500 actors.

        :param expand: show the actors inside subgraphs, instead of one box for each subgraph
        :raises WiringError: for an unknown `kind`
        :raises SchemaMismatch: in the same cases as `actors`
        """
        from meshfold_actors.diagram.picture import picture_of
        from meshfold_actors.diagram.text import mermaid, text

        kinds = {"mermaid": mermaid, "text": text}
        if kind not in kinds:
            raise unknown("kind of diagram", kind, kinds)
        aliases = self._design.topology.aliases
        return kinds[kind](picture_of(self.describe(), self.actors(), self.connections(), aliases, expand))

    def _repr_mimebundle_(self, include: Any = None, exclude: Any = None) -> dict[str, str]:
        """Return the formats that notebooks can display."""
        return {"text/markdown": f"```mermaid\n{self.diagram()}```\n", "text/plain": self.diagram("text")}

    @property
    def graph(self) -> Graph:
        """The graph that it runs in."""
        return self._graph

    def describe(self) -> NetworkSpec:
        """Return the network's definition as plain data."""
        return self._design.describe()

    def actors(self) -> list[ActorInfo]:
        """Return all actors, including those of subgraphs, with the types of their ports.

        :raises SchemaMismatch: if the type that a generic actor emits does not fit its reader
        """
        topology = self._design.topology
        schemas = topology.schemas()
        return [
            ActorInfo(
                name,
                member.spec.use,
                member.run,
                member.spec.on,
                {own: schemas[f"{name}.{own}"] for own in member.inputs},
                {own: schemas[f"{name}.{own}"] for own in member.outputs},
                member.actor,
            )
            for name, member in topology.members.items()
        ]

    def connections(self) -> list[ConnectionSpec]:
        """Return all connections, including those of subgraphs, with the full names of their ports."""
        return [*self._design.topology.connections.values()]

    def events(self, timeout: Duration | None = None) -> Iterator[NetworkEvent]:
        """Iterate over the network's reports: starts, stops, failures, and the actions that followed.

        With `report_ticks`, each tick is reported too. Each report is returned once. The last 1,024 reports
        are buffered, and `missed` counts those that were dropped.

        >>> net = Network(graph, "desk")
        >>> net.start()
        >>> [event.kind for event in net.events(timeout=0)]
        ['started']

        :param timeout: end after this many seconds without a report.
            By default, the iteration ends when the network stops
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        for event in self._runtime.reports.read(
            0 if timeout is None and not self._runtime.running else timeout
        ):
            yield event
            if timeout is None and (event.kind, event.actor) == ("stopped", "") and not self._runtime.running:
                return

    @property
    def missed(self) -> int:
        """The number of reports that `events` has lost because the reader was too slow."""
        return self._runtime.reports.missed

    # Internals

    @property
    def _design(self) -> Design:
        return self._drafts.get(threading.get_ident(), self._committed)

    def _declare(self, change: Callable[..., None], *given: Any) -> None:
        """Make a change that is complete in itself. It needs an edit only while the network runs."""
        if self._runtime.running:
            self._runtime.require_outside()
        with (
            self._lock,
            self.edit() if self._runtime.running and not self._drafts else contextlib.nullcontext(),
        ):
            change(self._design, *given)

    def _slot(self, port: str) -> Slot | None:
        """Return an input, or None if its actor has never run."""
        slots = self._slots
        design = self._design
        name, _, own = design.topology.find(port, In).rpartition(".")
        key = design.topology.members[name].key
        if key not in self._runtime.begun:
            return None
        if design is self._committed:
            slots[port] = (key, own)
        return key, own

    def _installed(self, name: str) -> list[InstalledActor]:
        actors = self._runtime.actors.copy()
        matching = [actor for full, actor in actors.items() if f"{full}.".startswith(f"{name}.")]
        if not matching:
            raise unknown("running actor", name, actors)
        return matching

    def _use(self, actor: Addable, options: Mapping[str, Any]) -> Use:
        for option in options:
            if option not in ActorOptions.__optional_keys__:
                raise unknown("option", option, sorted(ActorOptions.__optional_keys__))
        given = {key: value for key, value in options.items() if value is not None}
        for option, kind in (("config", Mapping), ("types", Mapping), ("on", str), ("use", str)):
            if option in given:
                check_type(option, given[option], kind)
        if "deadline" in given:
            given["deadline"] = to_seconds(given["deadline"], "deadline")
        if isinstance(actor, NetworkTemplate):
            given.setdefault("use", actor.use)
            given["config"] = {**actor.config, **given.get("config", {})}
            actor = self._from_spec(actor.spec, f"{actor.use}: ", {"effects": self._effects})
        types = {port: schema_of(kind) for port, kind in given.pop("types", {}).items()}
        given["config"] = {
            **(actor.config if isinstance(actor, Blueprint) else {}),
            **given.get("config", {}),
        }
        if isinstance(actor, Network):
            given["network"] = actor.describe()
        else:
            given.setdefault(
                "use",
                actor.use
                if isinstance(actor, Blueprint)
                else getattr(actor, "__name__", type(actor).__name__),
            )
        spec = ActorSpec(**given, types={port: schema.descriptor() for port, schema in types.items()})
        return Use(actor._design.copy() if isinstance(actor, Network) else actor, spec, types)


def _check_arguments(graph: object, name: object, store: object, effects: object) -> None:
    check_type("the graph of a network", graph, Graph)
    check_type("the name of a network", name)
    if effects is not None:
        from meshfold_actors.effects import Effects

        check_type("effects", effects, Effects)
    if store is not None:
        from meshfold_core.stores.keyspace import Keyspace

        check_type("store", store, Keyspace)
