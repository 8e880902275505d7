"""Lays out text as polygons, with HarfBuzz."""

import itertools
from collections.abc import Iterator
from typing import Any, Final

import numpy
import shapely
import uharfbuzz
from PIL import ImageFont
from shapely.affinity import affine_transform

from meshfold.actors import Effects, Tick
from meshfold.core.errors import WiringError
from meshfold_media.bases import Function

_CHARACTERS_MAX: Final = 1000
_LINE_SPACING: Final = 1.2
_CURVE_STEPS: Final = numpy.linspace(0, 1, 7)[1:, None]


class FontFunction(Function):
    """The base class of templates with the parameters `font` and `size`. Lengths have the unit of `size`."""

    needs = ("files",)

    def check_effects(self) -> None:
        if self.config.font is not None:
            (self.effects or Effects()).check_path(self.config.font)

    def start(self, tick: Tick[Any]) -> None:
        path = self.config.font
        default: Any = ImageFont.load_default()
        data = default.font_bytes if path is None else (self.effects or Effects()).read_config(path)
        self._font = uharfbuzz.Font(uharfbuzz.Face(data))
        if not self._font.face.glyph_count:
            raise WiringError(
                f"cannot load the font {path}", fix="use a TrueType or OpenType file", item="font"
            )

        self._scale: float = self.config.size / self._font.face.upem

    def _lay_out(self, text: str) -> Iterator[Any]:
        """Yield the polygons of a text whose first baseline starts at the origin."""
        if not text.strip() or len(text) > _CHARACTERS_MAX:
            raise ValueError(f"the text must not be blank, or have more than {_CHARACTERS_MAX} characters")
        for row, line in enumerate(text.splitlines()):
            yield from self._polygons(line or " ", -row * _LINE_SPACING * self.config.size)

    def _polygons(self, line: str, y: float = 0) -> Iterator[Any]:
        scale = self._scale
        x = 0
        for glyph, place in self._glyphs(line):
            matrix = (scale, 0, 0, scale, scale * (x + place.x_offset), y + scale * place.y_offset)
            for polygon in _fill(_contours(self._font, glyph)):
                yield affine_transform(polygon, matrix)
            x += place.x_advance

    def _advance(self, line: str) -> float:
        return self._scale * float(sum(place.x_advance for _, place in self._glyphs(line)))

    def _glyphs(self, line: str) -> Iterator[tuple[int, Any]]:
        buffer = uharfbuzz.Buffer()
        buffer.add_str(line)
        buffer.guess_segment_properties()
        uharfbuzz.shape(self._font, buffer)
        for glyph, place in zip(buffer.glyph_infos, buffer.glyph_positions, strict=True):
            if not glyph.codepoint:
                raise ValueError(f"the font has no {line[glyph.cluster]!r}; set `font` to one that has")
            yield glyph.codepoint, place


def _contours(font: Any, glyph: int) -> list[Any]:
    """Return the outline of a glyph as rings of straight segments."""
    contours: list[list[Any]] = []

    def curve(*arguments: Any) -> None:
        points = [numpy.array(contours[-1][-1]), *numpy.reshape(arguments[:-1], (-1, 2))]
        while len(points) > 1:  # De Casteljau's algorithm
            points = [a + (b - a) * _CURVE_STEPS for a, b in itertools.pairwise(points)]
        contours[-1].extend(points[0])

    pen = uharfbuzz.DrawFuncs()
    pen.set_move_to_func(lambda x, y, _: contours.append([(x, y)]))
    pen.set_line_to_func(lambda x, y, _: contours[-1].append((x, y)))
    pen.set_quadratic_to_func(curve)
    pen.set_cubic_to_func(curve)
    font.draw_glyph(glyph, pen, None)
    return [shapely.LinearRing(contour) for contour in contours if len(contour) > 3]


def _fill(rings: list[Any]) -> list[Any]:
    """Return the polygons that the rings wind around, by the nonzero rule. The rings may overlap."""
    paths = [shapely.get_coordinates(ring) @ (1, 1j) for ring in rings]
    filled = []
    for area in shapely.get_parts(shapely.polygonize(shapely.get_parts(shapely.union_all(rings)))):
        inside = complex(*area.representative_point().coords[0])
        angle = sum(numpy.angle((path[1:] - inside) / (path[:-1] - inside)).sum() for path in paths)
        if abs(angle) > numpy.pi:
            filled.append(area)
    return list(shapely.get_parts(shapely.union_all(filled).simplify(0.01)))
