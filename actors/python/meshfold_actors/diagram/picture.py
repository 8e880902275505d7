"""What a diagram of a network shows: boxes with ports, and lines."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from meshfold_actors.spec import ActorInfo, ConnectionSpec, NetworkSpec

__all__ = ("Box", "Line", "Picture", "picture_of")

#: A larger network is truncated, and the diagram says so.
BOXES_MAX: Final = 500
LINES_MAX: Final = 2000


@dataclass(frozen=True, slots=True)
class Box:
    """An actor or a subgraph. Without details, an exposed port.

    :param inputs: the name of the type of each input; `outputs` likewise
    """

    title: str
    details: tuple[str, ...] = ()
    inputs: dict[str, str] = field(default_factory=dict[str, str])
    outputs: dict[str, str] = field(default_factory=dict[str, str])


@dataclass(frozen=True, slots=True)
class Line:
    """A line from a port of one box to a port of another.

    :param marks: `lossy` or `durable`
    """

    source: str
    output: str
    sink: str
    input: str
    marks: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Picture:
    """Boxes by their keys, the lines between them, and notes below."""

    name: str
    boxes: dict[str, Box]
    lines: list[Line]
    notes: list[str]

    def describe(self, line: Line) -> str:
        """Return a line as text."""
        source = self.boxes[line.source]
        sink = self.boxes[line.sink]
        kind = source.outputs.get(line.output) or sink.inputs[line.input]
        ends = (f"{source.title}.{line.output}", f"{sink.title}.{line.input}")
        return f"{' -> '.join(end.rstrip('.') for end in ends)} ({', '.join((kind, *line.marks))})"


def picture_of(
    spec: NetworkSpec,
    actors: Sequence[ActorInfo],
    connections: Sequence[ConnectionSpec],
    aliases: Mapping[str, str],
    expand: bool,
) -> Picture:
    """Return the picture of a network.

    :param aliases: the full name of the port of each exposed name, including those of subgraphs
    :param expand: whether the actors of subgraphs have boxes of their own
    """
    infos = {info.name: info for info in actors}
    boxes = _boxes(spec, actors, expand)
    outer = {port: alias for alias, port in aliases.items() if alias.count(".") == 1}

    def end(port: str) -> tuple[str, str]:
        name, _, own = port.rpartition(".")
        if name in boxes:
            return name, own
        key, _, shown = outer.get(port, port).partition(".")
        info = infos[name]
        box = boxes[key]
        (box.inputs if own in info.inputs else box.outputs)[shown] = {**info.inputs, **info.outputs}[own].name
        return key, shown

    for port in outer:
        end(port)
    lines = [
        Line(
            *end(aliases.get(link.source, link.source)),
            *end(aliases.get(link.sink, link.sink)),
            ("lossy",) if link.lossy else ("durable",) if link.durable else (),
        )
        for link in (connections if expand else spec.connections)
    ]
    for name in spec.exposed:
        key, own = end(aliases[name])
        boxes[f"/{name}"] = Box(name)
        lines.append(
            Line(f"/{name}", "", key, own) if own in boxes[key].inputs else Line(key, own, f"/{name}", "")
        )
    notes = [f"{about}: {text}" if about else text for about, text in spec.notes.items()]
    kept = dict(islice(boxes.items(), BOXES_MAX))
    drawn = [line for line in lines if line.source in kept and line.sink in kept][:LINES_MAX]
    if len(kept) + len(drawn) < len(boxes) + len(lines):
        notes.append(f"{len(boxes) - len(kept)} boxes and {len(lines) - len(drawn)} lines are not shown")
    return Picture(spec.name, kept, drawn, notes)


def _boxes(spec: NetworkSpec, actors: Sequence[ActorInfo], expand: bool) -> dict[str, Box]:
    groups = {name: group for group, names in spec.groups.items() for name in names}
    boxes: dict[str, Box] = {}
    for info in actors:
        top, inside, _ = info.name.partition(".")
        declared = spec.actors[top]
        group = groups.get(top, "")
        if inside and not expand:
            boxes[top] = Box(top, _details(declared.use or "network", declared.on, group))
            continue
        what = info.use if info.run in ("inline", "native") else f"{info.use}, {info.run}"
        inputs, outputs = (
            {own: schema.name for own, schema in side.items()} for side in (info.inputs, info.outputs)
        )
        boxes[info.name] = Box(info.name, _details(what, info.on, group), inputs, outputs)
    return boxes


def _details(what: str, on: str | None, group: str) -> tuple[str, ...]:
    return tuple(filter(None, (what, on and f"on {on}", group and f"in {group}")))
