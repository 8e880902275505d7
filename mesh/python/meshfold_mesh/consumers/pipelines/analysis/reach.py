"""`Reach`: what the stages before one output do with a range of keys and event time.

Each stage declares its own reach (`core/src/operator/reach.rs`). This module composes them.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from meshfold_core.graph import Graph
from meshfold_core.kernel.kernel import hooks_of
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.ranges import ALL_KEYS, FIRST_NS, LAST_NS, Keys, Range
from meshfold_native import StageReach

__all__ = ("Reach", "Source", "Step")

type Outcome = Literal["recomputed", "marked", "closed"]
#: In which order the items of a batch run come: by time and without delay, by time for each key, or in any.
type _Order = Literal["kept", "by_key", "any"]
#: Where items come from: a stage, or an input. None stands for code whose inputs are not known.
type Source = Step | Route[Any] | None

#: A key that differs from what any stage which regroups makes of it.
_PROBE: Final = Keys("key", "\x1fdevice\x1fkey")


@dataclass(eq=False, slots=True)
class Step:
    """A stage before the output."""

    operator: int
    number: int
    stage: StageReach
    #: for each port that has data
    sources: list[list[Source]]
    #: whether it belongs to a Python actor without a state, which the engine cannot tell
    is_instant: bool
    #: whether it emits the items of each key in the order of their times, whatever that of their arrival is
    sorts: bool
    order: _Order = "any"

    @property
    def place(self) -> tuple[int, int]:
        """How the engine names it."""
        return self.operator, self.number

    @property
    def accumulates(self) -> bool:
        """Whether it has running state that depends on all items since it began."""
        return bool(self.stage.running) and self.stage.memory != "values"

    @property
    def takes_input_order(self) -> bool:
        """Whether its items come in the order of the input, because no earlier stage holds them."""
        before = (own for _, own in self.streams() if isinstance(own, Step))
        return all(own.stage.order == "kept" and own.takes_input_order for own in before)

    @property
    def tables(self) -> list[Source]:
        """The sources of its table, if it is a lookup that uses versions."""
        return self.sources[1] if self.stage.memory in ("versions", "all_versions") else []

    @property
    def has_memory(self) -> bool:
        """Whether its reach depends on the data."""
        return self.stage.memory in ("all", "pause", "values", "presence")

    @property
    def has_meters(self) -> bool:
        """Whether it is a window whose results depend on the neighbouring values of their key."""
        return self.stage.memory == "values" and not self.stage.running

    @property
    def is_unbounded(self) -> bool:
        """Whether a result may depend on all earlier items."""
        return (self.stage.kind == "unbounded" and not self.is_instant) or bool(self.stage.running)

    def streams(self) -> Iterator[tuple[int, Source]]:
        """Iterate over its sources with their ports, except for the inputs that are its table."""
        for port, sources in enumerate(self.sources):
            is_table = sources is self.tables
            yield from ((port, own) for own in sources if not (is_table and isinstance(own, Route)))


class Reach:
    """What the stages before one output do with a range. Its graph has the pipeline installed.

    :param has_side_effects: whether the Python actors of the graph may do more than emit events
    :param is_closed: whether no final result may change, whatever the stages are
    """

    def __init__(
        self,
        graph: Graph,
        inputs: Sequence[Route[Any]],
        output: Route[Any],
        *,
        has_side_effects: bool,
        is_closed: bool = False,
    ) -> None:
        self.graph: Final = graph
        self.inputs: Final = tuple(inputs)
        self.output: Final = output
        self.has_side_effects: Final = has_side_effects
        steps = _Steps(graph, self.inputs, has_side_effects=has_side_effects)
        self.sources: Final = steps.writing(output)
        self.steps: Final = list(steps.known.values())
        #: "recomputed": all stages have a reach. "marked": one has unbounded state, uses the clock or has
        #: side effects, or an input has no history. "closed": one has `late=`, or is `results("first")`
        self.outcome: Final[Outcome] = (
            "closed" if is_closed or steps.is_closed else "marked" if steps.is_unbounded else "recomputed"
        )
        #: whether a result may depend on several events, so that a missing one taints it
        self.combines: Final = not all(_is_immediate(step) and not step.tables for step in self.steps)
        #: whether a window publishes its result so far
        self.has_updates: Final = steps.has_updates
        #: the stages whose running state a repair restores. Each is behind those whose results it gets
        self.running: Final = [
            own for own in self.steps if own.stage.running and self.outcome == "recomputed"
        ]
        #: whether its results are such states, so that the last one of a key stands for the present
        self.emits_states: Final = bool(self.running) and all(map(_emits_states, self.sources))
        #: whether a stage gives the items other times than the index knows
        self.retimes: Final = any(step.stage.retimes for step in self.steps)
        #: whether only the data can tell how far a cause reaches
        self.depends_on_data: Final = self.retimes or any(step.has_memory for step in self.steps)
        #: whether each stage with such a reach has the keys of the output
        self.keeps_keys: Final = all(_keeps_keys(source, _PROBE) for source in self.sources)
        #: whether each result depends only on the events of its own key, and on the rows for that
        self.has_input_keys: Final = all(map(_has_input_keys, self.steps))
        #: the inputs whose events a stage with unbounded state takes in the order of the store
        self.unsorted_inputs: Final = frozenset(
            route
            for step in self.steps
            if step.is_unbounded and not self.running
            for route in _unsorted_inputs(step)
        )
        #: whether several keys of such an input may have one state
        self.mixes_keys: Final = any(
            _keys_before(step, route, _PROBE) != _PROBE
            for step in self.steps
            for route in (_unsorted_inputs(step) if step.is_unbounded else ())
        )
        self._behind_state = [step for step in self.steps if _is_behind_state(step)]

    def keys_of(self, input: Route[Any], keys: Keys) -> Keys | None:
        """Return the keys of the output that keys of an input can affect.

        None if the input does not lead to the output, or only as a table. `correct_table` then reports
        what a revision affects.
        """
        behind = [own for source in self.sources if (own := _keys_behind(source, input, keys))]
        return _union(behind)

    def input_keys(self, input: Route[Any], keys: Keys) -> Keys | None:
        """Return the keys of an input that keys of the output can depend on. None as for `keys_of`."""
        return _union([own for source in self.sources if (own := _keys_before(source, input, keys))])

    def first_regrouping(self, input: Route[Any]) -> Step | None:
        """Return the first stage that gives an input other keys, if that has one way to the output."""
        path: list[Step] = []
        sources = self.sources
        while len(sources := [own for own in sources if _keys_behind(own, input, _PROBE)]) == 1:
            if not isinstance(step := sources[0], Step):
                return next((own for own in reversed(path) if not _has_same_keys(own)), None)
            path.append(step)
            sources = [own for _, own in step.streams()]
        return None

    def keys_at(self, step: Step, keys: Keys) -> Keys:
        """Return the keys of a stage that keys of the output can depend on."""
        return _union([own for source in self.sources if (own := _keys_before(source, step, keys))]) or keys

    def keys_into(self, step: Step, input: Route[Any], keys: Keys) -> Keys | None:
        """Return the keys that keys of an input have at a stage. None if it does not lead there."""
        return _keys_behind(step, input, keys)

    def keys_from(self, step: Step, keys: Keys) -> Keys:
        """Return the keys of the output that keys of a stage can affect."""
        return _union([own for source in self.sources if (own := _keys_behind(source, step, keys))]) or keys

    def first_input_ns(self, item_ns: int) -> int:
        """Return a time that precedes no input of the items and results from a time on."""
        for step in reversed(self.steps):
            is_known = not (step.stage.retimes or (step.has_memory and not step.stage.running))
            item_ns = step.stage.needs(item_ns, item_ns)[0] if is_known else FIRST_NS
        return item_ns

    def held_span(self, since_ns: int, until_ns: int) -> tuple[int, int]:
        """Widen some times by how long the stages behind unbounded state hold an item before its result."""
        for stage in (step.stage for step in self._behind_state if step.stage.kind == "bounded"):
            since_ns = stage.needs(since_ns, since_ns)[0]
            until_ns = min(stage.affects(until_ns, until_ns)[1] + stage.memory_ns, LAST_NS)
        return since_ns, until_ns

    def affected(self, cause: Range, *, at_input: bool = True) -> Range:
        """Return the results that may change, appear or vanish. Their end is `LAST_NS` if it is not known.

        :param cause: keys of the output, and the times of items at any input or stage before it
        :param at_input: false for a cause from `take_invalid`, whose times are those of `event_time=`
        """
        times = [_affected(source, cause, at_input=at_input) for source in self.sources]
        return Range(cause.keys, *_hull(times, cause))


class _Steps:
    """Follows routes back to the inputs."""

    def __init__(self, graph: Graph, inputs: Sequence[Route[Any]], *, has_side_effects: bool) -> None:
        self._graph = graph
        self._wiring = Dependencies(graph)
        self._inputs = inputs
        self._has_side_effects = has_side_effects
        hooks = hooks_of(graph)
        self._initial = {} if hooks is None else hooks.initial
        self._path: list[Route[Any]] = []
        self.known: dict[tuple[str, int], Step] = {}
        self.is_closed = False
        self.is_unbounded = False
        self.has_updates = False

    def writing(self, route: Route[Any]) -> list[Source]:
        wiring = self._wiring
        if route in self._path or (route not in self._inputs and wiring.has_unknown_writer(route)):
            self.is_unbounded = True
            return [None]
        sources: list[Source] = []
        if route in self._inputs:
            sources.append(route)
            # A repair does not fetch lazy payloads.
            self.is_unbounded |= not route.has_history or route.lazy_bytes is not None
        self.is_unbounded |= bool(self._initial.get(route))
        self._path.append(route)
        for source in wiring.sources.get(route, ()):
            sources += self.writing(source)
        for name in dict.fromkeys(wiring.writers.get(route, ())):
            info = wiring.operators[name]
            self.has_updates |= any(stage.config.get("update_every") for stage in info.stages)
            sources += (self._step(name, side.stage) for side in info.sides if side.route == route)
            if info.sink == route:
                sources += self._entering(name, len(info.stages), None)
        self._path.pop()
        return sources

    def _entering(self, name: str, number: int, port: str | None) -> list[Source]:
        """:param port: None is the one that gets the results of the stage before"""
        info = self._wiring.operators[name]
        ports = StageReach(self._graph, info.id, number).ports if number < len(info.stages) else ["in"]
        sources: list[Source] = []
        if port is None and number:
            sources.append(before := self._step(name, number - 1))
            # Those are the failures of an actor.
            self.is_unbounded |= before.stage.has_side_results
        for own in info.inputs:
            if own.stage == number and own.port == (port or ports[0]):
                sources += self.writing(own.route)
        return sources

    def _step(self, name: str, number: int) -> Step:
        if (step := self.known.get((name, number))) is not None:
            return step
        info = self._wiring.operators[name]
        stage = StageReach(self._graph, info.id, number)
        sources = [self._entering(name, number, port if at else None) for at, port in enumerate(stage.ports)]
        actor = self._wiring.actors.get(name)
        is_python = actor is not None and not actor.is_native
        is_instant = is_python and actor is not None and not (actor.remembers or actor.joins_inputs)
        sorts = stage.order == "by_key" or info.stages[number].traits.keeps == "sorted"
        self.known[name, number] = step = Step(info.id, number, stage, sources, is_instant, sorts)
        order = _order_of([source for _, source in step.streams()])
        step.order = _order_behind(stage, order)
        has_late_route = not stage.has_side_results and any(side.stage == number for side in info.sides)
        self.is_closed |= stage.kind == "closed" or (has_late_route and stage.kind == "bounded")
        self.is_unbounded |= (
            stage.kind == "unbounded"
            or (is_python and self._has_side_effects)
            or (stage.needs_order and order == "any")
            or not all(isinstance(table, Route) for table in step.tables)
        )
        return step


def _order_of(sources: Sequence[Source]) -> _Order:
    orders: list[_Order] = [own.order if isinstance(own, Step) else "kept" for own in sources]
    return orders[0] if len(orders) == 1 else "kept" if set(orders) <= {"kept"} else "any"


def _order_behind(stage: StageReach, order: _Order) -> _Order:
    if stage.order != "kept":
        return stage.order
    regroups = bool(stage.ports) and stage.keys_before(0, _PROBE) != _PROBE
    return "any" if stage.retimes or (regroups and order == "by_key") else order


def _keeps_keys(source: Source, keys: Keys) -> bool:
    if not isinstance(source, Step):
        return True
    return (keys == _PROBE or not source.has_memory) and all(
        _keeps_keys(own, Keys(*source.stage.keys_before(port, keys))) for port, own in source.streams()
    )


def _has_same_keys(step: Step) -> bool:
    return all(step.stage.keys_before(port, _PROBE) == _PROBE for port, _ in step.streams())


def _has_input_keys(step: Step) -> bool:
    return _has_same_keys(step) and (step.stage.looks_up_own_key or not step.tables)


def _unsorted_inputs(source: Source) -> Iterator[Route[Any]]:
    if isinstance(source, Route):
        yield source
    elif source is not None and not source.sorts:
        for _, own in source.streams():
            yield from _unsorted_inputs(own)


def _is_immediate(step: Step) -> bool:
    return step.stage.order == "kept" and not step.has_memory and step.stage.affects(0, 0) == (0, 0)


def _emits_states(source: Source) -> bool:
    if not isinstance(source, Step) or source.stage.running:
        return isinstance(source, Step)
    return _is_immediate(source) and any(_emits_states(own) for _, own in source.streams())


def _is_behind_state(step: Step) -> bool:
    before = (own for _, own in step.streams() if isinstance(own, Step))
    return any(own.is_unbounded or _is_behind_state(own) for own in before)


def _union(selections: Sequence[Keys]) -> Keys | None:
    joined = selections[0] if selections else None
    for keys in selections:
        joined = keys.union(joined or keys)
    return joined


def _keys_behind(source: Source, route: Route[Any] | Step, keys: Keys) -> Keys | None:
    if source is route or not isinstance(source, Step):
        return ALL_KEYS if source is None else keys if source == route else None
    entering = ((port, _keys_behind(own, route, keys)) for port, own in source.streams())
    behind = [Keys(*source.stage.keys_behind(port, own)) for port, own in entering if own is not None]
    return ALL_KEYS if behind and _shares_state(source) else _union(behind)


def _keys_before(source: Source, route: Route[Any] | Step, keys: Keys) -> Keys | None:
    if source is route or not isinstance(source, Step):
        return ALL_KEYS if source is None else keys if source == route else None
    keys = ALL_KEYS if _shares_state(source) else keys
    leaving = ((own, Keys(*source.stage.keys_before(port, keys))) for port, own in source.streams())
    return _union([before for own, its in leaving if (before := _keys_before(own, route, its))])


def _shares_state(step: Step) -> bool:
    """The engine does not know that the state of an actor is shared by all keys."""
    return step.is_unbounded and step.stage.has_side_results


def _hull(times: Sequence[tuple[int, int]], cause: Range) -> tuple[int, int]:
    since_ns = min((own[0] for own in times), default=cause.since_ns)
    return since_ns, max((own[1] for own in times), default=cause.until_ns)


def _affected(source: Source, cause: Range, *, at_input: bool) -> tuple[int, int]:
    if not isinstance(source, Step):
        return cause.since_ns, LAST_NS if source is None else cause.until_ns
    stage = source.stage
    times = [_affected(own, cause, at_input=at_input) for _, own in source.streams()]
    if stage.retimes:
        times.append((FIRST_NS, LAST_NS) if at_input else (cause.since_ns, cause.until_ns))
    if source.is_instant:
        return _hull(times, cause)
    since_ns, until_ns = stage.affects(*_hull(times, cause))
    if stage.memory in ("all", "pause", "values") or any(isinstance(table, Step) for table in source.tables):
        return since_ns, LAST_NS
    return since_ns, min(until_ns + stage.memory_ns, LAST_NS)
