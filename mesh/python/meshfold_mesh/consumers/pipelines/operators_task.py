"""The task that runs the operators installed by an application's function."""

import itertools
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import combinations
from typing import Any, Final

from meshfold_core.concurrency.async_functions import is_async
from meshfold_core.errors import DecodeError, SchemaMismatch, WiringError
from meshfold_core.graph import Graph
from meshfold_core.kernel.consumer_hooks import ConsumerHooks, RemotePort
from meshfold_core.kernel.kernel import set_hooks
from meshfold_core.logs import get_logger
from meshfold_core.model.clocks import ManualClock
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry
from meshfold_core.model.route import Route
from meshfold_core.operators.layers import Rewrite
from meshfold_core.operators.savepoints import Savepoints
from meshfold_core.operators.state_changes import Increment
from meshfold_mesh.base.fleet_results import require_choice_of_results
from meshfold_mesh.consumers.checkpoints.records import SavedParts
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.packed import convert_event, described, split_described
from meshfold_mesh.consumers.partitions.assignment import task_names
from meshfold_mesh.consumers.partitions.keyless import Keyless, is_table, keyless_policy
from meshfold_mesh.consumers.partitions.keys import Partitioner
from meshfold_mesh.consumers.pipelines.actors.failed_ticks import FailedTicks, UncollectedTicks
from meshfold_mesh.consumers.pipelines.actors.initial_events import InitialEvents
from meshfold_mesh.consumers.pipelines.actors.task_actors import TaskActors
from meshfold_mesh.consumers.pipelines.analysis.actor_changes import actor_definitions, digest
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.lookback import is_stateful, is_stateless, uses_clock
from meshfold_mesh.consumers.pipelines.analysis.output_progress import OutputProgress
from meshfold_mesh.consumers.pipelines.analysis.output_shapes import OutputShape, output_shapes
from meshfold_mesh.consumers.pipelines.analysis.program_digest import program_digest
from meshfold_mesh.consumers.pipelines.analysis.reach import Reach
from meshfold_mesh.consumers.pipelines.analysis.route_selection import RouteSelection
from meshfold_mesh.consumers.pipelines.analysis.state_sources import (
    RebuildNeeds,
    depends_on_clock,
    filters_windows,
    rebuild_needs,
    source_digests,
    window_widths,
)
from meshfold_mesh.consumers.pipelines.rebuild.saved_operators import SavedOperators
from meshfold_mesh.consumers.pipelines.steps.step_attempts import DEFAULT_RETRY, StepAttempts
from meshfold_mesh.consumers.pipelines.steps.step_planner import EVENTS_MAX, GROWTH, STEP_S
from meshfold_mesh.consumers.pipelines.task import (
    Clearing,
    JoinedReports,
    LostState,
    Task,
    TaskContext,
    TaskSpec,
)
from meshfold_mesh.durable import ProducerId
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_native import (
    OperatorInfo,
    StageInfo,
    has_busy_operator,
    has_paused_stage,
    has_results,
    is_busy,
    known_routes,
    now_ns,
    pack_event,
    published,
    restore,
    room_for,
    shed_state,
    wants_progress,
)
from meshfold_security.capability import pattern_overlap

__all__ = ("Build", "OperatorWiring", "OperatorsTask", "pipeline_spec")

_log = get_logger("meshfold.mesh")

#: Installs operators in a graph.
Build = Callable[[Graph], object]
#: The latest event of a route is saved only up to this size, and not if it is shreddable.
#: Operators save the values that they need themselves.
LATEST_BYTES_MAX: Final = 256 * 1024
_LATEST: Final = "latest "
_KEPT: Final = "kept "
_OWN_KEY: Final = {"full_key": True}
_KEY_PARTS: Final = (_OWN_KEY, {"key": True}, {"device": True})
#: Maximum number of steps with actor results before the task returns to its inputs.
RESULT_STEPS_MAX: Final = 16


@dataclass(frozen=True, slots=True)
class OperatorWiring:
    """A function that installs operators, and the routes that they use."""

    build: Build
    inputs: tuple[Route[Any], ...]
    outputs: tuple[Route[Any], ...]
    routes: tuple[Route[Any], ...]
    #: see `TaskSpec`
    version: bytes = b""
    rebuild_needs: RebuildNeeds | None = None
    #: returns further counters
    measure: Callable[[Graph], Mapping[str, int]] | None = None
    #: the inputs that a stage on event time reads
    timed_inputs: tuple[Route[Any], ...] = ()
    #: the ports and reports of its networks of actors. Their latest events are not saved
    inner: frozenset[Route[Any]] = frozenset()
    #: whether a stage gives events another key
    changes_keys: bool = False
    #: the inputs without a history. `inputs` has the others
    live_inputs: tuple[Route[Any], ...] = ()
    retry: Retry = DEFAULT_RETRY
    #: the ports of its networks that are connected to other nodes
    remote_ports: tuple[RemotePort, ...] = ()
    has_stateful_stages: bool = False
    #: by input, which partitions get its events without a key
    keyless: Mapping[Route[Any], Keyless] = field(default_factory=dict[Route[Any], Keyless])
    #: the inputs that only lookups read
    table_inputs: frozenset[Route[Any]] = frozenset()
    #: the routes whose rows a foreign-key join refers to
    referred_inputs: tuple[Route[Any], ...] = ()
    #: whether only live inputs drive it, so that it needs no checkpoint
    is_in_memory: bool = False
    #: the names of the operators of its actors
    actors: frozenset[str] = frozenset()
    #: the routes that it writes, other than its outputs
    private_routes: frozenset[Route[Any]] = frozenset()
    #: see `TaskSpec`
    filtered_outputs: frozenset[str] = frozenset()
    widths_ns: Mapping[str, int] = field(default_factory=dict[str, int])
    shapes: Mapping[str, OutputShape] = field(default_factory=dict[str, OutputShape])
    #: Unlike `version`, it also differs after an edit of a function or an expression.
    program: bytes = b""

    @property
    def has_actors(self) -> bool:
        """Whether it contains a network of actors."""
        return bool(self.actors)

    @property
    def reported_outputs(self) -> tuple[Route[Any], ...]:
        """The outputs that get progress reports."""
        ports = {port.route for port in self.remote_ports}
        return tuple(r for r in self.outputs if r.has_history and r not in ports) if self.inputs else ()

    @property
    def reads_progress(self) -> bool:
        """Whether it needs the progress reports of its inputs."""
        return bool(self.timed_inputs or self.reported_outputs)

    def followed_by(self, step: Build) -> OperatorWiring:
        """Return a wiring whose function ends with a further step."""
        return replace(self, build=lambda graph: (self.build(graph), step(graph)))

    @classmethod
    def of(
        cls,
        name: str,
        build: Build,
        outputs: Iterable[Route[Any]] | None,
        *,
        inputs: Iterable[Route[Any]] | None = None,
    ) -> OperatorWiring:
        """Call the function on an empty graph, to see what it installs. No actor starts.

        :param inputs: None is all routes of the mesh that it reads
        :raises WiringError: if it has neither an input nor an actor, or needs a checkpoint and installs
            something whose state cannot be saved
        """
        if is_async(build):
            raise WiringError(f"the function of {name} is async", fix="use a plain function", item=name)
        with Graph(clock=ManualClock()) as graph:
            set_hooks(graph, hooks := ConsumerHooks(DEFAULT_RETRY))
            with graph.part("pipeline") as part:
                build(graph)
            actors = TaskActors(graph, hooks)
            remote = tuple(dict.fromkeys(hooks.remote_ports))
            debug = {r for r in known_routes(graph) if r.addr.plane == "debug"}
            inner = frozenset(actors.routes | debug | {port.route for port in remote})
            public = [r for r in part.output_routes if _is_public(r) and r not in inner]
            leaving = (port.route for port in remote if port.is_output)
            written = tuple(dict.fromkeys((*leaving, *(public if outputs is None else outputs))))
            public = [r for r in part.input_routes if _is_public(r) and r not in (*written, *inner)]
            arriving = (port.route for port in remote if not port.is_output)
            read = tuple(dict.fromkeys((*arriving, *(public if inputs is None else inputs))))
            live = tuple(r for r in read if not r.has_history)
            inputs = tuple(r for r in read if r.has_history)
            is_live = bool(read) and not remote and not any(r.is_durable for r in read)
            dependencies = Dependencies(graph)
            is_in_memory = is_live and not dependencies.has_source_actor()
            if not is_in_memory:
                _reject_queues(name, graph, hooks)
            if not read and not actors.names:
                raise WiringError(
                    f"{name} reads no route",
                    fix="install operators in the graph that is passed to the function",
                    item=name,
                )
            _check_placeholders(name, read, written)
            require_choice_of_results(name, graph, inputs)
            timed = tuple(r for r in inputs if wants_progress(graph, r))
            changes_keys = any(
                stage.traits.sets_key for operator in graph.operators() for stage in operator.stages
            )
            routes = tuple(known_routes(graph))
            stateful = [own for own in dependencies.operators if not is_stateless(dependencies, own)]
            needs = rebuild_needs(dependencies, read, stateful, has_side_effects=actors.has_side_effects)
            version = (
                sorted(source_digests(graph, dependencies).items()),
                sorted(actor_definitions(dependencies, hooks.initial).items()),
                sorted(route.schema.id for route in (*read, *written)),
            )
            return cls(
                build,
                inputs,
                written,
                routes,
                digest(version),
                None if hooks.accepts_state_loss else needs,
                None,
                timed,
                inner,
                changes_keys,
                live,
                remote_ports=remote,
                has_stateful_stages=is_stateful(graph),
                keyless={r: keyless_policy(r, graph.operators()) for r in inputs},
                table_inputs=frozenset(r for r in read if r.is_durable and is_table(r, graph.operators())),
                referred_inputs=tuple(r for operator in graph.operators() for r in _referred(operator)),
                is_in_memory=is_in_memory,
                actors=actors.names,
                private_routes=frozenset(part.output_routes).union(actors.routes).difference(written),
                filtered_outputs=frozenset(r.address for r in written if filters_windows(dependencies, r)),
                widths_ns=window_widths(dependencies, written),
                shapes=output_shapes(graph, dependencies, written if inputs else ()),
                program=digest((version, program_digest(graph, dependencies, written) if inputs else b"")),
            )


def _has_keyed_state(stages: Iterable[StageInfo]) -> bool:
    """Return whether any of these stages has a state for the keys that enter the first one."""
    return any(
        stage.traits.keeps not in ("nothing", "table")
        for stage in itertools.takewhile(lambda stage: not stage.traits.sets_key, stages)
    )


def _referred(operator: OperatorInfo) -> list[Route[Any]]:
    """Return the further inputs of the joins that look up another key than that of a state."""
    joins = {
        number
        for number, stage in enumerate(operator.stages)
        if (stage.traits.keeps == "latest" and stage.config.get("by", [_OWN_KEY])[0] != _OWN_KEY)
        or (
            stage.traits.keeps == "table"
            and stage.config.get("by", [_OWN_KEY])[0] not in _KEY_PARTS
            and _has_keyed_state(operator.stages[number + 1 :])
        )
    }
    return [port.route for port in operator.inputs if port.stage in joins and port.port != "left"]


def _discards_late(graph: Graph, operator: OperatorInfo) -> bool:
    """Return whether an operator has had late events, and no reader of `late=` gets all of them."""
    if not operator.dropped.get("late"):
        return False
    read = {edge.route for edge in graph.flow.edges()}
    keeping = {side.stage for side in operator.sides if side.name == "late" and side.route in read}
    timed = {number for number, stage in enumerate(operator.stages) if "clock" in stage.config}
    return not keeping or not timed <= keeping


def _is_public(route: Route[Any]) -> bool:
    return route.addr.layer not in ("internal", "ephemeral")


def _check_placeholders(name: str, inputs: Sequence[Route[Any]], outputs: Sequence[Route[Any]]) -> None:
    for output in outputs:
        if output.placeholders:
            raise WiringError(
                f"{name} cannot write {output.text}, which has placeholders",
                fix="write one route: each result has the name as its device",
                item=output.text,
            )
    for first, second in combinations(inputs, 2):
        if pattern_overlap(first.addr.pattern, second.addr.pattern):
            raise WiringError(
                f"{name} reads {first.text} and {second.text}, which have events in common",
                fix="read one route with placeholders, and filter by mf.device",
                item=second.text,
            )


def _reject_queues(name: str, graph: Graph, hooks: ConsumerHooks) -> None:
    queued = {row.edge for row in graph.flow.credit()} - hooks.stream_queues
    for edge in graph.flow.edges():
        # The reports of a network wait in a stream that no result depends on.
        if edge.id in queued and edge.operator is None and not edge.name.startswith("stream debug."):
            raise WiringError(
                f"{edge.name} has a queue, whose events {name} would lose in a takeover",
                fix="use operators and observers without `capacity`, or `node.queue`",
                item=name,
            )


def pipeline_spec(
    options: ConsumerOptions,
    wiring: OperatorWiring,
    task: str = "main",
    partitioner: Partitioner | None = None,
) -> TaskSpec:
    """Return a task of a pipeline: its only one, or a partition."""
    others = [name for name in task_names(options.partitions) if name != task] if options.partitions else []

    def make(context: TaskContext) -> OperatorsTask:
        siblings = (ProducerId.of_task(TaskName(options.name, name), context.group) for name in others)
        producers = [sibling.producer(b"") for sibling in siblings]
        return OperatorsTask(context, wiring, producers, is_closed=options.closed_after_ns == 0)

    has_live_events = not wiring.table_inputs.issuperset(wiring.live_inputs)
    return TaskSpec(
        TaskName(options.name, task),
        make,
        wiring.inputs,
        wiring.outputs,
        wiring.routes,
        "a pipeline",
        options.state_bytes,
        live_inputs=wiring.live_inputs,
        remote_ports=wiring.remote_ports,
        partitioner=partitioner,
        version=wiring.version,
        rebuild_needs=wiring.rebuild_needs,
        filtered_outputs=wiring.filtered_outputs,
        widths_ns=wiring.widths_ns,
        shapes=wiring.shapes,
        start=options.reading(),
        is_replayable=not (wiring.has_actors or wiring.live_inputs),
        is_stateful=wiring.has_actors or wiring.has_stateful_stages,
        limitation="actors" if wiring.has_actors else "live_inputs" if has_live_events else None,
        ordered_inputs=frozenset(route for route, policy in wiring.keyless.items() if policy != "first"),
        table_inputs=wiring.table_inputs.intersection(wiring.inputs),
        backfills=wiring.has_stateful_stages and not (wiring.has_actors or wiring.remote_ports),
        reads_progress=wiring.reads_progress,
        reported_outputs=wiring.reported_outputs,
        closed_after_ns=options.closed_after_ns,
    )


class OperatorsTask(Task):
    """A task whose state consists of each operator's state, by name, and the latest event of each route.

    :param siblings: the producers of the other partitions
    :param is_closed: see `Reach`
    """

    def __init__(
        self,
        context: TaskContext,
        wiring: OperatorWiring,
        siblings: Sequence[bytes] = (),
        *,
        is_closed: bool = False,
    ) -> None:
        super().__init__(context)
        self._is_shreddable = context.is_shreddable
        self._is_cleared = False
        #: During a rewind: the parts that replace the rebuilt ones at its end.
        self._declared = RouteSelection(
            context.graph, lambda route: route in self._routes and route not in self._wiring.inner
        )
        self._undeclared = RouteSelection(
            context.graph, lambda route: route not in self._routes and route not in self._wiring.inner
        )
        self._kept = {name: context.saved[name] for name in context.saved if name.startswith(_KEPT)}
        self._graph = context.graph
        self._counters = context.counters
        self._wiring = self.wiring = wiring = wiring.followed_by(context.cut_windows)
        self._routes = dict.fromkeys((*wiring.routes, *wiring.outputs))
        self._failures = 0
        self._late = 0
        self._hooks = hooks = ConsumerHooks(wiring.retry)
        set_hooks(self._graph, hooks)
        wiring.build(self._graph)
        self._actors = actors = TaskActors(self._graph, hooks)
        self._initial = InitialEvents(self._graph, hooks.initial, context.saved)
        self._failed_ticks = FailedTicks(context, hooks)
        self.has_workers = actors.has_workers
        self.has_side_effects = actors.has_side_effects
        #: by their numbers. The queue of a connection does nothing by itself
        self._operator_outputs = {
            info.id: [] if info.sink is None else [info.sink]
            for info in self._graph.operators()
            if info.label != "connect"
        } | actors.outputs
        self.uses_clock = actors.has_side_effects or uses_clock(
            self._graph, has_live_inputs=bool(wiring.live_inputs)
        )
        stages = (stage for info in self._graph.operators() for stage in info.stages)
        self.has_windows = any(stage.traits.waits_for_origins for stage in stages)
        self.progress = OutputProgress(
            self._graph, wiring.inputs, wiring.reported_outputs, siblings, context.epoch_seed
        )
        savepoints = Savepoints(self._graph, hooks, actors.skipping_failures, actors.templates)
        listed_under = (*wiring.inputs, *wiring.outputs, *wiring.routes)[0]
        self._attempts = StepAttempts(context, savepoints, hooks, actors.policies, listed_under)
        #: how many results of actors the next step may deliver
        self._results_max = 1
        inputs = (*wiring.inputs, *wiring.live_inputs)
        reach_of = partial(Reach, self._graph, inputs, has_side_effects=False, is_closed=is_closed)
        self._operators = SavedOperators(
            context,
            hooks.initial,
            inputs,
            wiring.outputs,
            unrepaired=[r for r in wiring.outputs if not r.has_history or reach_of(r).outcome == "closed"],
            has_side_effects=actors.has_side_effects,
        )
        if self._operators.dropped:
            self._counters["states_dropped"] += len(self._operators.dropped)
        for route in self._routes:
            if (event := context.saved.get(_LATEST + route.address)) is not None:
                self._restore_latest(route, *split_described(event))

    def _restore_latest(self, route: Route[Any], description: bytes, event: bytes) -> None:
        try:
            converted = convert_event(event, route.schema.converter(description))
        except (SchemaMismatch, DecodeError) as error:
            _log.warning(
                "%s starts without the latest event of %s: %s", self._graph.name, route.text, error.what
            )
        else:
            restore(self._graph, route, [converted], 0)

    def start(
        self, on_change: Callable[[], object], on_exception: Callable[[str, BaseException], object]
    ) -> None:
        """See `Task.start`."""
        self._hooks.on_change = on_change
        self._hooks.on_exception = on_exception
        self._actors.start()

    def stop(self) -> None:
        """See `Task.stop`."""
        self._hooks.on_change = int
        self._actors.halt()

    def halt_workers(self) -> None:
        """See `Task.halt_workers`."""
        for actor in self._actors.without_streams:
            actor.halt_worker()

    def running_actors(self) -> list[str]:
        """See `Task.running_actors`."""
        return [actor.name for actor in self._actors.without_streams if actor.is_in_tick]

    def has_room(self) -> bool:
        """Return whether the actors have room, or are themselves waiting for more events.

        A full dead-letter store still accepts redrives.
        """
        graph = self._graph
        if self._context.dead.is_full:
            return True
        if self._next_initial() is not None or self.is_paused():
            return False
        inputs = (*self._wiring.inputs, *self._wiring.live_inputs)
        return all(room_for(graph, route) for route in inputs) or not self._makes_room()

    def _makes_room(self) -> bool:
        """Whether a full input can get room without further events.

        An operator whose results have no room does not count.
        They may wait for an actor that needs the next event of another input.
        """
        graph = self._graph
        if any(window.is_full for window in self.windows):
            return True
        return has_busy_operator(graph) and (
            has_results(graph)
            or any(
                is_busy(graph, number) and all(room_for(graph, route) for route in outputs)
                for number, outputs in self._operator_outputs.items()
            )
        )

    def _next_initial(self) -> tuple[Route[Any], list[Event[Any]]] | None:
        """Return an input, and those of its initial events that no reader on another node holds up."""
        for port, events in self._initial.pending.items():
            room = room_for(self._graph, port) if self.windows else 0
            if room or not any(window.is_full for window in self.windows):
                return port, events[: min(room or EVENTS_MAX, self._results_max)]
        return None

    def take(
        self,
        route: Route[Any],
        events: list[Event[Any]],
        stored_ns: Sequence[int] = (),
        reports: JoinedReports = (),
    ) -> int:
        """Deliver events to the operators, in one step. See `StepAttempts`."""
        if self._context.clock.paused_s:
            return 0
        graph = self._graph
        room = room_for(graph, route) or (1 if self._makes_room() else len(events))
        deliver = self._failed_ticks.redelivery(events[0])
        count = self._attempts.push(
            "input", route, events[:room], deliver, stored_ns=stored_ns, reports=reports
        )
        self._counters["read"] += count
        if count and (events[0].payload_reference or events[count - 1].payload_reference):
            self._counters["lazy"] += sum(event.payload_reference is not None for event in events[:count])
        self.work()
        return count

    def act(self, action: Callable[[], None]) -> bool:
        """See `Task.act`."""
        return not self._context.clock.paused_s and self._attempts.run("action", action)

    def caught_up(self) -> None:
        """See `Task.caught_up`."""
        self._attempts.forget("input")

    @property
    def _is_held(self) -> bool:
        return self._context.dead.is_full or bool(self._context.clock.paused_s)

    def has_work(self) -> bool:
        """See `Task.has_work`."""
        return (has_results(self._graph) or self._next_initial() is not None) and not self._is_held

    def work(self) -> None:
        """Deliver initial events and results of actors, for about as long as a step should take."""
        ends_s = time.monotonic() + STEP_S
        for _ in range(RESULT_STEPS_MAX):
            if not self.has_work() or (begun_s := time.monotonic()) > ends_s:
                break
            if (initial := self._next_initial()) is not None:
                port, events = initial
                count = self._attempts.push("initial", port, events)
                self._initial.advance(port, count)
            else:
                count = self._attempts.send_results(self._results_max)
            by_time = max(1, count) * STEP_S / max(time.monotonic() - begun_s, 1e-9)
            self._results_max = max(1, int(min(by_time, max(self._results_max, GROWTH * count), EVENTS_MAX)))
        self._failed_ticks.collect()

    def run_timers(self) -> int | None:
        """See `Task.run_timers`.

        Timers do not fire during a backoff, or while the dead-letter store is full.
        """
        graph = self._graph
        # Outside of a step this fires nothing.
        due_ns = graph.advance()
        if due_ns is not None and due_ns <= now_ns(graph) and not self._is_held:
            self._attempts.run("timers", graph.advance)
            due_ns = graph.advance()
        self._failed_ticks.collect()
        self._actors.check_retries()
        if self.has_work():
            self._hooks.announce_change()
        return None if self._is_held else due_ns

    def shed(self) -> bool:
        """See `Task.shed`."""
        shed: list[bool] = []
        return self.act(lambda: shed.append(shed_state(self._graph))) and all(shed)

    def is_retrying(self) -> bool:
        """See `Task.is_retrying`."""
        return self._attempts.is_retrying

    def late_events(self) -> int:
        """Return how many events its operators have dropped as late since it was created."""
        return sum(operator.dropped.get("late", 0) for operator in self._graph.operators())

    def keeps_late_events(self) -> bool:
        """See `Task.keeps_late_events`."""
        graph = self._graph
        return self.late_events() > 0 and not any(_discards_late(graph, info) for info in graph.operators())

    def clear(self, clearing: Clearing) -> None:
        """Stop saving the state of the operators."""
        if clearing != "changed":
            self._kept = {}
        elif not self._context.is_replay:
            self._operators.changes.forget()
            unchanged = self._operators.unchanged(self.save(Rewrite()))
            self._kept = {_KEPT + name: data for name, data in unchanged.items()}
        self._is_cleared = True

    def lost_state(self) -> LostState | None:
        """See `Task.lost_state`."""
        return self._operators.lost

    def keep_state(self) -> None:
        """See `Task.keep_state`."""
        self._counters["states_dropped"] -= len(self._operators.dropped)
        self._operators.lost = None

    def can_replay(self, kept: Collection[str]) -> bool:
        """See `Task.can_replay`."""
        graph = self._operators.dependencies
        rebuilt = graph.operators.keys() - kept
        return not (self._actors.has_side_effects or depends_on_clock(graph, rebuilt))

    def restore_unchanged(self) -> None:
        """See `Task.restore_unchanged`."""
        self._kept = {name.removeprefix(_KEPT): data for name, data in self._kept.items()}

    def is_paused(self) -> bool:
        """See `Task.is_paused`."""
        return self.has_windows and has_paused_stage(self._graph)

    def is_idle(self) -> bool:
        """See `Task.is_idle`."""
        return not (has_busy_operator(self._graph) or has_results(self._graph))

    def save(self, rewrite: Rewrite) -> SavedParts:
        """Return the state.

        :raises WiringError: if an operator's state cannot be saved,
            or events were published that would reach nobody
        """
        graph = self._graph
        parts = self._save_operators(rewrite)
        parts |= self._initial.save()
        for route in self._declared.current():
            event = None if route.placeholders or self._is_shreddable(route) else graph.latest(route)
            if event is not None and event.payload_size <= LATEST_BYTES_MAX:
                parts[_LATEST + route.address] = described(route, pack_event(event))
        for route in filter(partial(published, graph), self._undeclared.current()):
            raise WiringError(
                f"{graph.name} published on {route.text}, which is not one of its outputs",
                fix="list all output routes in `outputs`",
                item=route.text,
            )
        self._count()
        return {**self._kept} if self._is_cleared else {**parts, **self._kept}

    def _save_operators(self, rewrite: Rewrite) -> dict[str, bytes | Increment]:
        """Save them at a moment at which each failed tick is a dead letter, and the stages have its gap."""
        while True:
            self._failed_ticks.collect()
            with suppress(UncollectedTicks):
                return self._operators.save(rewrite, self._failed_ticks.require_collected)

    def _count(self) -> None:
        self._actors.report_drops()
        count, last = self._graph.failures()
        if count > self._failures:
            if count.bit_length() > self._failures.bit_length():
                _log.warning("%s, failure %d: %s", self._graph.name, count, ": ".join(filter(None, last[-1])))
            self._counters["failed"] += count - self._failures
            self._failures = count
        late = sum(
            info.dropped["late"] for info in self._graph.operators() if _discards_late(self._graph, info)
        )
        if late > self._late:
            self._counters["late"] += late - self._late
            self._late = late
        if self._wiring.measure is not None:
            for name, value in self._wiring.measure(self._graph).items():
                self._counters[name] = value
