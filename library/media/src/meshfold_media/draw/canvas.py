"""Draws shapes and text from the fields of an event."""

import io
import re
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

import msgspec
import numpy
from PIL import Image as Pillow
from PIL import ImageDraw, ImageFont

from meshfold.actors import Effects, In, Out, Tick, Var
from meshfold.core.errors import WiringError
from meshfold.library import Image
from meshfold_media.bases import Function
from meshfold_media.parameters import Color, Offset, Pixels, Settings

_TEXT_CHARS_MAX: Final = 1000
#: Not `str.format`, which can follow any chain of attributes, and create text of any length.
_FIELD: Final = re.compile(r"\{([^\W_]\w*)(?::([<>^+ ]?\d{0,2},?(?:\.\d)?[defgs%]?))?\}")


class Element(Settings, frozen=True):
    """One shape or text. See `Canvas`."""

    shape: Literal["rectangle", "ellipse", "line", "polygon", "text"]
    points: Annotated[tuple[tuple[Offset, Offset], ...], msgspec.Meta(min_length=1, max_length=1000)]
    color: Color = "#ffffff"
    size: Annotated[int, msgspec.Meta(ge=1, le=400)] | None = None
    text: str = ""
    anchor: Annotated[str, msgspec.Meta(pattern=r"^[lmr][amsd]$(?!\n)")] = "la"
    when: str | None = None
    level: str | None = None

    def __post_init__(self) -> None:
        needed = {"text": 1, "polygon": 3}.get(self.shape, 2)
        if len(self.points) < needed:
            raise ValueError(f"a {self.shape} needs {needed} points")


Elements: TypeAlias = Annotated[tuple[Element, ...], msgspec.Meta(max_length=256)]


def _field(values: Any, name: str) -> Any:
    try:
        return values[name] if isinstance(values, dict) else getattr(values, name)
    except KeyError, AttributeError:
        raise ValueError(f"the event has no field {name!r}") from None


class Canvas(Function):
    """Draws an RGBA image for each event, for example a status panel for a display.

    The `elements` are drawn in order. Each has a `shape`, `points` as (x, y) in pixels from the top left, and
    a `color` as `#rrggbb` or `#rrggbbaa`. With `when`, it is drawn only if that field of the event is true.

    - A `rectangle` or an `ellipse` fills the box around its points. With `level`, its width is multiplied by
      that field, which is limited to 0 to 1.
    - A `polygon` is filled, and a `line` is `size` pixels wide.
    - A `text` is `size` pixels high, and can contain fields, such as `{celsius:.1f}`. Its `anchor` is that of
      Pillow: `la` is the top left and `mm` the centre. More than 1,000 characters are a failure.

    `font` is a TrueType or OpenType file within `Effects.files`. The default font has little more than ASCII.
    """

    in_ = In[Any](Var("fields"))
    out = Out(Image)
    needs = ("files",)
    example: ClassVar[dict[str, Any]] = {
        "elements": [{"shape": "text", "points": [[8, 8]], "text": "{rpm} rpm"}]
    }

    class Config(Settings, frozen=True):
        width: Pixels = 640
        height: Pixels = 360
        background: Color = "#000000"
        elements: Elements = ()
        font: str | None = None

    def check_effects(self) -> None:
        if self.config.font is not None:
            (self.effects or Effects()).check_path(self.config.font)

    def start(self, tick: Tick[Any]) -> None:
        path = self.config.font
        sizes = {element.size for element in self.config.elements if element.shape == "text"}
        try:
            data = None if path is None else (self.effects or Effects()).read_config(path)
            self._fonts = {
                size: ImageFont.load_default(size or 16)
                if data is None
                else ImageFont.truetype(io.BytesIO(data), size or 16)
                for size in sizes
            }
        except OSError as error:
            raise WiringError(
                f"cannot load the font {path}: {error}", fix="use a TrueType or OpenType file", item="font"
            ) from None

    def compute(self, tick: Tick[Any]) -> Image:
        config = self.config
        values = tick[self.in_]
        canvas = Pillow.new("RGBA", (config.width, config.height), config.background)
        for element in config.elements:
            if element.when is None or _field(values, element.when):
                # Pillow's shapes replace pixels, so transparency needs a layer.
                layer = Pillow.new("RGBA", canvas.size)
                self._draw(ImageDraw.Draw(layer), element, values)
                canvas.alpha_composite(layer)
        return Image(numpy.asarray(canvas), "rgba")

    def _draw(self, draw: ImageDraw.ImageDraw, element: Element, values: Any) -> None:
        points = element.points
        color = element.color
        if element.shape == "text":
            text = _FIELD.sub(lambda match: format(_field(values, match[1]), match[2] or ""), element.text)
            if len(text) > _TEXT_CHARS_MAX:
                raise ValueError(f"a text has {len(text)} characters, and the limit is {_TEXT_CHARS_MAX}")
            draw.text(points[0], text, color, self._fonts[element.size], element.anchor)
        elif element.shape == "line":
            draw.line(points, color, element.size or 1, joint="curve")
        elif element.shape == "polygon":
            draw.polygon(points, color)
        else:
            xs, ys = zip(*points, strict=True)
            level = 1 if element.level is None else min(_field(values, element.level), 1)
            if level > 0:
                getattr(draw, element.shape)(
                    (min(xs), min(ys), min(xs) + level * (max(xs) - min(xs)), max(ys)), color
                )
