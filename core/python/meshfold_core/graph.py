"""The `Graph` class, which is the entry point for local dataflow.

Its base class `Kernel` delivers events. `Graph` adds operators, connections and mailboxes, plus one attribute
for each additional feature: `flow`, `shapes`, `writes`, `payloads`, `access` and `links`. The modules of
those features depend only on `Kernel`, never on `Graph`, and are imported on first use.
"""

import weakref
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Self

from meshfold_core.access.access import Access
from meshfold_core.access.authorizer import OwnerAuthorizer, PrincipalAuthorizer
from meshfold_core.durations import Duration
from meshfold_core.errors import WiringError
from meshfold_core.flow.settings import FlowSettings
from meshfold_core.kernel.kernel import Kernel
from meshfold_core.kernel.part import Part
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.policy import OverflowRule
from meshfold_core.model.route import require_same_schema
from meshfold_core.operators.pipeline import Pipeline
from meshfold_native import OperatorInfo, end_input, find_event, now_ns, operators, wall_ns

if TYPE_CHECKING:
    from os import PathLike

    from meshfold_core.access.access import Principal
    from meshfold_core.access.authorizer import Authorizer
    from meshfold_core.features import Features
    from meshfold_core.flow.flow import Flow
    from meshfold_core.flow.mailbox import DeliveryMode, Mailbox, OrderingPolicy
    from meshfold_core.kernel.edge import Edge
    from meshfold_core.links.link import Link
    from meshfold_core.links.links import Links
    from meshfold_core.manifest.document import Manifest
    from meshfold_core.manifest.plan import Plan
    from meshfold_core.model.event import Event
    from meshfold_core.model.failure_policy import Retry
    from meshfold_core.model.lineage import Lineage
    from meshfold_core.model.policy import FlowPolicy
    from meshfold_core.model.route import Route
    from meshfold_core.operators.operator import Operator
    from meshfold_core.payloads.payloads import Payloads
    from meshfold_core.ports.clock import Clock
    from meshfold_core.query.commands import Command
    from meshfold_core.query.route_audit import RouteAudit
    from meshfold_core.query.rows import QueryResponse
    from meshfold_core.query.service import QueryService
    from meshfold_core.schema import Schema
    from meshfold_core.shapes.shapes import Shapes
    from meshfold_core.view import GraphView
    from meshfold_core.writes.writes import Writes

__all__ = ("Graph",)


class Graph(Kernel):
    """An in-process dataflow graph of typed routes, operators and observers.

    Use it as a context manager, or call `close()`. A graph also closes when it is garbage-collected.

    >>> celsius = route("kiln-7", "thermal", "celsius", schema=Schema.float())
    >>> with Graph(name="kiln") as graph:
    ...     event = graph.publish(celsius, 21.5)
    ...     graph.latest(celsius).value
    21.5

    :param name: the display name, which also identifies the producer. After a restart, a graph with the same
        name is the same producer, and its events supersede those of the previous run. If None, the producer
        id is random, or derived from `seed`
    :param clock: the time source. None or `SystemClock()` uses the system clocks. With any other clock, call
        `advance()` after moving it, so that time-based operators can fire. Event timestamps come from the
        wall clock. Durations use the monotonic clock, so changing the system time does not affect them
    :param seed: makes the incarnation reproducible, and with it the event ids and traces. With both `seed`
        and `clock`, a run is deterministic
    :param producer: 8 bytes that identify this graph in event ids. If None, they are derived from `name` or
        `seed`, or else random
    :param incarnation: 8 bytes that identify this run of the graph, like a producer epoch in Kafka. If None,
        they are random, or derived from `seed`. A forked child gets a new incarnation, and its sequence
        numbers restart at 1. Fork only while no other thread is using the graph, because the child does not
        inherit the parent's threads
    :raises ValueError: if `producer` or `incarnation` is not 8 bytes long
    """

    _access: Access
    _settings: FlowSettings
    _links: dict[str, Link]
    _states: dict[type, Any]

    def __new__(
        cls,
        *,
        name: str | None = None,
        clock: Clock | None = None,
        seed: int | None = None,
        producer: bytes | None = None,
        incarnation: bytes | None = None,
    ) -> Self:
        self = super().__new__(
            cls, name=name, clock=clock, seed=seed, producer=producer, incarnation=incarnation
        )
        # The graph owns the state of its features, but the feature objects are created on each access. They
        # refer back to the graph, so storing them would create a reference cycle.
        self._settings = FlowSettings()
        self._links = {}
        self._states = {}
        held: weakref.ref[Graph] = weakref.ref(self)
        self._access = Access(partial(_read, held, now_ns), partial(_read, held, wall_ns))
        return self

    # Features

    @property
    def flow(self) -> Flow:
        """Flow policies, credit, retention and limits of routes and edges."""
        from meshfold_core.flow.flow import Flow

        return Flow(self, self._settings)

    @property
    def shapes(self) -> Shapes:
        """Multi-route topologies: broadcast, scatter, merge, replicate, and join planning."""
        from meshfold_core.shapes.join_plan import Joins
        from meshfold_core.shapes.shapes import Shapes

        return Shapes(self, self._settings, self._state_of(Joins))

    @property
    def writes(self) -> Writes:
        """Write bindings of devices, guarded writes and control loops."""
        from meshfold_core.writes.writes import Writes, WriteState

        return Writes(self, self._state_of(WriteState))

    @property
    def payloads(self) -> Payloads:
        """Lazy payloads, which are fetched only when a reader opens them."""
        from meshfold_core.payloads.payloads import Payloads, PayloadState

        return Payloads(self, self._state_of(PayloadState))

    @property
    def access(self) -> Access:
        """Principals, their grants, and the audit log of their actions."""
        return self._access

    @property
    def links(self) -> Links:
        """Links, taps and inlets, which carry events out of and into this graph."""
        from meshfold_core.links.links import Links

        return Links(self, self._links)

    # Derived routes

    def pipe[T](self, r: Route[T], *, replay_latest: bool = False) -> Pipeline[T, Operator]:
        """Start a pipeline that reads from a route.

        Add stages such as `.map(f)`, then finish with `.into(route)`, `.observe(fn)` or `.stream()`.

        >>> operator = graph.pipe(celsius).map(lambda value: value * 1.8 + 32).into(fahrenheit)
        >>> event = graph.publish(celsius, 100.0)
        >>> graph.latest(fahrenheit).value
        212.0

        :param replay_latest: whether the pipeline processes the route's latest event when it is installed
        """
        return Pipeline(self, r, replay=replay_latest)

    def connect[T](
        self, source: Route[T] | Mailbox[T], sink: Route[T] | Mailbox[T], *, flow: FlowPolicy | None = None
    ) -> Edge:
        """Forward every event of `source` to `sink`.

        Each forwarded event is a new event with the source event as its parent.

        >>> edge = graph.connect(celsius, mirror)
        >>> event = graph.publish(celsius, 21.5)
        >>> graph.latest(mirror).parents == [event.id]
        True

        :param flow: what happens when the reader is slow. A field that is None is inherited from the policy
            of the sink, the source, the mailboxes or the graph (`graph.flow.configure`), in that order, and
            finally from the built-in policy
        :raises SchemaMismatch: if the schemas differ
        :raises WiringError: if the connection would create a cycle without a mailbox or epoch step, or a
            mailbox accepts no more consumers
        """
        from meshfold_core.flow.connections import connect

        return connect(self, self._settings, source, sink, flow)

    def finish(self) -> None:
        """Signal the end of the input, for example after the last event of a history or a test.

        Open windows and event-time timers fire, and values that are waiting for time to pass are emitted.
        So are those in the templates `delay` and `collect`. A Python actor with inputs gets `on_timer` once
        if its timer is set, and then `on_drain`.
        These results flow through all downstream operators before those finish in turn. Interval joins
        discard their buffered values, while the state of `scan` and `process` is kept. Event time restarts
        with the next event, which may reopen a window that has already fired. The call waits for the actors
        that run in threads, event loops or processes.

        >>> operator = graph.pipe(celsius).tumbling_window("1d", aggregate=mean()).into(mirror)
        >>> numbers = graph.publish_many(celsius, [20.0, 22.0])
        >>> graph.finish()
        >>> graph.latest(mirror).value
        21.0

        :raises WiringError: if called from an observer or a pipeline function, or if a tick is still running
            and none has begun for five minutes
        """
        from meshfold_core.operators.actor_waiting import GraphWorkers

        end_input(self, GraphWorkers(self).wait)

    def capacitor[T](
        self,
        source: Route[T],
        sink: Route[T],
        *,
        capacity: int = 1,
        demand: Route[Any] | None = None,
        immediate: bool = False,
        overflow: OverflowRule = "latest",
        upstream: Route[int] | None = None,
        rejected: Route[T] | None = None,
        replay_latest: bool = True,
        name: str | None = None,
    ) -> Operator:
        """Buffer up to `capacity` events of `source`. Each `demand` event releases the oldest to `sink`.

        Demand that arrives while the buffer is empty accumulates, up to `capacity`. A released event keeps
        its epoch and trace, and has the buffered event as its parent. After a loss, the next released event
        is tainted DELIVERY_DROPPED or DELIVERY_COALESCED.

        >>> operator = graph.capacitor(celsius, mirror, demand=ask)
        >>> events = graph.publish(celsius, 21.0), graph.publish(celsius, 21.5), graph.publish(ask, True)
        >>> graph.latest(mirror).value
        21.5

        :param immediate: release every event immediately, without `demand`
        :param overflow: what happens to a new event when the capacitor is full. `latest` replaces the newest
            buffered event, and `drop_oldest` evicts the oldest. `drop_newest` and `reject` discard the new
            event. `block` is not allowed, because a capacitor never applies backpressure
        :param upstream: a route that receives the number of free slots whenever it changes
        :param rejected: a route that receives the events discarded by `reject`, so that the producer can
            react
        :param replay_latest: whether the operator processes the latest event of `source` when it is installed
        :raises SchemaMismatch: if the schemas of `source` and `sink` differ
        :raises WiringError: if both or neither of `demand` and `immediate` are given, the overflow rule is
            unknown, the capacity is outside 1 to 1048576, or the operator would create a cycle
        """
        from meshfold_core.operators import elements

        require_same_schema(source, sink, "use one schema on both sides")
        pipe = self.pipe(source, replay_latest=replay_latest)
        stage = elements.capacitor(
            capacity, overflow, demand, immediate, upstream=upstream, rejected=rejected
        )
        return pipe.stage(stage, label="capacitor").into(sink, name=name)

    def resistor[T](
        self,
        source: Route[T],
        sink: Route[T],
        *,
        gate: Callable[[T], bool] | Route[bool] | None = None,
        release: Route[Any] | None = None,
        repeat: Literal["once", "hold"] = "once",
        replay_latest: bool = True,
        name: str | None = None,
    ) -> Operator:
        """Forward values from `source` to `sink` if a gate admits them.

        With `release`, a value is forwarded only when an event arrives on `release`. Until then, the operator
        holds the newest admitted value. Values that it replaces are counted as `sampled`, and the next result
        is tainted. A `release` event has no effect while no value is held. If the gate function raises, the
        value is discarded and the failure is counted.

        >>> operator = graph.resistor(celsius, mirror, gate=lambda value: value < 100.0)
        >>> events = graph.publish(celsius, 21.0), graph.publish(celsius, 900.0)
        >>> graph.latest(mirror).value
        21.0

        :param gate: a predicate on the value, or a bool route whose latest value opens or closes the gate
        :param repeat: what another `release` event does when there is no newer value. `once` does nothing.
            `hold` publishes the same value again, tainted DELIVERY_DUPLICATED
        :param replay_latest: whether the operator processes the latest event of `source` when it is installed
        :raises SchemaMismatch: if the schemas of `source` and `sink` differ
        :raises WiringError: if `repeat` is unknown, or the operator would create a cycle
        """
        from meshfold_core.operators import elements

        require_same_schema(source, sink, "use one schema on both sides")
        pipe = self.pipe(source, replay_latest=replay_latest)
        return pipe.stage(*elements.resistor(gate, release, repeat), label="resistor").into(sink, name=name)

    def watchdog[T](
        self,
        reset_by: Route[Any],
        output: Route[T],
        *,
        after: Duration,
        clock: Route[Any] | None = None,
        progress: Literal["auto", "epoch", "seq", "time", "value"] = "auto",
        pulse: T | None = None,
        name: str | None = None,
    ) -> Operator:
        """Publish `pulse` on `output` once when `reset_by` has been silent for `after`.

        With `clock`, time is measured by the events of that route, and the timer starts at its first event.
        Without `clock`, `after` is a duration on the graph's clock, and the timer starts now. Each event on
        `reset_by` restarts the timer.

        >>> operator = graph.watchdog(celsius, alarm, after=3, clock=ticks, progress="value")
        >>> events = [graph.publish(ticks, tick) for tick in range(4)]
        >>> graph.latest(alarm).value
        'timeout'

        :param after: the timeout, in the units of `progress`. It is a duration if `progress` is device time
            or there is no `clock`
        :param progress: the field of a clock event that measures progress: its control epoch, its sequence
            number, its device time (ns) or its integer value. `auto` uses the epoch if the first event has
            one, and the sequence number otherwise
        :param pulse: a bool, number, string or bytes that matches the schema of `output`. The default is
            `"timeout"`
        :raises WiringError: if `progress` is unknown, or `after` is not positive
        :raises EncodeError: if the pulse does not match the schema of `output`
        """
        from meshfold_core.operators import elements

        stage = elements.watchdog(self, output, after, clock, progress, pulse)
        return self.pipe(reset_by).stage(stage, label="watchdog").into(output, name=name)

    def mailbox[T](
        self,
        name: str,
        *,
        schema: Schema[T],
        capacity: int = 128,
        max_bytes: int | None = None,
        delivery_mode: DeliveryMode = "mpsc_serial",
        ordering_policy: OrderingPolicy = "fifo",
        overflow_policy: OverflowRule = "block",
        ttl: Duration | None = None,
        lease: Duration = 30.0,
        retry: Retry | None = None,
        block_timeout: Duration | None = None,
        weights: Mapping[str, int] | None = None,
        spill: PathLike[str] | str | None = None,
        dead_letter_route: Route[T] | None = None,
    ) -> Mailbox[T]:
        """Create a mailbox: a bounded queue whose consumers acknowledge each entry after processing it.

        >>> jobs = graph.mailbox("jobs", schema=Schema.str())
        >>> event = jobs.publish("bake")
        >>> with jobs.consumer() as worker, worker.receive(timeout=1.0) as job:
        ...     job.value
        'bake'

        :param capacity: the maximum number of entries that are queued or unacknowledged
        :param max_bytes: the maximum total payload size of those entries. A single event that is larger is
            rejected with `TooLarge`
        :param delivery_mode: who receives an entry. `mpsc_serial`: the only consumer. `mpmc_unique`: one
            consumer in each group. `mpmc_replicated`: every consumer. `key_affine`: the consumer that owns
            the entry's key
        :param ordering_policy: the order of delivery. `priority_stable` uses the quality-of-service class.
            `keyed_fifo` leases only one entry of a key at a time. `latest_only` has a capacity of 1
        :param overflow_policy: the `Overflow` rule that applies when the mailbox is full. `block` makes
            producers wait. `reject` raises `QueueFull` before the event gets a sequence number. The other
            rules drop an entry and count it. Entries past their `ttl` are evicted first
        :param ttl: how long an entry may wait for delivery. None means no limit
        :param lease: how long a consumer has to acknowledge an entry before it is redelivered
        :param retry: how often an entry is redelivered to a group before it goes to the dead-letter route,
            and the backoff between attempts. Later entries wait during the backoff; with `unordered`, only
            those with the same key do. The default is five attempts without backoff
        :param block_timeout: how long a producer waits before `QueueFull` is raised. None means no limit
        :param weights: the relative share of each partition key under `weighted_fair`
        :param spill: a directory for entries that exceed the capacity, so that the mailbox is never full.
            After a restart, delivery resumes after the last acknowledged entry, and redelivered entries are
            tainted DELIVERY_DUPLICATED. After a power failure, more entries may be redelivered
        :param dead_letter_route: the route for entries that no consumer could process. By default the mailbox
            creates its own
        :raises WiringError: if a mailbox with this name exists, a setting is unknown, or the settings
            conflict
        :raises StoreUnavailable: if the spill directory cannot be used
        """
        from meshfold_core.flow.mailbox import MailboxConfig, install_mailbox

        config = MailboxConfig(
            capacity=capacity,
            max_bytes=max_bytes,
            delivery_mode=delivery_mode,
            ordering_policy=ordering_policy,
            overflow_policy=overflow_policy,
            ttl=ttl,
            lease=lease,
            retry=retry,
            block_timeout=block_timeout,
            weights=weights or {},
            spill=spill,
        )
        return install_mailbox(self, name, config, schema, dead_letter_route)

    def part(self, name: str) -> Part:
        """Start a named part of the graph.

        Everything that is installed inside the part's `with` block can be listed and closed as a unit.

        >>> with graph.part("alarms") as part:
        ...     operator = graph.pipe(celsius).filter(lambda value: value > 90.0).into(mirror)
        >>> part.input_routes, part.output_routes
        ((<Route kiln-7/thermal/celsius of float>,), (<Route kiln-7/thermal/mirror of float>,))
        >>> part.close()

        :raises WiringError: if the name is empty or contains `/`
        """
        return Part(self, name)

    # Inspection

    def operators(self) -> list[OperatorInfo]:
        """Return every installed operator with its stages, routes and counters, in the order of installation.

        >>> operator = graph.pipe(celsius).map(lambda value: value + 0.5).into(mirror, name="adjust")
        >>> graph.operators()[0].name
        'adjust'
        """
        return operators(self)

    def lineage(self, event_id: str) -> Lineage | None:
        """Return the lineage of a retained event: its parents, operator, trace and taints.

        Returns None if this graph does not retain the event.

        >>> edge = graph.connect(celsius, mirror)
        >>> event = graph.publish(celsius, 21.5)
        >>> graph.lineage(graph.latest(mirror).id).operator
        'connect'

        :raises WiringError: if `event_id` is not an event id
        """
        from meshfold_core.model.lineage import lineage_of

        event = find_event(self, *parse_event_id(event_id))
        return None if event is None else lineage_of(event)

    def find_lineage(
        self,
        *,
        route: Route[Any] | str | None = None,
        trace: bytes | str | None = None,
        correlation: str | None = None,
    ) -> list[Lineage]:
        """Return the lineage of the retained events that match all given filters, in timestamp order.

        >>> edge = graph.connect(celsius, mirror)
        >>> event = graph.publish(celsius, 21.5, correlation="batch-7")
        >>> [lineage.route for lineage in graph.find_lineage(correlation="batch-7")]
        ['kiln-7/thermal/celsius', 'kiln-7/thermal/mirror']

        :param trace: a trace id, as 16 bytes or 32 hex digits
        :raises WiringError: if no filter is given, or a route or trace id is invalid
        """
        from meshfold_core.kernel.lineage_search import EventFilter, retained_events
        from meshfold_core.model.lineage import lineage_of

        return list(map(lineage_of, retained_events(self, EventFilter.of(route, trace, correlation))))

    def effects(self, event_id: str) -> list[Lineage]:
        """Return the retained events that an event caused, directly or transitively, nearest first.

        >>> edge = graph.connect(celsius, mirror)
        >>> event = graph.publish(celsius, 21.5)
        >>> [lineage.route for lineage in graph.effects(event.id)]
        ['kiln-7/thermal/mirror']

        :raises WiringError: if `event_id` is not an event id
        """
        from meshfold_core.kernel.lineage_search import EventFilter, effects_of, retained_events
        from meshfold_core.model.lineage import lineage_of

        return list(map(lineage_of, effects_of(retained_events(self, EventFilter()), event_id)))

    def query(
        self,
        command: Command | str,
        *,
        limit: int = 100,
        after: str = "",
        authorizer: Authorizer | None = None,
        **fields: Any,
    ) -> QueryResponse:
        """Run a query on this graph and return one page of rows. `docs/recipes/queries.md` lists the queries.

        >>> event = graph.publish(celsius, 21.5)
        >>> graph.query("latest", route="kiln-7/thermal/celsius").rows[0].event["value"]
        21.5

        :param command: the name of the query, with its fields as keyword arguments, or the result of
            `command_of`
        :param limit: the maximum number of rows in the page
        :param after: the `next` cursor of the previous page
        :param authorizer: the permissions that filter the response. The default is the owner's permissions
        :raises WiringError: for an unknown command, field, route or event
        :raises GrantDenied: if `authorizer` does not allow this query
        """
        from meshfold_core.query.direct import ask

        return ask(self._features(), authorizer or OwnerAuthorizer(), command, limit, after, fields)

    def serve_queries(self, owner: str, *, as_: Principal | None = None) -> QueryService:
        """Respond to queries that are published on the request route of `owner`.

        :param as_: the principal whose permissions filter the responses. The default is the owner's
            permissions
        :raises GrantDenied: if `as_` is not a principal of `graph.access`
        :raises WiringError: if `owner` is not a valid route token
        """
        from meshfold_core.query.service import QueryService

        authorizer = OwnerAuthorizer() if as_ is None else PrincipalAuthorizer(self._access, as_)
        return QueryService(self._features(), owner, authorizer)

    def route_audit(self, r: Route[Any]) -> RouteAudit:
        """Return a route's writers, readers, write bindings, taints, repairs and audit log entries."""
        from meshfold_core.query.route_audit import audit_of

        return audit_of(self._features(), r)

    def view(self, principal: Principal) -> GraphView:
        """Return a view of the graph that is restricted to the permissions of one principal.

        Pass the view instead of the graph to code that acts for that principal.

        >>> dashboard = graph.access.principal("dashboard")
        >>> grant = graph.access.grant(dashboard, celsius, Action.META_READ | Action.PAYLOAD_OPEN)
        >>> event = graph.publish(celsius, 21.5)
        >>> graph.view(dashboard).latest(celsius).value
        21.5

        :raises GrantDenied: if the object is not a principal of `graph.access`
        """
        from meshfold_core.view import GraphView

        return GraphView(self._features(), principal)

    # Manifests

    def manifest(self) -> Manifest:
        """Return the wiring as a typed document: routes, operators, connections and write bindings.

        Graphs with equal wiring produce the same bytes from `manifest().encode()`, regardless of the order in
        which they were built.

        >>> edge = graph.connect(celsius, mirror)
        >>> graph.manifest().connections[0].sink
        'read.logical.kiln-7.thermal.mirror.meta'
        """
        from meshfold_core.manifest.writer import write_manifest

        return write_manifest(self._features())

    def plan(
        self,
        manifest: Manifest | bytes | str | dict[str, Any],
        *,
        functions: Mapping[str, Callable[..., Any]] | None = None,
        prune: bool = False,
    ) -> Plan:
        """Compare the graph with a manifest. `print(plan)` shows the changes, `plan.apply()` applies them.

        >>> wanted = Graph(name="kiln")
        >>> edge = wanted.connect(celsius, mirror)
        >>> plan = graph.plan(wanted.manifest())
        >>> print(plan.changes[-1].kind)
        connection
        >>> plan.apply()

        :param functions: the Python functions that the manifest references, by name
        :param prune: also remove everything that is not in the manifest. Routes are kept, because they may
            hold events
        :raises WiringError: if the document is not a manifest, or references a missing function. The graph is
            unchanged
        :raises SchemaMismatch: if a route already exists with a different schema
        """
        from meshfold_core.manifest.document import read_manifest
        from meshfold_core.manifest.plan import make_plan

        return make_plan(self._features(), read_manifest(manifest), functions or {}, prune)

    @classmethod
    def load(
        cls,
        manifest: Manifest | bytes | str | dict[str, Any],
        *,
        functions: Mapping[str, Callable[..., Any]] | None = None,
        **options: Any,
    ) -> Self:
        """Create a graph from a manifest.

        :param functions: the Python functions that the manifest references, by name
        :param options: keyword arguments of `Graph`
        :raises WiringError: if the document is not a manifest, its wiring is invalid, or it contains actors.
            For actors, start their network in a new graph and use `plan` for the rest
        """
        from meshfold_core.manifest.document import read_manifest

        document = read_manifest(manifest)
        chosen: dict[str, Any] = {"name": document.name, **options}
        graph = cls(**chosen)
        graph.plan(document, functions=functions).apply()
        return graph

    def diagram(self) -> str:
        """Return a Mermaid diagram of the graph, limited to the first 500 boxes."""
        from meshfold_core.manifest.diagram import draw

        return draw(self._features())

    def _repr_mimebundle_(self, include: Any = None, exclude: Any = None) -> dict[str, str]:
        """Return the formats that notebooks can display."""
        return {"text/markdown": f"```mermaid\n{self.diagram()}```\n", "text/plain": repr(self)}

    def _fetch_value[T](self, event: Event[T]) -> T:
        """Return the value of an event with a lazy payload. The engine calls this for functions."""
        from meshfold_core.payloads.payloads import fetch_input

        value: T = event.route.decode_value(fetch_input(self.payloads, event))
        return value

    def _state_of[T](self, kind: type[T]) -> T:
        """Return the state of a feature. It is created on first use, once for all threads."""
        state: T = self._states[kind] if kind in self._states else self._states.setdefault(kind, kind())
        return state

    def _features(self) -> Features:
        from meshfold_core.features import Features
        from meshfold_core.shapes.join_plan import Joins

        return Features(self, self._settings, self.writes, self.links, self._state_of(Joins), self._access)


def _read(held: weakref.ref[Graph], clock: Callable[[Graph], int]) -> int:
    """Read a clock of a graph, in ns.

    :raises WiringError: if the graph no longer exists
    """
    graph = held()
    if graph is None:
        raise WiringError(
            "the graph of this access object no longer exists",
            fix="keep a reference to the graph",
            item="access",
        )
    return clock(graph)
