"""The records that the templates exchange. Coordinates are right-handed with y up, as in glTF."""

from typing import Annotated, Any, Literal, TypeAlias

import msgspec
import numpy

from meshfold.core import Schema
from meshfold_media.parameters import Color, Finite, NonNegative, Ratio, Vector

Array: TypeAlias = numpy.ndarray[Any, Any]


class Mesh(msgspec.Struct, frozen=True):
    """A triangle mesh.

    :param vertices: a float32 array of shape (n, 3), in metres
    :param faces: an int32 array of shape (m, 3), with the indices of each triangle's vertices. They are
        counter-clockwise when seen from outside
    :param colors: a float32 array of shape (n, 3), with the linear RGB colour of each vertex from 0 to 1.
        It is empty if the mesh has no colours
    :raises ValueError: if there is no triangle, an index or a colour is out of range, a coordinate is not
        finite, or the numbers of colours and vertices differ
    """

    vertices: Annotated[Array, Schema.tensor("float32", (None, 3))]
    faces: Annotated[Array, Schema.tensor("int32", (None, 3))]
    colors: Annotated[Array, Schema.tensor("float32", (None, 3))] = msgspec.field(
        default_factory=lambda: numpy.empty((0, 3), "float32")
    )

    def __post_init__(self) -> None:
        if not self.faces.size:
            raise ValueError("the mesh has no triangles")
        if self.faces.min() < 0 or self.faces.max() >= len(self.vertices):
            raise ValueError("a triangle refers to a vertex that does not exist")
        if not numpy.isfinite(self.vertices).all():
            raise ValueError("a vertex is not finite")
        if self.colors.size and not (
            self.colors.shape == self.vertices.shape and 0 <= self.colors.min() <= self.colors.max() <= 1
        ):
            raise ValueError("each vertex needs a colour of three numbers from 0 to 1")

    @classmethod
    def of(cls, vertices: Any, faces: Any, colors: Any = ()) -> Mesh:
        """Create a mesh from lists, or from arrays of any numeric type."""
        return cls(
            numpy.ascontiguousarray(vertices, "float32"),
            numpy.ascontiguousarray(faces, "int32"),
            numpy.ascontiguousarray(colors if len(colors) else numpy.empty((0, 3)), "float32"),
        )


class HeightMap(msgspec.Struct, frozen=True):
    """Heights on a regular grid.

    :param heights: a float32 array of shape (rows, columns), normally from 0 to 1
    :raises ValueError: if the grid is smaller than 2 by 2, or a height is not finite
    """

    heights: Annotated[Array, Schema.tensor("float32", 2)]

    def __post_init__(self) -> None:
        if min(self.heights.shape) < 2 or not numpy.isfinite(self.heights).all():
            raise ValueError("a height map needs at least 2 by 2 heights, which must be finite")


class Glyph(msgspec.Struct, frozen=True):
    """Where a character is in the image of `model.glyph_atlas`, and how to place it. All are in pixels.

    :param x: the first column of its rectangle
    :param y: the first row of its rectangle
    :param width: of the rectangle, 0 for a space
    :param height: of the rectangle, 0 for a space
    :param left: from the pen to the left of the rectangle
    :param top: from the baseline down to the top of the rectangle, so it is usually negative
    :param advance: how far the pen moves after it
    """

    x: int
    y: int
    width: int
    height: int
    left: int
    top: int
    advance: float


class Clip(msgspec.Struct, frozen=True):
    """A position in an animation clip.

    :param time: in seconds. The clip loops
    :param weight: its share among the clips of its layer. Below a total of 1, the lower layers or the rest
        pose get the remainder
    :param layer: layers are applied in ascending order
    :param mask: the bones that it moves, with their descendants, as `OBJECT/NAME`. By default it moves all
    :param mode: `add` adds its weighted change since its first frame, after the layer has been blended
    """

    time: NonNegative
    weight: Ratio = 1.0
    layer: int = 0
    mask: tuple[str, ...] = ()
    mode: Literal["blend", "add"] = "blend"


class SceneState(msgspec.Struct, frozen=True):
    """How one frame differs from the scene's parameters. It does not depend on earlier frames.

    Each key is the name of an object, or `OBJECT/NAME` for a node, bone or clip in the file of an object.

    :param joints: angles in radians, by which objects turn around their `axis`
    :param positions: in metres, relative to the parent
    :param rotations: quaternions as (x, y, z, w), relative to the parent
    :param colors: as `#rrggbb`, for objects that are not loaded from a file
    :param clips: the clips to blend. They are applied before the other fields
    :param time: in seconds, for animated materials. They get 7 digits of it, so count from a recent start
    """

    joints: dict[str, Finite] = msgspec.field(default_factory=dict)
    positions: dict[str, Vector] = msgspec.field(default_factory=dict)
    rotations: dict[str, tuple[Finite, Finite, Finite, Finite]] = msgspec.field(default_factory=dict)
    colors: dict[str, Color] = msgspec.field(default_factory=dict)
    clips: dict[str, Clip] = msgspec.field(default_factory=dict)
    time: Finite = 0.0
