"""Runs a template once, and measures results without the libraries under test."""

import math
from typing import Any

import numpy

from library.tests.support.workbench import Workbench
from meshfold.library import Image
from meshfold_media import Mesh

RATE = 16_000


def run(name: str, inputs: dict[str, Any], /, **parameters: Any) -> Any:
    with Workbench(name, **parameters) as bench:
        for port, value in inputs.items():
            bench.send(value, port)
        results = bench.values()
        assert bench.failures() == []
        return results[-1]


def tone(hz: float, peak_db: float, seconds: float = 1) -> Any:
    return 10 ** (peak_db / 20) * numpy.sin(2 * math.pi * hz * numpy.arange(RATE * seconds) / RATE)[:, None]


def level_db(samples: Any) -> float:
    """Return the peak level of a sine wave with the same power."""
    return 10 * math.log10(2 * numpy.mean(samples**2) + 1e-30)


def volume_of(mesh: Mesh) -> float:
    """Return the volume by the divergence theorem. It is negative if the triangles face inwards."""
    return float(numpy.linalg.det(mesh.vertices[mesh.faces].astype(float)).sum() / 6)


def assert_shows(image: Image, light: Any, levels: float = 2) -> None:
    """Assert that each pixel is within some levels of the sRGB encoding of linear light."""
    light = numpy.broadcast_to(light, image.pixels[..., :3].shape).clip(0, 1)
    srgb = numpy.where(light <= 0.0031308, 12.92 * light, 1.055 * light ** (1 / 2.4) - 0.055)
    numpy.testing.assert_allclose(image.pixels[..., :3], 255 * srgb, atol=levels)
