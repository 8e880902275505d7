"""The sky around a scene."""

from typing import Any, Final

import numpy
import pygfx

from meshfold_media.scene.settings import Sky

_SIDE: Final = 128


def sky_texture(sky: Sky) -> Any:
    """Return a cube map, whose colours are interpolated by the sine of the elevation."""
    axis = (numpy.arange(_SIDE) + 0.5) * 2 / _SIDE - 1
    across, down = numpy.meshgrid(axis, axis)
    top = 1 / numpy.sqrt(1 + across**2 + down**2)
    wall = -down * top
    sines = numpy.stack((wall, wall, top, -top, wall, wall))
    colors = numpy.array([pygfx.Color(color).rgba for color in (sky.ground, sky.horizon, sky.zenith)])
    pixels = numpy.stack([numpy.interp(sines, (-0.1, 0, 1), channel) for channel in colors.T], axis=-1)
    return pygfx.Texture(
        (255 * pixels).round().astype("uint8"), dim=2, size=(_SIDE, _SIDE, 6), generate_mipmaps=True
    )
