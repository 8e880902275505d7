"""Turns what a node runs into boxes and lines, in the same way for pipelines, networks and gateway files."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Literal

import msgspec

from meshfold_core.errors import DecodeError
from meshfold_core.query.rows import EdgeRow, LinkRow, OperatorRow, RouteRow, Row
from meshfold_mesh.protocol.gateway_outline import GatewayOutline
from meshfold_mesh.protocol.node_queries import RoutePreview
from meshfold_mesh.protocol.report import ConnectorRow
from meshfold_ops.console.event_rows import ValueTable

__all__ = ("Box", "Drawing", "Line")

#: The gauges that count dropped events, and those that measure state, each with its unit.
_DROPS: Final = ("late", "ahead", "duplicates")
_STATE: Final = {
    **dict.fromkeys(("keys", "partitions", "sources"), "key"),
    **dict.fromkeys(("items", "left", "right", "versions", "held", "depth", "ids", "collected"), "value"),
    "timers": "timer",
}
#: The stages that only prepare the input or the result of their neighbour.
_AUXILIARY: Final = ("with_key", "carry")
_UNITS: Final = {"h": 3600 * 10**9, "min": 60 * 10**9, "s": 10**9, "ms": 10**6, "ns": 1}
_TITLES: Final = {"key": "key_by", "window_time": "window", "window_count": "count window", "rolling": "scan"}


class Box(msgspec.Struct):
    """A route, a stage, an actor, a connector, or a consumer without stages. None means unknown."""

    kind: Literal["route", "stage", "actor", "source", "sink", "handler", "queue"]
    title: str
    detail: str = ""
    #: the operator of a stage, or the network of an actor
    group: str = ""
    #: `running`, `stopped`, or the state of a connector
    status: str | None = None
    received: int | None = None
    emitted: int | None = None
    #: by reason, and by unit
    dropped: Counter[str] = msgspec.field(default_factory=Counter[str])
    state: Counter[str] = msgspec.field(default_factory=Counter[str])
    failed: int = 0
    watermark_ms: int | None = None
    #: only for a route
    route: str = ""
    values: ValueTable | None = None

    def include(self, other: Box) -> None:
        """Add the counters of the same box in another partition."""
        self.received = _total(self.received, other.received)
        self.emitted = _total(self.emitted, other.emitted)
        self.dropped += other.dropped
        self.state += other.state
        self.failed += other.failed
        self.watermark_ms = _earliest((self.watermark_ms, other.watermark_ms))
        if other.status == "stopped":
            self.status = other.status


class Line(msgspec.Struct):
    """The connections from one box to another, and the events that wait on them."""

    source: str
    target: str
    queued: int = 0


class _Stage(msgspec.Struct):
    """An entry of `OperatorRow.stages`."""

    kind: str
    config: dict[str, Any] = msgspec.field(name="with")
    gauges: dict[str, int]
    inputs: list[str] = []
    outputs: list[str] = []
    #: a node of 0.5 does not count that
    received: int | None = None

    @property
    def steps(self) -> list[tuple[str, str]]:
        """The kind of each step, with the name of its function. Consecutive functions share a stage."""
        functions = msgspec.convert(self.config.get("functions", []), list[str])
        steps = [function.partition(" ")[::2] for function in functions]
        return [(way, name.rpartition(".")[2]) for way, name in steps] or [(self.kind, "")]

    def box(self, group: str) -> Box:
        title = ", ".join(_TITLES.get(way, way) for way, _ in self.steps)
        detail = ", ".join(name for _, name in self.steps if name)
        if self.kind == "window_time" and isinstance(width_ns := self.config.get("width"), int):
            detail = next(f"{width_ns // ns} {unit}" for unit, ns in _UNITS.items() if width_ns % ns == 0)
        box = Box("stage", title, detail, group)
        box.dropped += Counter({reason: self.gauges.get(reason, 0) for reason in _DROPS})
        for gauge, unit in _STATE.items():
            box.state += Counter({unit: self.gauges.get(gauge, 0)})
        clock = msgspec.convert(self.config.get("clock") or {}, dict[str, Any])
        if "watermark" in self.gauges and not clock.get("domain"):
            box.watermark_ms = self.gauges["watermark"] // 10**6
        return box


class Drawing(msgspec.Struct):
    """The boxes and lines of a consumer or a node, by their ids."""

    boxes: dict[str, Box] = {}
    lines: dict[str, Line] = {}

    @property
    def watermark_ms(self) -> int | None:
        """The earliest watermark of its stages."""
        return _earliest(box.watermark_ms for box in self.boxes.values())

    def add(self, name: str, box: Box) -> str:
        """Add a box, or add its counters to the box with that id. Return the id."""
        if (known := self.boxes.setdefault(name, box)) is not box:
            known.include(box)
        return name

    def route(self, route: str) -> str:
        """Add the box of a route, and return its id."""
        title = route.rpartition("/")[2]
        return self.add(f"route {route}", Box("route", title, route, route=route))

    def connect(self, source: str, target: str, queued: int = 0) -> None:
        """Add a connection between two boxes."""
        self.lines.setdefault(f"{source} > {target}", Line(source, target)).queued += queued

    def add_graph(self, rows: Sequence[Row], *, is_task: bool) -> None:
        """Add the `WIRING` rows of one graph.

        :param is_task: whether the graph is that of a consumer, which undoes a step that has failed
        :raises DecodeError: if the description of a stage is invalid
        """
        try:
            _Graph(self, rows, is_task=is_task).draw()
        except msgspec.ValidationError as error:
            raise DecodeError(
                f"the node has sent an invalid stage: {error}", reason="decode", schema="stage"
            ) from None

    def add_gateway(
        self, outline: GatewayOutline, connectors: Sequence[ConnectorRow], values: Mapping[str, RoutePreview]
    ) -> None:
        """Add the connectors and the names of a gateway file, and those of its actors that are missing."""
        routes = {name: self.route(route) for name, route in outline.routes.items()}
        for name, route in outline.routes.items():
            self.boxes[routes[name]].title = name
            self.boxes[routes[name]].values = ValueTable.of(values[route]) if route in values else None
        rows = {(row.kind, row.name): row for row in connectors}
        for name, source in outline.sources.items():
            box = self.add(
                f"source {name}", _connector("source", name, source.use, rows.get(("source", name)))
            )
            self.connect(box, routes.get(source.route, ""))
        for name, sink in outline.sinks.items():
            box = self.add(f"sink {name}", _connector("sink", name, sink.use, rows.get(("sink", name))))
            self.connect(routes.get(sink.route, ""), box)
        actors = {name: f"actor {outline.name}/{name}" for name in outline.actors}
        for name, use in outline.actors.items():
            # The actors of a nested network have boxes of their own.
            if not any(known.startswith(f"{actors[name]}.") for known in self.boxes):
                self.boxes.setdefault(actors[name], Box("actor", name, group=outline.name)).detail = use
        for ends in outline.connections:
            start, end = (routes.get(end) or actors.get(end.partition(".")[0], "") for end in ends)
            if start in self.boxes and end in self.boxes:
                self.connect(start, end)


class _Graph:
    """Draws the rows of one graph. The ports of an actor are routes, but belong to its box."""

    def __init__(self, drawing: Drawing, rows: Sequence[Row], *, is_task: bool) -> None:
        self._drawing = drawing
        self._is_task = is_task
        self._operators = [row for row in rows if isinstance(row, OperatorRow) and row.label != "announcer"]
        self._links = [row for row in rows if isinstance(row, LinkRow)]
        self._published = {row.route: row.published for row in rows if isinstance(row, RouteRow)}
        self._edges: dict[str, list[EdgeRow]] = {}
        for row in rows:
            if isinstance(row, EdgeRow):
                self._edges.setdefault(row.route, []).append(row)
        self._outputs: dict[str, list[str]] = {}
        for link in self._links:
            self._outputs.setdefault(link.source, []).append(link.target.removeprefix("route:"))
        #: by the route of a port: the id of its actor, and the events that wait there
        self._ports: dict[str, str] = {}
        self._waiting: dict[str, int] = {}

    def draw(self) -> None:
        for operator in self._operators:
            if operator.label == "actor":
                self._draw_actor(operator)
        for operator in self._operators:
            if operator.label != "actor":
                self._draw_stages(operator)
        for link in self._links:
            if link.kind == "connect":
                source, sink = (end.removeprefix("route:") for end in (link.source, link.target))
                own = [edge for edge in self._edges.get(source, ()) if f"-> {sink}" in edge.name]
                queued = sum(edge.pending for edge in own) + self._waiting.get(sink, 0)
                self._drawing.connect(self._box_of(source), target := self._box_of(sink), queued)
                for edge in own:
                    self._drawing.boxes[target].dropped += Counter(edge.dropped)

    def _box_of(self, route: str) -> str:
        return self._ports.get(route) or self._drawing.route(route)

    def _take_edge(self, operator: OperatorRow, route: str) -> EdgeRow | None:
        """Return the next edge by which an operator reads a route. It may have been closed meanwhile."""
        edges = self._edges.get(route, [])
        for place, edge in enumerate(edges):
            if re.fullmatch(re.escape(operator.name) + r"( \(.*\))?", edge.name):
                return edges.pop(place)
        return None

    def _draw_actor(self, operator: OperatorRow) -> None:
        path = "/".join(operator.inputs[0].split("/")[:2]) if operator.inputs else operator.name
        network, _, name = path.partition("/")
        stages = msgspec.convert(operator.stages, list[_Stage])
        edges = [edge for route in operator.inputs if (edge := self._take_edge(operator, route))]
        box = Box("actor", name, "", network, "running", emitted=operator.emitted, failed=operator.failed)
        box.received = sum(edge.offered + edge.replayed for edge in edges)
        box.dropped = Counter(operator.dropped) | sum(
            (Counter(edge.dropped) for edge in edges), Counter[str]()
        )
        for stage in stages:
            own = stage.box(network)
            box.dropped |= own.dropped + Counter(dead_letter=stage.gauges.get("dead", 0))
            box.state += own.state
            box.watermark_ms = _earliest((box.watermark_ms, own.watermark_ms))
            if stage.gauges.get("stopped"):
                box.status = "stopped"
        ports = (*operator.inputs, *self._outputs.get(f"operator:{operator.id}", ()))
        self._ports |= dict.fromkeys(ports, self._drawing.add(f"actor {path}", box))
        self._waiting |= {edge.route: edge.pending for edge in edges}

    def _draw_stages(self, operator: OperatorRow) -> None:
        shown = self._counted_stages(operator)
        stages = [stage for stage, _ in shown]
        boxes = [box for _, box in shown]
        # The engine counts the remaining drops for the whole operator.
        remaining = Counter(operator.dropped) - sum((box.dropped for box in boxes), Counter[str]())
        remaining += Counter(failed=0 if self._is_task else operator.failed)
        dropping = [box for stage, box in zip(stages, boxes, strict=True) if stage.gauges]
        is_known = len(boxes) == 1 or (len(dropping) == 1 and "failed" not in remaining)
        for reason, count in remaining.items():
            (dropping or boxes)[-1].dropped[reason if is_known else f"{reason} (any stage)"] += count
        previous = None
        for place, (stage, box) in enumerate(zip(stages, boxes, strict=True)):
            name = self._drawing.add(f"stage {operator.id} {operator.name} {place}", box)
            for source in filter(None, (previous, *map(self._box_of, stage.inputs))):
                self._drawing.connect(source, name)
            for route in filter(None, (*stage.outputs, operator.sink if stage is stages[-1] else None)):
                self._drawing.connect(name, self._box_of(route))
            previous = name

    def _counted_stages(self, operator: OperatorRow) -> list[tuple[_Stage, Box]]:
        """Return the stages of an operator without the auxiliary ones. There is at least one."""
        stages = msgspec.convert(operator.stages, list[_Stage])
        if all(stage.kind in _AUXILIARY for stage in stages):
            stages = [_Stage("copy", {}, {}, operator.inputs)]
        shown: list[tuple[_Stage, Box]] = []
        inputs: list[str] = []
        received: int | None = 0
        for before, stage in zip((None, *stages), stages, strict=False):
            edges = [edge for route in stage.inputs if (edge := self._take_edge(operator, route))]
            entering = sum(edge.offered + edge.replayed for edge in edges)
            if before is not None and before.kind not in _AUXILIARY:
                passed = None if stage.received is None else max(0, stage.received - entering)
                received = shown[-1][1].emitted = passed
            inputs += stage.inputs
            received = _total(received, entering)
            if stage.kind not in _AUXILIARY:
                box = msgspec.structs.replace(stage.box(operator.name), received=received)
                shown.append((msgspec.structs.replace(stage, inputs=inputs), box))
                inputs = []
        shown[-1][1].emitted = operator.emitted
        if any(stage.outputs for stage in stages):
            # That count includes the side outputs.
            writers = sum(link.target == f"route:{operator.sink}" for link in self._links)
            shown[-1][1].emitted = self._published.get(operator.sink or "") if writers == 1 else None
        return shown


def _connector(kind: Literal["source", "sink"], name: str, use: str, row: ConnectorRow | None) -> Box:
    if row is None:
        return Box(kind, name, use, status="stopped")
    emitted = row.counters.get("published" if kind == "source" else "written", 0)
    return Box(kind, name, use, status=row.state, emitted=emitted, failed=row.counters.get("failures", 0))


def _total(first: int | None, second: int | None) -> int | None:
    return None if first is None or second is None else first + second


def _earliest(times: Iterable[int | None]) -> int | None:
    return min((time for time in times if time is not None), default=None)
