"""Draws a picture as SVG, without scripts or external references. Equal pictures give equal text."""

from __future__ import annotations

import html
from itertools import accumulate
from typing import Final

from meshfold_core.actors.diagram.layout import arrange
from meshfold_core.actors.diagram.picture import Box, Line, Picture

__all__ = ("svg",)

#: In pixels. The font has a fixed width, so that the size of a text is known.
CHARACTER = 7
ROW = 17
PADDING = 10
GAP = 44
MARGIN = 16
CHARACTERS_MAX: Final = 30
INK = "#1f2937"
FAINT = "#5b6472"
#: The first is for actors outside groups.
FILLS: Final = ("#eef3fc", "#fdf3e1", "#e7f5ec", "#f6ebf8", "#fdecea", "#e3f5f7")


def svg(picture: Picture) -> str:
    """Return the SVG document."""
    return _Drawing(picture).document()


class _Drawing:
    def __init__(self, picture: Picture) -> None:
        self._picture = picture
        boxes = picture.boxes
        self._ends = [
            (
                line.source,
                _port_y(boxes[line.source], line.output),
                line.sink,
                _port_y(boxes[line.sink], line.input),
            )
            for line in picture.lines
        ]
        self._layout = arrange({key: _height(box) for key, box in boxes.items()}, self._ends)
        self._widths = [0] * (max(self._layout.column.values(), default=0) + 1)
        for key, column in self._layout.column.items():
            self._widths[column] = max(self._widths[column], _width(boxes[key]))
        self._left = [0, *accumulate(width + GAP for width in self._widths)]
        self._groups = list(dict.fromkeys(box.group for box in boxes.values() if box.group))
        self._bottom = self._layout.height

    def document(self) -> str:
        picture = self._picture
        parts = [self._line(number, line) for number, line in enumerate(picture.lines)]
        parts += [self._box(key, box) for key, box in picture.boxes.items()]
        width = max(self._left[-1] - GAP, min(100, max(map(len, picture.notes), default=0)) * CHARACTER)
        for note in picture.notes:
            self._bottom += ROW + 4
            parts.append(_text(0, self._bottom, note, f'fill="{FAINT}"', width // CHARACTER))
        width = width + 2 * MARGIN
        height = self._bottom + 2 * MARGIN
        return (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0'
            f' {width} {height}" '
            f'font-family="ui-monospace,Menlo,Consolas,monospace" font-size="11.5" role="img">'
            f'<title>{_escape(picture.name)}</title>\n<rect width="100%" height="100%" rx="8" fill="#fff"/>\n'
            f'<g transform="translate({MARGIN},{MARGIN})" fill="{INK}">\n'
            + "\n".join(parts)
            + "\n</g></svg>\n"
        )

    def _line(self, number: int, line: Line) -> str:
        top = self._layout.top
        column = self._layout.column
        source, leaves, sink, enters = self._ends[number]
        x = self._left[column[source] + 1] - GAP
        y = top[source] + leaves
        path = f"M{x},{y}"
        for at in range(column[source] + 1, column[sink] + 1):
            x = self._left[at]
            to = top[sink] + enters if at == column[sink] else top[number, at]
            path += f" H{x - GAP} C{x - GAP // 2},{y} {x - GAP // 2},{to} {x},{to}"
            y = to
        if column[sink] <= column[source]:
            self._bottom += PADDING
            path += (
                f" h{PADDING} V{self._bottom} H{self._left[column[sink]] - PADDING}"
                f" V{top[sink] + enters} h{PADDING}"
            )
        look = ' stroke-dasharray="5 4"' if "lossy" in line.marks else ""
        return (
            f'<path d="{path}" fill="none" stroke="{FAINT}"'
            f' stroke-width="{3 if "durable" in line.marks else 1.4}"{look}>'
            f"<title>{_escape(self._picture.describe(line))}</title></path>"
        )

    def _box(self, key: str, box: Box) -> str:
        column = self._layout.column[key]
        width = self._widths[column]
        fill = FILLS[1 + self._groups.index(box.group) % (len(FILLS) - 1)] if box.group else FILLS[0]
        look = f'rx="6" fill="{fill}"' if box.details else 'rx="13" fill="#fff"'
        parts = [
            f'<g transform="translate({self._left[column]},{self._layout.top[key]})">',
            f"<title>{_escape(', '.join((box.title, *box.details)))}</title>",
            f'<rect width="{width}" height="{_height(box)}" {look} stroke="{FAINT}"/>',
            _text(width // 2, ROW, box.title, 'text-anchor="middle" font-weight="bold"'),
        ]
        for row, detail in enumerate(box.details, 2):
            parts.append(_text(width // 2, row * ROW - 2, detail, f'text-anchor="middle" fill="{FAINT}"'))
        for port, kind in box.inputs.items():
            y = _port_y(box, port)
            parts += [
                f'<path d="M-4,{y - 5} l9,5 l-9,5z"><title>{_escape(kind)}</title></path>',
                _text(PADDING, y + 4, port),
            ]
        for port, kind in box.outputs.items():
            y = _port_y(box, port)
            parts.append(f'<circle cx="{width}" cy="{y}" r="3.5"><title>{_escape(kind)}</title></circle>')
            parts.append(_text(width - PADDING, y + 4, port, 'text-anchor="end"'))
        return "".join(parts) + "</g>"


def _height(box: Box) -> int:
    return (1 + len(box.details) + max(len(box.inputs), len(box.outputs))) * ROW + PADDING


def _width(box: Box) -> int:
    head, inputs, outputs = (
        min(CHARACTERS_MAX, max(map(len, texts), default=0))
        for texts in ((box.title, *box.details), box.inputs, box.outputs)
    )
    return max(head, inputs + 2 + outputs) * CHARACTER + 2 * PADDING


def _port_y(box: Box, port: str) -> int:
    for ports in (box.inputs, box.outputs):
        if port in ports:
            return (2 + len(box.details) + list(ports).index(port)) * ROW - 3
    return _height(box) // 2


def _text(x: int, y: int, text: str, look: str = "", characters: int = CHARACTERS_MAX) -> str:
    short = text if len(text) <= characters else text[: characters - 1] + "…"
    return f'<text x="{x}" y="{y}" {look}>{_escape(short)}</text>'


def _escape(text: str) -> str:
    """XML cannot contain control characters."""
    return html.escape("".join(character if character.isprintable() else " " for character in text))
