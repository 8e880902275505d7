"""Converts between the `Image` of the standard library and that of Pillow."""

import numpy
from msgspec.structs import replace
from PIL import Image as Pillow

from meshfold.library import Image
from meshfold_media.parameters import check_size


def to_pillow(image: Image) -> Pillow.Image:
    """Return an RGBA copy of an image in any format."""
    pixels = image.pixels
    check_size(4 * pixels.shape[0] * pixels.shape[1])
    channels = {"gray": pixels[..., 0], "bgr": pixels[..., ::-1]}.get(image.format, pixels)
    return Pillow.fromarray(channels).convert("RGBA")


def from_pillow(picture: Pillow.Image, source: Image) -> Image:
    """Return an RGBA picture as an image with the time and origin of `source`."""
    return replace(source, pixels=numpy.asarray(picture), format="rgba")
