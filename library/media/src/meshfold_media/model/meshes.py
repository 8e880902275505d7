"""Templates that create and combine triangle meshes."""

from typing import Annotated, Any, TypeAlias

import msgspec
import numpy
import shapely
import trimesh

from meshfold.actors import In, Out, Tick
from meshfold.library import Points
from meshfold_media.bases import Function
from meshfold_media.parameters import Positive, Settings, check_size
from meshfold_media.records import Mesh

Sides: TypeAlias = Annotated[int, msgspec.Meta(ge=3, le=256)]


class Combine(Function):
    """Concatenates the latest meshes `a` and `b`, whenever either changes. Overlapping parts are kept."""

    wait = "latest"
    a = In(Mesh)
    b = In(Mesh)
    out = Out(Mesh)
    Config = Settings

    def compute(self, tick: Tick[Any]) -> Mesh:
        a = tick[self.a]
        b = tick[self.b]
        check_size(sum(mesh.vertices.nbytes + mesh.faces.nbytes for mesh in (a, b)))
        colors: Any = ()
        if a.colors.size or b.colors.size:
            colors = numpy.vstack(
                [it.colors if it.colors.size else numpy.ones_like(it.vertices) for it in (a, b)]
            )
        return Mesh.of(
            numpy.vstack((a.vertices, b.vertices)), numpy.vstack((a.faces, b.faces + len(a.vertices))), colors
        )


class Tube(Function):
    """Creates a closed tube along a sequence of points, such as a cable or the path of a tool.

    Its cross section is a regular polygon with `sides` corners, at `radius` metres from the path.
    """

    in_ = In(Points)
    out = Out(Mesh)

    class Config(Settings, frozen=True):
        radius: Positive = 0.01
        sides: Sides = 16

    def compute(self, tick: Tick[Any]) -> Mesh:
        config = self.config
        path = tick[self.in_].positions
        path = path[numpy.diff(path, axis=0, prepend=numpy.nan).any(axis=1)]
        if len(path) < 2 or not numpy.isfinite(path).all():
            raise ValueError("a tube needs at least two different points, which must be finite")
        check_size(36 * len(path) * config.sides)
        angles = numpy.linspace(0, 2 * numpy.pi, config.sides, endpoint=False)
        section = shapely.Polygon(config.radius * numpy.column_stack((numpy.cos(angles), numpy.sin(angles))))
        tube = trimesh.creation.sweep_polygon(section, path)
        return Mesh.of(tube.vertices, tube.faces)
