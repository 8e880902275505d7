"""Draws the ratio of each comparison as a bar, in SVG."""

import math
from collections.abc import Sequence
from html import escape
from typing import Final

from benchmarks.workloads.bench import Comparison

__all__ = ("chart",)

_ROW: Final = 24
_WIDTH: Final = 900
#: Where a ratio of 1 is, and the pixels for a factor of two.
_LEVEL: Final = 600
_DOUBLING: Final = 64


def chart(comparisons: Sequence[Comparison]) -> str:
    """Return a picture of those that have a peer.

    A bar to the left of the line means that Meshfold needs less.
    """
    rows = [comparison for comparison in comparisons if comparison.theirs]
    height = _ROW * (len(rows) + 2)
    parts = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_WIDTH} {height}"'
            ' font-family="sans-serif" font-size="13">'
        ),
        f'<rect width="{_WIDTH}" height="{height}" fill="white"/>',
        f'<text x="{_LEVEL - 8}" y="18" text-anchor="end">Meshfold needs less</text>',
        f'<text x="{_LEVEL + 8}" y="18">Meshfold needs more</text>',
    ]
    for number, row in enumerate(rows):
        ratio = row.ours / row.theirs
        top = _ROW * (number + 1) + 6
        length = _DOUBLING * math.log2(ratio)
        colour = "#2a7f62" if ratio <= 1 else "#b5651d"
        parts += [
            f'<text x="8" y="{top + 13}">{escape(f"{row.case} ({row.unit}), beside {row.peer}")}</text>',
            (
                f'<rect x="{_LEVEL + min(0, length):.0f}" y="{top}" width="{abs(length):.0f}" height="16"'
                f' fill="{colour}"/>'
            ),
            f'<text x="{_LEVEL + max(0, length) + 6:.0f}" y="{top + 13}">{ratio:.2g}x</text>',
        ]
    parts += [f'<line x1="{_LEVEL}" x2="{_LEVEL}" y1="6" y2="{height - 12}" stroke="black"/>', "</svg>"]
    return "\n".join(parts) + "\n"
