"""Templates that decode and encode image files.

Only four formats are decoded, because some of Pillow's other readers start external programs.
"""

import io
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

import msgspec
import numpy
from PIL import BmpImagePlugin, ImageFile, ImageOps, JpegImagePlugin, PngImagePlugin, WebPImagePlugin
from PIL import Image as Pillow

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_library.parameters import Settings, check_size
from meshfold_library.records import CHANNELS, Image

__all__ = ("Decode", "Encode")

Quality: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=100)]
Area: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=1 << 26)]

#: By the first bytes of a file. Pillow has many more readers, and some of them start other programs.
_READERS: Final[dict[bytes, type[ImageFile.ImageFile]]] = {
    b"\xff\xd8": JpegImagePlugin.JpegImageFile,
    b"\x89P": PngImagePlugin.PngImageFile,
    b"RI": WebPImagePlugin.WebPImageFile,
    b"BM": BmpImagePlugin.BmpImageFile,
}
_MODES: Final = {"rgb": "RGB", "bgr": "RGB", "rgba": "RGBA", "gray": "L"}


class Decode(Actor):
    """Decodes a JPEG, PNG, WebP or BMP file into an image, and applies its EXIF orientation.

    A truncated file is a failure. So is a file with more than `pixels_max` pixels, which is checked before
    decompression. JPEG has no checksum, so other corruption may be visible only in the image.
    """

    in_ = In(bytes)
    out = Out(Image)

    class Config(Settings, frozen=True):
        """The parameters."""

        format: Literal["rgb", "rgba", "gray"] = "rgb"
        pixels_max: Area = 16_777_216

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)

    def run(self, tick: Tick[None]) -> None:
        """Decode a file."""
        data = tick[self.in_]
        if data[:2] not in _READERS:
            raise ValueError("the bytes are not a JPEG, PNG, WebP or BMP file")
        picture: Pillow.Image = _READERS[data[:2]](io.BytesIO(data))
        width, height = picture.size
        if width * height > self.config.pixels_max:
            raise ValueError(f"the picture has {width} by {height} pixels; raise pixels_max")
        check_size(width * height * CHANNELS[self.config.format])
        ImageOps.exif_transpose(picture, in_place=True)
        if picture.mode.startswith("I"):
            # Pillow would clip 16 bits to 255.
            picture = Pillow.fromarray((numpy.asarray(picture) >> 8).astype("uint8"))
        mode = _MODES[self.config.format]
        pixels = numpy.asarray(picture if picture.mode == mode else picture.convert(mode))
        tick.done(out=Image(pixels if pixels.ndim == 3 else pixels[:, :, None], self.config.format))


class Encode(Actor):
    """Encodes an image as a JPEG, PNG or WebP file.

    `quality` applies to JPEG and WebP. JPEG has no alpha channel, so encoding an `rgba` image as JPEG is a
    failure.
    """

    in_ = In(Image)
    out = Out(bytes)
    example: ClassVar[dict[str, Any]] = {"type": "png"}

    class Config(Settings, frozen=True):
        """The parameters."""

        type: Literal["jpeg", "png", "webp"] = "jpeg"
        quality: Quality = 85

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)

    def run(self, tick: Tick[None]) -> None:
        """Encode an image."""
        image = tick[self.in_]
        mode = _MODES[image.format]
        layout = "BGR" if image.format == "bgr" else mode
        height, width, _ = image.pixels.shape
        picture = Pillow.frombuffer(mode, (width, height), image.pixels, "raw", layout, 0, 1)
        file = io.BytesIO()
        picture.save(file, self.config.type, quality=self.config.quality)
        tick.done(out=file.getvalue())
