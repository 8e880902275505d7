"""Draws a picture as plain text or as Mermaid."""

import re

from meshfold_actors.diagram.picture import Picture

__all__ = ("mermaid", "text")


def text(picture: Picture) -> str:
    """Return each actor with the lines that leave it."""
    out = [picture.name]
    for key, box in sorted(picture.boxes.items(), key=lambda item: bool(item[1].details)):
        out += [f"  {box.title}: {', '.join(box.details)}"] if box.details else []
        out += [f"    {picture.describe(line)}" for line in picture.lines if line.source == key]
    return "\n".join([*out, *picture.notes, ""])


def mermaid(picture: Picture) -> str:
    """Return a flowchart."""
    ids = {key: f"n{number}" for number, key in enumerate(picture.boxes)}
    out = ["flowchart LR"]
    for key, box in picture.boxes.items():
        label = "<br>".join(map(_escape, (box.title, *box.details)))
        out.append(f'{ids[key]}["{label}"]' if box.details else f'{ids[key]}(["{label}"])')
    for line in picture.lines:
        arrow = "-.->" if "lossy" in line.marks else "==>" if "durable" in line.marks else "-->"
        label = " → ".join(_escape(port) for port in (line.output, line.input) if port)
        out.append(f'{ids[line.source]} {arrow}|"{label}"| {ids[line.sink]}')
    out += [f'note{number}>"{_escape(note)}"]' for number, note in enumerate(picture.notes)]
    return "\n    ".join(out) + "\n"


def _escape(label: str) -> str:
    return re.sub(r"[^\w .,-]", lambda character: f"#{ord(character[0])};", label)
