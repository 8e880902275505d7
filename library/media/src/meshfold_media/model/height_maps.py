"""Templates that create height maps, and convert them to and from images and meshes."""

from typing import Annotated, Any, TypeAlias

import msgspec
import numpy
from PIL import ImageColor

from meshfold.actors import In, Out, Tick
from meshfold.library import Image
from meshfold_media.bases import Function, Source
from meshfold_media.images import to_pillow
from meshfold_media.model.noise import FractalNoise
from meshfold_media.parameters import Color, Extent, Finite, Pixels, Settings, check_size
from meshfold_media.records import HeightMap, Mesh

Colors: TypeAlias = Annotated[tuple[Color, ...], msgspec.Meta(min_length=2, max_length=256)]


class Noise(Source):
    """Generates a height map of fractal noise, with heights from 0 to 1. A seed always gives the same map.

    The first octave has `frequency` cells across the map. Each further one multiplies the frequency by
    `lacunarity`, and the amplitude by `persistence`. `offset` is in widths and heights of the map, so (1, 0)
    gives the adjacent tile. It emits for each `trigger`, or once at the start if that is not connected.
    """

    out = Out(HeightMap)

    class Config(FractalNoise, frozen=True):
        width: Pixels = 256
        height: Pixels = 256
        offset: tuple[Finite, Finite] = (0.0, 0.0)

    def compute(self, tick: Tick[Any]) -> HeightMap:
        config = self.config
        grid = numpy.meshgrid(numpy.linspace(0, 1, config.width), numpy.linspace(0, 1, config.height))
        values = config.sample(numpy.stack(grid, axis=-1).reshape(-1, 2) + config.offset)
        return HeightMap((values.reshape(config.height, config.width) + 1) / 2)


class FromImage(Function):
    """Converts the luma of an image (ITU-R BT.601) to heights: black is 0, and white is 1."""

    in_ = In(Image)
    out = Out(HeightMap)
    Config = Settings

    def compute(self, tick: Tick[Any]) -> HeightMap:
        return HeightMap(numpy.asarray(to_pillow(tick[self.in_]).convert("L"), "float32") / 255)


class ToImage(Function):
    """Converts a height map to an RGB image. The `colors` are spread evenly over the heights from 0 to 1."""

    in_ = In(HeightMap)
    out = Out(Image)

    class Config(Settings, frozen=True):
        colors: Colors = ("#000000", "#ffffff")

    def compute(self, tick: Tick[Any]) -> Image:
        colors = numpy.array([ImageColor.getrgb(color)[:3] for color in self.config.colors])
        stops = numpy.linspace(0, 1, len(colors))
        channels = [
            numpy.interp(tick[self.in_].heights, stops, channel).round().astype("uint8")
            for channel in colors.T
        ]
        return Image(numpy.stack(channels, axis=-1))


class Terrain(Function):
    """Converts a height map to a surface that is centred on the y axis.

    `size` is in metres: the extent of the columns along x, the y of a height of 1, and the extent of the rows
    along z.
    """

    in_ = In(HeightMap)
    out = Out(Mesh)

    class Config(Settings, frozen=True):
        size: Extent = (1.0, 1.0, 1.0)

    def compute(self, tick: Tick[Any]) -> Mesh:
        heights = tick[self.in_].heights
        check_size(36 * heights.size)
        rows, columns = heights.shape
        x, z = numpy.meshgrid(numpy.linspace(-0.5, 0.5, columns), numpy.linspace(-0.5, 0.5, rows))
        corners = numpy.arange(heights.size).reshape(rows, columns)[:-1, :-1].reshape(-1, 1)
        faces = corners + numpy.array([0, columns, 1, 1, columns, columns + 1])
        return Mesh.of(
            numpy.stack((x, heights, z), axis=-1).reshape(-1, 3) * self.config.size, faces.reshape(-1, 3)
        )
