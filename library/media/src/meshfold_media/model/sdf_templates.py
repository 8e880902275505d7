"""Templates that build signed distance fields, and convert them to meshes with scikit-image."""

from typing import Annotated, Any, ClassVar, TypeAlias

import msgspec
import numpy
from skimage import measure

from meshfold.actors import In, Out, Tick
from meshfold_media.bases import Function, Source
from meshfold_media.model.sdf import Combination, DistanceField, Shape, Transform
from meshfold_media.parameters import Positive, Settings, check_size
from meshfold_media.records import Mesh

Resolution: TypeAlias = Annotated[int, msgspec.Meta(ge=4, le=256)]


class CreateField(Source):
    """Creates the signed distance field of a solid. Lengths are in metres.

    - A `sphere` has a `radius`. A `box` and an `ellipsoid` have the full extents `size`.
    - A `cylinder` and a `cone` have a `radius` and a `height` along y. The tip of the cone points up.
    - A `torus` circles the y axis at `radius`. Its tube has `second_radius`, by default a quarter of that.
    - A `capsule` goes from `start` to `end`, and tapers from `radius` to `second_radius`.
    - A `plane` passes through `start` and faces `end`. The solid is behind it.

    All but the last two are centred on the origin. `grow` moves the surface outwards, which rounds the edges.
    It emits for each `trigger`, or once at the start if that is not connected.
    """

    out = Out(DistanceField)
    Config = Shape

    def compute(self, tick: Tick[Any]) -> DistanceField:
        return DistanceField((self.config,))


class TransformField(Function):
    """Moves or deforms a signed distance field.

    - `translate` moves it `by` metres, and `scale` multiplies it `by` a factor for each axis.
    - `rotate` turns it `by` radians around its own x, y and z axes, in this order.
    - `mirror` reflects its positive half, along each axis for which `by` is not 0.
    - `repeat` adds `copies` on both sides of each axis, `by` metres apart.
    - `twist` turns it around y by `amount` radians per metre of y. `bend` turns it around z, per metre of x.
    - `grow` moves its surface outwards by `amount` metres. `shell` replaces it by a wall of that thickness.
    - `displace` moves its surface by up to `amount` metres. `noise` has the parameters of `model.noise`.
    """

    in_ = In(DistanceField)
    out = Out(DistanceField)
    Config = Transform
    example: ClassVar[dict[str, Any]] = {"operation": "translate", "by": [0, 1, 0]}

    def compute(self, tick: Tick[Any]) -> DistanceField:
        return DistanceField((*tick[self.in_].steps, self.config))


class CombineFields(Function):
    """Combines the latest signed distance fields `a` and `b`. The difference is `a` without `b`.

    `smoothness` is the width of the fillet between them, in metres. A field can have 64 shapes and
    operations.
    """

    wait = "latest"
    a = In(DistanceField)
    b = In(DistanceField)
    out = Out(DistanceField)
    Config = Combination

    def compute(self, tick: Tick[Any]) -> DistanceField:
        return DistanceField((*tick[self.a].steps, *tick[self.b].steps, self.config))


class FieldToMesh(Function):
    """Converts a signed distance field to a closed mesh, by marching cubes (Lewiner et al., 2003).

    The field is sampled at `resolution` points along each axis, and is cut off at `bound` metres from the
    origin. A field without a solid in that cube is a failure.
    """

    in_ = In(DistanceField)
    out = Out(Mesh)

    class Config(Settings, frozen=True):
        bound: Positive = 3.0
        resolution: Resolution = 64

    def compute(self, tick: Tick[Any]) -> Mesh:
        bound = self.config.bound
        count = self.config.resolution
        distance = tick[self.in_].function()
        # The outermost samples are half a step outside the cube, which closes the mesh.
        step = 2 * bound / (count - 2)
        axis = (numpy.arange(count) - (count - 1) / 2) * step
        volume = numpy.empty((count, count, count), "float32")
        for index, x in enumerate(axis):
            points = numpy.stack(numpy.meshgrid(x, axis, axis, indexing="ij"), axis=-1).reshape(-1, 3)
            volume[index] = numpy.maximum(distance(points), numpy.abs(points).max(axis=1) - bound).reshape(
                count, count
            )
        crossings = sum(numpy.count_nonzero(numpy.diff(volume < 0, axis=along)) for along in range(3))
        if not crossings:
            raise ValueError(f"no solid was found within {bound} m; increase `bound` or `resolution`")
        check_size(36 * int(crossings))
        vertices, faces, *_ = measure.marching_cubes(volume, 0, spacing=(step,) * 3, allow_degenerate=False)
        return Mesh.of(vertices + axis[0], faces)
