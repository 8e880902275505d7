"""Mermaid diagrams of graphs. Equal graphs produce equal output."""

import html
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from meshfold_core.flow.connections import connections
from meshfold_core.flow.mailbox import installed_mailboxes
from meshfold_native import operators

if TYPE_CHECKING:
    from meshfold_core.features import Features

__all__ = ("draw",)

#: The maximum number of boxes. A larger graph is truncated, and the diagram shows how many boxes are missing.
BOXES_MAX: Final = 500
#: The brackets of a box in Mermaid.
_SHAPES: Final = {
    "route": ("([", "])"),
    "operator": ("[", "]"),
    "mailbox": ("[(", ")]"),
    "loop": ("{{", "}}"),
}


@dataclass
class _Picture:
    """Boxes by key with their title and shape, and lines between keys."""

    boxes: dict[str, tuple[str, str]] = field(default_factory=dict[str, tuple[str, str]])
    lines: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])
    left_out: int = 0


def draw(features: Features) -> str:
    """Return a Mermaid flowchart of the graph."""
    return _mermaid(_picture(features))


def _picture(features: Features) -> _Picture:
    picture = _Picture()
    graph = features.kernel
    boxes: dict[str, tuple[str, str]] = {f"r {r.address}": (r.text, "route") for r in graph.routes()}
    lines: set[tuple[str, str]] = set()
    for info in sorted(operators(graph), key=lambda info: (info.name, info.id)):
        key = f"o {info.id}"
        steps = " | ".join(stage.kind for stage in info.stages) or "forward"
        boxes[key] = (f"{info.label}: {info.name if info.label == 'actor' else steps}", "operator")
        lines |= {(f"r {r.address}", key) for r in (entry.route for entry in info.inputs)}
        outputs = [info.sink] if info.sink is not None else []
        lines |= {(key, f"r {r.address}") for r in [*outputs, *(output.route for output in info.sides)]}
    made = connections(graph).values()
    lines |= {(f"r {edge.source.address}", f"r {edge.sink.address}") for edge in made}
    for name, (_, mailbox) in sorted(installed_mailboxes(graph).items()):
        boxes[f"m {name}"] = (f"mailbox: {name}", "mailbox")
        lines.add((f"r {mailbox.ingress.address}", f"m {name}"))
        outputs = [*mailbox.sinks.values(), mailbox.dead_letter_route]
        lines |= {(f"m {name}", f"r {r.address}") for r in outputs}
    for loop in features.writes.loops():
        boxes[f"l {loop.name}"] = (f"control loop: {loop.name}", "loop")
        lines |= {(f"r {r.address}", f"l {loop.name}") for r in loop.reads}
        lines |= {(f"l {loop.name}", f"r {r.address}") for r in loop.writes}
    kept = list(boxes)[:BOXES_MAX]
    picture.boxes = {key: boxes[key] for key in kept}
    picture.left_out = len(boxes) - len(kept)
    place = {key: number for number, key in enumerate(picture.boxes)}
    drawn = [line for line in lines if set(line) <= picture.boxes.keys()]
    picture.lines = sorted(drawn, key=lambda line: (place[line[0]], place[line[1]]))
    return picture


def _mermaid(picture: _Picture) -> str:
    names = {key: f"n{number}" for number, key in enumerate(picture.boxes)}
    out = ["flowchart LR\n"]
    for key, (title, shape) in picture.boxes.items():
        text = html.escape(title).replace('"', "&quot;")
        left, right = _SHAPES[shape]
        out.append(f'    {names[key]}{left}"{text}"{right}\n')
    out += [f"    {names[source]} --> {names[target]}\n" for source, target in picture.lines]
    if picture.left_out:
        out.append(f'    more["and {picture.left_out} more"]\n')
    return "".join(out)
