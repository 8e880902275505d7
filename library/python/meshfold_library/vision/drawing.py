"""The template that draws shapes and bounding boxes on images.

It draws on a copy, because other readers share the input image.
"""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

import cv2
import msgspec
import numpy
from msgspec.structs import replace

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.schema import Schema
from meshfold_library.parameters import Settings
from meshfold_library.records import Array, Box, Boxes, Image
from meshfold_library.vision.changes import Byte

__all__ = ("Draw",)

#: Coordinates are clipped to this, which is far outside of any image.
_FAR: Final = 100_000
Place: TypeAlias = Annotated[float, msgspec.Meta(ge=-_FAR, le=_FAR)]
Width: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=1000)]
Rgb: TypeAlias = tuple[Byte, Byte, Byte]
_POINTS: Final = {"rectangle": 2, "circle": 1, "text": 1}
_FONT: Final = cv2.FONT_HERSHEY_SIMPLEX


class Shape(Settings, frozen=True):
    """Something that is drawn on every image."""

    kind: Literal["line", "polygon", "rectangle", "circle", "text"]
    points: tuple[tuple[Place, Place], ...]
    colour: Rgb | None = None
    filled: bool = False
    size: Width = 16
    text: str = ""

    def __post_init__(self) -> None:
        if len(self.points) != _POINTS.get(self.kind, max(len(self.points), 2)):
            raise ValueError(f"a {self.kind} needs {_POINTS.get(self.kind, 'at least 2')} points")


class Draw(Actor):
    """Draws `shapes` on each image.

    If `boxes` is set, the template also waits for the boxes of each image, and draws them with their labels
    and landmarks.

    A shape is `{kind, points, colour, filled, size, text}`, with points as (x, y) in pixels and colours as
    (red, green, blue). A `line` or `polygon` has two or more points, and a `rectangle` has two corners. A
    `circle` has its centre and the radius `size`. A `text` has its lower left corner and the height `size`,
    and `{time}` in it is replaced by the image's time in UTC.
    """

    wait = "zip"
    in_ = In(Image)
    boxes = In(Boxes)
    out = Out(Image)
    example: ClassVar[dict[str, Any]] = {
        "shapes": [{"kind": "text", "points": [[8, 24]], "text": "gate 2 {time}"}]
    }

    class Config(Settings, frozen=True):
        """The parameters."""

        shapes: tuple[Shape, ...] = ()
        boxes: bool = False
        colour: Rgb = (0, 255, 0)
        thickness: Width = 2

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        return {name: port for name, port in super().ports().items() if name != "boxes" or self.config.boxes}

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)

    def run(self, tick: Tick[None]) -> None:
        """Draw on a copy of an image."""
        event = tick.event(self.in_)
        image = event.value
        pixels = Schema.empty_tensor(image.pixels.shape, "uint8")
        pixels[:] = image.pixels
        for shape in self.config.shapes:
            self._shape(
                pixels, shape, _ink(shape.colour or self.config.colour, image), image.time or event.time
            )
        for box in tick[self.boxes].boxes if self.config.boxes else ():
            self._box(pixels, box, image)
        tick.done(out=replace(image, pixels=pixels))

    def _shape(self, pixels: Array, shape: Shape, ink: tuple[int, ...], time: int) -> None:
        points = _whole(shape.points)
        thickness = cv2.FILLED if shape.filled else self.config.thickness
        if shape.kind == "text":
            when = datetime.fromtimestamp(time // 10**9, UTC)
            _write(
                pixels, shape.text.replace("{time}", f"{when:%Y-%m-%d %H:%M:%S}"), points[0], shape.size, ink
            )
        elif shape.kind == "rectangle":
            cv2.rectangle(pixels, points[0], points[1], ink, thickness)
        elif shape.kind == "circle":
            cv2.circle(pixels, points[0], shape.size, ink, thickness, cv2.LINE_AA)
        elif shape.kind == "polygon" and shape.filled:
            cv2.fillPoly(pixels, [numpy.array(points, "int32")], ink, cv2.LINE_AA)
        else:
            outline = [numpy.array(points, "int32")]
            cv2.polylines(pixels, outline, shape.kind == "polygon", ink, self.config.thickness, cv2.LINE_AA)

    def _box(self, pixels: Array, box: Box, image: Image) -> None:
        left, top, across, down = image.origin
        places = ((box.left, box.top), (box.right, box.bottom), *box.points)
        first, second, *landmarks = _whole(((x - left) / across, (y - top) / down) for x, y in places)
        ink = _ink(self.config.colour, image)
        cv2.rectangle(pixels, first, second, ink, self.config.thickness)
        for point in landmarks:
            cv2.circle(pixels, point, self.config.thickness, ink, cv2.FILLED)
        caption = box.label[:100] if box.track is None else f"{box.label[:100]} #{box.track}"
        _write(pixels, caption, (first[0], max(first[1] - 4, 14)), 12, ink)


def _whole(points: Iterable[tuple[float, float]]) -> list[tuple[int, int]]:
    return [(round(min(max(x, -_FAR), _FAR)), round(min(max(y, -_FAR), _FAR))) for x, y in points]


def _ink(colour: Rgb, image: Image) -> tuple[int, ...]:
    red, green, blue = colour
    if image.format == "gray":
        return (round(0.299 * red + 0.587 * green + 0.114 * blue),)
    return (blue, green, red) if image.format == "bgr" else (red, green, blue, 255)


def _write(pixels: Array, text: str, corner: tuple[int, int], height: int, ink: tuple[int, ...]) -> None:
    if text:
        cv2.putText(
            pixels, text, corner, _FONT, cv2.getFontScaleFromHeight(_FONT, height), ink, 1, cv2.LINE_AA
        )
