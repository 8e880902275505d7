"""Thumbnails of tensors, for the console and for notebooks.

The cost of a thumbnail does not grow with the size of the tensor. A tensor with three axes and 1, 3 or 4
channels is drawn as an image, a few long rows or columns as curves, and anything else in grayscale. Complex
numbers are shown in decibels.
"""

import base64
import struct
import zlib
from typing import TYPE_CHECKING, Any, Final

import numpy

from meshfold_core.schema.tensor_codec import fields_of

if TYPE_CHECKING:
    from meshfold_native import Event

__all__ = ("outline_of", "picture_of")

#: The longest side of a picture, and the height of curves, in pixels.
_SIDE: Final = 320
_CURVES_HEIGHT: Final = 96
#: A longer curve is downsampled to this many points.
_POINTS_MAX: Final = 16_384
_COLOURS: Final = ((37, 99, 235), (234, 88, 12), (22, 163, 74), (147, 51, 234), (220, 38, 38), (8, 145, 178))
#: A tensor with fewer numbers is shown as text.
_NUMBERS_MIN: Final = 17
_RANGE_DB: Final = 100


def outline_of(event: Event[Any]) -> Any:
    """Return a tensor value as plain data, with each large tensor replaced by its dtype and shape."""
    fields = {
        name: f"{field.dtype}{list(field.shape)}" if _is_large(field) else field
        for name, field in fields_of(event.value).items()
    }
    codec: Any = event.route.schema.codec
    return codec.plain_fields(fields)


def _is_large(field: object) -> bool:
    return isinstance(field, numpy.ndarray) and (
        field.size >= _NUMBERS_MIN or max(field.shape, default=0) >= _NUMBERS_MIN
    )


def picture_of(event: Event[Any]) -> str | None:
    """Return the largest tensor of an event as a PNG `data:` URL, or None if it is too small to draw."""
    fields = fields_of(event.value)
    tensors = [field for field in fields.values() if isinstance(field, numpy.ndarray)]
    tensor = max(tensors, key=lambda tensor: tensor.size).squeeze()
    if tensor.size < _NUMBERS_MIN:
        return None
    while tensor.ndim > 3:
        tensor = tensor[0]
    if tensor.ndim == 3 and tensor.shape[2] > 4:
        is_planar = len(tensor) == 3 and tensor.dtype.kind != "c"
        tensor = tensor.transpose(1, 2, 0) if is_planar else tensor[:, 0]
    with numpy.errstate(all="ignore"):
        if tensor.ndim == 1 or (tensor.ndim == 2 and min(tensor.shape) <= len(_COLOURS)):
            pixels = _curves(tensor.reshape(len(tensor), -1))
        else:
            pixels = _image(tensor, is_bgr=fields.get("format") == "bgr")
    return f"data:image/png;base64,{base64.b64encode(_png(pixels)).decode()}"


def _levels(numbers: Any) -> Any:
    """Normalize numbers to the range 0 to 1. Non-finite numbers become 0."""
    if numbers.dtype.kind == "c":
        numbers = 20 * numpy.log10(abs(numbers))
        numbers = numpy.maximum(numbers, numbers[numpy.isfinite(numbers)].max(initial=-1e3) - _RANGE_DB)
    numbers = numbers.astype("float64") / 2
    finite = numbers[numpy.isfinite(numbers)]
    least = finite.min() if finite.size else 0
    levels = (numbers - least) / ((finite.max() - least if finite.size else 0) or 1)
    return numpy.nan_to_num(levels, posinf=0, neginf=0)


def _image(tensor: Any, *, is_bgr: bool) -> Any:
    step = -(-max(tensor.shape[:2]) // _SIDE)
    small = tensor[::step, ::step]
    small = small if small.dtype == "uint8" else (_levels(small) * 255).astype("uint8")
    small = small.reshape(*small.shape[:2], -1)
    if small.shape[2] < 3:
        return small[:, :, :1].repeat(3, axis=2)
    return small[:, :, 2::-1] if is_bgr else small[:, :, :3]


def _curves(table: Any) -> Any:
    rows = table.T if table.shape[1] < len(table) else table
    heights = ((1 - _levels(rows[:, :: -(-rows.shape[1] // _POINTS_MAX)])) * (_CURVES_HEIGHT - 1)).round()
    pixels = numpy.full((_CURVES_HEIGHT, _SIDE, 3), 255, "uint8")
    starts = numpy.arange(_SIDE + 1) * (heights.shape[1] - 1) // _SIDE
    lines = numpy.arange(_CURVES_HEIGHT)[:, None]
    for curve, colour in zip(heights, _COLOURS, strict=False):
        # Each pixel column spans the minimum and maximum of its points and the next point, so that no peak is
        # lost.
        top = numpy.minimum(numpy.minimum.reduceat(curve, starts[:-1]), curve[starts[1:]])
        bottom = numpy.maximum(numpy.maximum.reduceat(curve, starts[:-1]), curve[starts[1:]])
        pixels[(lines >= top) & (lines <= bottom)] = colour
    return pixels


def _png(pixels: Any) -> bytes:
    height, width, _ = pixels.shape
    rows = numpy.pad(pixels.reshape(height, -1), ((0, 0), (1, 0)))
    chunks = (
        b"IHDR" + struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0),
        b"IDAT" + zlib.compress(rows.tobytes(), 1),
        b"IEND",
    )
    framed = (
        struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks
    )
    return b"\x89PNG\r\n\x1a\n" + b"".join(framed)
