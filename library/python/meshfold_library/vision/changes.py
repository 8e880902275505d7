"""Image transformations: resizing, cropping, colour adjustment and blurring.

OpenCV writes each result directly into the buffer of its event, which avoids a copy.
"""

from abc import ABC, abstractmethod
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

import cv2
import msgspec
import numpy
from msgspec.structs import replace

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.schema import Schema
from meshfold_library.parameters import Channel, Pixels, Settings, check_size
from meshfold_library.records import CHANNELS, Array, Format, Image

__all__ = ("Blur", "Colour", "Crop", "Resize", "converted")

Byte: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=255)]
Radius: TypeAlias = Annotated[float, msgspec.Meta(gt=0, le=100)]
Factor: TypeAlias = Annotated[float, msgspec.Meta(ge=-255, le=255)]

_INTERPOLATIONS: Final = {
    "nearest": cv2.INTER_NEAREST,
    "linear": cv2.INTER_LINEAR,
    "area": cv2.INTER_AREA,
    "cubic": cv2.INTER_CUBIC,
}


def _blank(height: int, width: int, channels: int) -> Array:
    check_size(height * width * channels)
    return Schema.empty_tensor((height, width, channels), "uint8")


def converted(image: Image, format: Format) -> Array:
    """Return the pixels of an image in a format."""
    if image.format == format:
        return image.pixels
    height, width, _ = image.pixels.shape
    pixels = _blank(height, width, CHANNELS[format])
    cv2.cvtColor(image.pixels, getattr(cv2, f"COLOR_{image.format}2{format}".upper()), dst=pixels)
    return pixels


def _moved(image: Image, pixels: Array, left: float, top: float, scales: tuple[float, float]) -> Image:
    """Return an image whose pixel (x, y) is at (left + x * scale, top + y * scale) of another one."""
    x, y, across, down = image.origin
    origin = (x + left * across, y + top * down, across * scales[0], down * scales[1])
    return Image(pixels, image.format, image.time, origin)


class _ImageTransform(Actor, ABC):
    in_ = In(Image)
    out = Out(Image)

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)

    def run(self, tick: Tick[None]) -> None:
        tick.done(out=self.change(tick[self.in_]))

    @abstractmethod
    def change(self, image: Image) -> Image: ...


class Resize(_ImageTransform):
    """Resizes an image to `width` by `height` pixels.

    The `fit` mode `letterbox` keeps the aspect ratio and pads the image with the gray level `fill`. `cover`
    keeps the aspect ratio and crops the edges. `stretch` ignores the aspect ratio. The result records its
    `origin`, so boxes that are detected in it refer to the original image.
    """

    example: ClassVar[dict[str, Any]] = {"width": 224, "height": 224, "fit": "cover"}

    class Config(Settings, frozen=True):
        """The parameters."""

        width: Pixels
        height: Pixels
        fit: Literal["letterbox", "cover", "stretch"] = "letterbox"
        interpolation: Literal["nearest", "linear", "area", "cubic"] = "linear"
        fill: Byte = 114

    def change(self, image: Image) -> Image:
        config = self.config
        source = image.pixels
        height, width, channels = source.shape
        target = pixels = _blank(config.height, config.width, channels)
        cut_left = cut_top = left = top = 0
        if config.fit == "cover":
            source, cut_left, cut_top = _middle(source, config.width, config.height)
        elif config.fit == "letterbox":
            target, left, top = _middle(pixels, width, height)
            if len(target) < len(pixels):
                pixels[:top] = pixels[top + len(target) :] = config.fill
            elif target.shape != pixels.shape:
                pixels[:, :left] = pixels[:, left + target.shape[1] :] = config.fill
        size = (target.shape[1], target.shape[0])
        cv2.resize(source, size, dst=target, interpolation=_INTERPOLATIONS[config.interpolation])
        across = source.shape[1] / size[0]
        down = source.shape[0] / size[1]
        return _moved(image, pixels, cut_left - left * across, cut_top - top * down, (across, down))


def _middle(pixels: Array, width: int, height: int) -> tuple[Array, int, int]:
    """Return the largest part in the middle that has these proportions, and its left and top."""
    rows, columns, _ = pixels.shape
    scale = min(columns / width, rows / height)
    width = max(round(width * scale), 1)
    height = max(round(height * scale), 1)
    left = (columns - width) // 2
    top = (rows - height) // 2
    return pixels[top : top + height, left : left + width], left, top


class Crop(_ImageTransform):
    """Crops an image to `width` by `height` pixels, starting at `left` and `top`.

    An image that does not contain the whole region is a failure.
    """

    example: ClassVar[dict[str, Any]] = {"left": 10, "top": 20, "width": 64, "height": 48}

    class Config(Settings, frozen=True):
        """The parameters."""

        width: Pixels
        height: Pixels
        left: Channel = 0
        top: Channel = 0

    def change(self, image: Image) -> Image:
        config = self.config
        part = image.pixels[config.top : config.top + config.height, config.left : config.left + config.width]
        if part.shape[:2] != (config.height, config.width):
            raise ValueError(
                f"an image of {image.pixels.shape[1]} by {len(image.pixels)} does not contain the part"
            )
        pixels = _blank(*part.shape)
        pixels[:] = part
        return _moved(image, pixels, config.left, config.top, (1, 1))


class Colour(_ImageTransform):
    """Converts an image to `format`, and adjusts its `contrast` and `brightness`.

    Each value's distance from middle gray is multiplied by `contrast`, and `brightness` is then added. The
    results are clipped to the range from 0 to 255. The alpha channel is unchanged.
    """

    example: ClassVar[dict[str, Any]] = {"format": "gray"}

    class Config(Settings, frozen=True):
        """The parameters."""

        format: Format | None = None
        contrast: Factor = 1.0
        brightness: Factor = 0.0

    def change(self, image: Image) -> Image:
        config = self.config
        format = config.format or image.format
        pixels = converted(image, format)
        if (config.contrast, config.brightness) != (1, 0):
            levels = (numpy.arange(256) - 128) * config.contrast + (128 + config.brightness)
            adjusted = _blank(*pixels.shape)
            cv2.LUT(pixels, levels.round().clip(0, 255).astype("uint8"), dst=adjusted)
            adjusted[:, :, 3:] = pixels[:, :, 3:]
            pixels = adjusted
        return Image(pixels, format, image.time, image.origin)


class Blur(_ImageTransform):
    """Blurs an image.

    `radius` is in pixels. It is the standard deviation for `gaussian`, and half the kernel width for `box`
    and `median`.
    """

    example: ClassVar[dict[str, Any]] = {"radius": 2}

    class Config(Settings, frozen=True):
        """The parameters."""

        radius: Radius
        kind: Literal["gaussian", "box", "median"] = "gaussian"

    def change(self, image: Image) -> Image:
        pixels = _blank(*image.pixels.shape)
        width = 2 * max(round(self.config.radius), 1) + 1
        if self.config.kind == "gaussian":
            cv2.GaussianBlur(image.pixels, (0, 0), self.config.radius, dst=pixels)
        elif self.config.kind == "box":
            cv2.blur(image.pixels, (width, width), dst=pixels)
        else:
            cv2.medianBlur(image.pixels, width, dst=pixels)
        return replace(image, pixels=pixels)
