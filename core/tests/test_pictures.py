"""Notebooks and the console show tensors as pictures."""

import base64
import re
import struct
import zlib
from dataclasses import dataclass
from typing import Annotated, Any

import numpy
import pytest
from hypothesis import given, settings
from hypothesis.extra import numpy as arrays

from meshfold.core import Graph, Schema, route

Array = numpy.ndarray[Any, Any]


@dataclass
class Frame:
    pixels: Annotated[Array, Schema.tensor("uint8", 3)]
    format: str


def shown(value: Any) -> tuple[str, Any]:
    """Return the HTML of an event, and the pixels of its picture."""
    schema = Schema.of(Frame) if isinstance(value, Frame) else Schema.tensor(value.dtype, value.ndim)
    with Graph() as graph:
        event: Any = graph.publish(route("gate", "camera", "values", schema=schema), value)
        html = event._repr_html_()
    source = re.search(r'src="data:image/png;base64,([^"]+)"', html)
    if source is None:
        return html, None
    png = base64.b64decode(source[1])
    height = struct.unpack(">I", png[20:24])[0]
    rows = numpy.frombuffer(zlib.decompress(png[41:-16]), "uint8").reshape(height, -1)
    return html, rows[:, 1:].reshape(height, -1, 3)


def test_a_frame_is_a_small_picture_in_its_colours_beside_its_fields() -> None:
    html, pixels = shown(Frame(numpy.full((1080, 1920, 3), [255, 0, 9], "uint8"), "bgr"))
    assert (pixels.shape, pixels[0, 0].tolist()) == ((180, 320, 3), [9, 0, 255])
    assert "uint8[1080, 1920, 3]" in html and "bgr" in html


@pytest.mark.parametrize("dtype", ["float64", "complex128"])
def test_a_curve_keeps_a_narrow_peak(dtype: str) -> None:
    samples = numpy.full((4000, 1), 1e-3, dtype)
    samples[1003] = 1
    assert numpy.flatnonzero((shown(samples)[1][0] != 255).any(axis=1)).tolist() == [80]


def test_a_few_numbers_stay_text() -> None:
    html, pixels = shown(numpy.array([[1.5, 2, 3]]))
    assert pixels is None and "[[1.5, 2.0, 3.0]]" in html


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    arrays.arrays(
        arrays.floating_dtypes(endianness="<")
        | arrays.complex_number_dtypes(endianness="<")
        | arrays.boolean_dtypes(),
        arrays.array_shapes(min_dims=0, max_dims=5, min_side=0, max_side=7),
    )
)
def test_any_tensor_can_be_shown(tensor: Array) -> None:
    assert (shown(tensor)[1] is None) == (tensor.size <= 16)
