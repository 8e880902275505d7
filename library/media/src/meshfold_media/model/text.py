"""The template that turns text into a solid, with HarfBuzz."""

from __future__ import annotations

import itertools
from typing import Any, Final

import numpy
import shapely
import trimesh
import uharfbuzz
from PIL import ImageFont

from meshfold.actors import Effects, In, Out, Tick
from meshfold.core.errors import WiringError
from meshfold_media.bases import Function
from meshfold_media.parameters import Positive, Settings, check_size
from meshfold_media.records import Mesh

_CHARACTERS_MAX: Final = 1000
_LINE_SPACING: Final = 1.2
_CURVE_STEPS: Final = numpy.linspace(0, 1, 7)[1:, None]


class Text(Function):
    """Turns each text into a solid mesh, such as a label or a reading in a scene.

    The first baseline starts at the origin and runs along x, and the letters extend `depth` metres along z.
    `size` is the font size in metres. `font` is a TrueType or OpenType file within `Effects.files`. The
    default font has little more than ASCII. A text that is blank, has more than 1,000 characters, or has a
    character that the font lacks, is a failure.
    """

    in_ = In(str)
    out = Out(Mesh)
    needs = ("files",)

    class Config(Settings, frozen=True):
        size: Positive = 0.1
        depth: Positive = 0.01
        font: str | None = None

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

    def compute(self, tick: Tick[Any]) -> Mesh:
        text = tick[self.in_]
        if not text.strip() or len(text) > _CHARACTERS_MAX:
            raise ValueError(f"the text must not be blank, or have more than {_CHARACTERS_MAX} characters")
        em = self._font.face.upem
        solids = []
        size_bytes = 0
        for row, line in enumerate(text.splitlines()):
            buffer = uharfbuzz.Buffer()
            buffer.add_str(line or " ")
            buffer.guess_segment_properties()
            uharfbuzz.shape(self._font, buffer)
            x = 0
            y = -row * _LINE_SPACING * em
            for glyph, place in zip(buffer.glyph_infos, buffer.glyph_positions, strict=True):
                if not glyph.codepoint:
                    raise ValueError(f"the font has no {line[glyph.cluster]!r}; set `font` to one that has")
                for polygon in _fill(_contours(self._font, glyph.codepoint)):
                    solid = trimesh.creation.extrude_polygon(polygon, 1, engine="earcut")
                    check_size(size_bytes := size_bytes + 12 * (len(solid.vertices) + len(solid.faces)))
                    solids.append(solid.apply_translation((x + place.x_offset, y + place.y_offset, 0)))
                x += place.x_advance
        whole: Any = trimesh.util.concatenate(solids)
        scale = self.config.size / em
        return Mesh.of(whole.vertices * (scale, scale, self.config.depth), whole.faces)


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
