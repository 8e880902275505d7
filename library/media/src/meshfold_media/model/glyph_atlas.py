"""The template that draws the glyphs of a font into one image."""

import math
from typing import Annotated, Any, ClassVar, Final, TypeAlias

import msgspec
import numpy

from meshfold.actors import Out, Tick
from meshfold.core.errors import WiringError
from meshfold.library import Image
from meshfold_media.bases import Source
from meshfold_media.model.fonts import FontFunction
from meshfold_media.model.outlines import Outline, outline_of, signed_distance
from meshfold_media.parameters import Pixels, Positive, Settings
from meshfold_media.records import Glyph
from meshfold_media.shader.expression import IMAGE_SIDE_MAX

_ASCII: Final = bytes(range(32, 127)).decode()

Characters: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=4000)]


class GlyphAtlas(FontFunction, Source):
    """Draws the glyphs of a font into one grey image, from which a display or a shader can compose text.

    The image is a signed distance field (Green, 2007), so it can be enlarged. It is 127.5 on the outlines,
    and reaches 255 at `spread` pixels inside and 0 as far outside. A `spread` of 0.5 gives an ordinary
    antialiased bitmap. `size` is the font size in pixels, and `font` is that of `model.text`.

    `metrics` maps each of the `characters`, by default printable ASCII, to a `Glyph`. In pixels, with y down:

    - `x`, `y`, `width` and `height` are its rectangle in the image, which is empty for a space.
    - `left` and `top` lead from the pen on the baseline to the top left of that rectangle.
    - `advance` is how far the pen then moves, without kerning.

    It emits for each `trigger`, or once at the start if that is not connected. A character that the font
    lacks is a `WiringError` at the start, and so is an image with a side of more than 2,048 pixels.
    """

    out = Out(Image)
    metrics = Out(dict[str, Glyph])
    example: ClassVar[dict[str, Any]] = {"characters": "0123456789.-"}

    class Config(Settings, frozen=True):
        characters: Characters | None = None
        size: Pixels = 64
        spread: Positive = 4.0
        font: str | None = None

    def start(self, tick: Tick[Any]) -> None:
        FontFunction.start(self, tick)
        try:
            self._image, self._metrics = self._draw()
        except ValueError as error:
            raise WiringError(str(error), fix="use fewer `characters`", item="characters") from None
        Source.start(self, tick)

    def compute(self, tick: Tick[Any]) -> Image:
        tick.emit(self.metrics, self._metrics)
        return self._image

    def _draw(self) -> tuple[Image, dict[str, Glyph]]:
        spread = self.config.spread
        outlines = {it: outline_of(self._polygons(it)) for it in self.config.characters or _ASCII}
        boxes = {it: _box(outline, spread) for it, outline in outlines.items()}
        cell_width, cell_height = (max(1, *(box[side] for box in boxes.values())) for side in (2, 3))
        columns = min(len(boxes), max(1, IMAGE_SIDE_MAX // cell_width))
        shape = (math.ceil(len(boxes) / columns) * cell_height, columns * cell_width, 1)
        if max(shape) > IMAGE_SIDE_MAX:
            raise ValueError(
                f"a side of the atlas would have {max(shape)} pixels, and the limit is {IMAGE_SIDE_MAX};"
                " reduce `size` or `spread`"
            )
        pixels = numpy.zeros(shape, "uint8")
        glyphs = {}
        for index, (character, (left, top, width, height)) in enumerate(boxes.items()):
            x = index % columns * cell_width
            y = index // columns * cell_height
            glyphs[character] = Glyph(x, y, width, height, left, top, self._advance(character))
            if outline := outlines[character]:
                down, right = numpy.indices((height, width)).reshape(2, -1)
                centres = numpy.column_stack((left + right + 0.5, -(top + down + 0.5)))
                levels = 127.5 * (1 - signed_distance(outline, centres) / spread)
                pixels[y + down, x + right, 0] = levels.clip(0, 255).round()
        return Image(pixels, "gray"), glyphs


def _box(outline: Outline, margin: float) -> tuple[int, int, int, int]:
    """Return the left, top, width and height of the pixels around an outline, with y down."""
    if not outline:
        return 0, 0, 0, 0
    points = numpy.concatenate(outline) * (1, -1)
    left, top = (math.floor(low - margin) for low in points.min(axis=0))
    right, bottom = (math.ceil(high + margin) for high in points.max(axis=0))
    return left, top, right - left, bottom - top
