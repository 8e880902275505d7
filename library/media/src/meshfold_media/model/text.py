"""Templates that turn text into a solid."""

from typing import Any

import shapely
import trimesh

from meshfold.actors import In, Out, Tick
from meshfold_media.model.fonts import FontFunction
from meshfold_media.model.outlines import outline_of
from meshfold_media.model.sdf import DistanceField, Extrusion
from meshfold_media.parameters import Positive, Settings, check_size
from meshfold_media.records import Mesh


class Text(FontFunction):
    """Turns each text into a solid mesh, such as a label or a reading in a scene.

    The first baseline starts at the origin and runs along x, and the letters extend `depth` metres along z.
    `size` is the font size in metres. `font` is a TrueType or OpenType file within `Effects.files`. The
    default font has little more than ASCII. A text that is blank, has more than 1,000 characters, or has a
    character that the font lacks, is a failure.
    """

    in_ = In(str)
    out = Out(Mesh)

    class Config(Settings, frozen=True):
        size: Positive = 0.1
        depth: Positive = 0.01
        font: str | None = None

    def compute(self, tick: Tick[Any]) -> Mesh:
        scale = self._scale
        solids = []
        size_bytes = 0
        for polygon in self._lay_out(tick[self.in_]):
            # In the units of the font, because trimesh merges vertices within a fixed distance.
            large = shapely.transform(polygon, lambda points: (points / scale).round(6))
            solid = trimesh.creation.extrude_polygon(large, 1, engine="earcut")
            check_size(size_bytes := size_bytes + 12 * (len(solid.vertices) + len(solid.faces)))
            solids.append(solid)
        whole: Any = trimesh.util.concatenate(solids)
        return Mesh.of(whole.vertices * (scale, scale, self.config.depth), whole.faces)


class TextField(FontFunction):
    """Turns each text into a signed distance field, for example to engrave it with `model.sdf_combine`.

    The position, parameters and failures are those of `model.text`. An outline of more than 20,000 points,
    which is about 200 characters, is also a failure. The text counts as one shape. To keep its strokes,
    `model.sdf_mesh` needs samples that are at most a twentieth of `size` apart.
    """

    in_ = In(str)
    out = Out(DistanceField)
    Config = Text.Config

    def compute(self, tick: Tick[Any]) -> DistanceField:
        return DistanceField((Extrusion(outline_of(self._lay_out(tick[self.in_])), self.config.depth),))
