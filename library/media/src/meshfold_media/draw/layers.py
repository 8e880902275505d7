"""Templates that cut images out and layer them. They accept any format, and emit RGBA."""

import math
from typing import Any, ClassVar, Literal, TypeAlias

import numpy
from PIL import Image as Pillow
from PIL import ImageChops

from meshfold.actors import In, Out, Tick
from meshfold.library import Image
from meshfold_media.bases import Function
from meshfold_media.images import from_pillow, to_pillow
from meshfold_media.parameters import Color, Offset, Pixels, Positive, Ratio, Settings

BlendMode: TypeAlias = Literal[
    "normal",
    "multiply",
    "screen",
    "overlay",
    "soft_light",
    "hard_light",
    "darker",
    "lighter",
    "add",
    "subtract",
    "difference",
]


class Blend(Function):
    """Draws the latest `overlay` on the latest `base`, whenever either changes. Chain it for more layers.

    `at` is the top left corner of the overlay, in pixels. `mode` is `normal`, `multiply`, `screen`,
    `overlay`, `soft_light`, `hard_light`, `darker`, `lighter`, `add`, `subtract` or `difference`. The result
    is an RGBA image with the size of the base.
    """

    wait = "latest"
    base = In(Image)
    overlay = In(Image)
    out = Out(Image)

    class Config(Settings, frozen=True):
        mode: BlendMode = "normal"
        opacity: Ratio = 1.0
        at: tuple[Offset, Offset] = (0, 0)

    def compute(self, tick: Tick[Any]) -> Image:
        config = self.config
        base = to_pillow(tick[self.base])
        layer = Pillow.new("RGBA", base.size)
        layer.paste(to_pillow(tick[self.overlay]), config.at)
        alpha = layer.getchannel("A").point([round(value * config.opacity) for value in range(256)])
        if config.mode != "normal":
            # Where the base is transparent, there is nothing to blend with.
            layer = Pillow.composite(
                getattr(ImageChops, config.mode)(base, layer), layer, base.getchannel("A")
            )
        layer.putalpha(alpha)
        return from_pillow(Pillow.alpha_composite(base, layer), tick[self.base])


class ChromaKey(Function):
    """Makes the pixels of an image transparent whose chroma is close to that of `color`.

    The distance is measured in the CbCr plane, whose width is 1. Pixels within `tolerance` become
    transparent, and their opacity returns over a further distance of `softness`.
    """

    in_ = In(Image)
    out = Out(Image)

    class Config(Settings, frozen=True):
        color: Color = "#00ff00"
        tolerance: Ratio = 0.3
        softness: Ratio = 0.1

    def compute(self, tick: Tick[Any]) -> Image:
        config = self.config
        picture = to_pillow(tick[self.in_])
        chroma, key = (
            numpy.asarray(source.convert("YCbCr"), "float32")[..., 1:] / 255
            for source in (picture, Pillow.new("RGB", (1, 1), config.color))
        )
        distance = numpy.linalg.norm(chroma - key, axis=2)
        opacity = numpy.clip((distance - config.tolerance) / max(config.softness, 1e-6), 0, 1)
        picture.putalpha(Pillow.fromarray((opacity * numpy.asarray(picture.getchannel("A"))).astype("uint8")))
        return from_pillow(picture, tick[self.in_])


class Sprite(Function):
    """Emits the frame of the latest sprite `sheet` for the latest `time`, which is in seconds.

    The sheet is a grid of frames of `width` by `height` pixels. They are played row by row, at `fps` frames
    per second. Without `loop`, the last frame stays.
    """

    wait = "latest"
    sheet = In(Image)
    time = In(float)
    out = Out(Image)
    example: ClassVar[dict[str, Any]] = {"width": 32, "height": 32}

    class Config(Settings, frozen=True):
        width: Pixels
        height: Pixels
        fps: Positive = 12.0
        loop: bool = True

    def compute(self, tick: Tick[Any]) -> Image:
        config = self.config
        sheet = to_pillow(tick[self.sheet])
        if sheet.width % config.width or sheet.height % config.height:
            raise ValueError(f"a sheet of {sheet.size} pixels is not a grid of {config.width, config.height}")
        columns = sheet.width // config.width
        count = columns * (sheet.height // config.height)
        frame = math.floor(tick[self.time] * config.fps)
        row, column = divmod(frame % count if config.loop else min(max(frame, 0), count - 1), columns)
        left = column * config.width
        top = row * config.height
        return Image(numpy.asarray(sheet.crop((left, top, left + config.width, top + config.height))), "rgba")
