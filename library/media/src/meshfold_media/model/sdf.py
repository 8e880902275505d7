"""Signed distance fields, as trees of shapes and operations. The distance is negative inside a solid.

See Hart, "Sphere Tracing" (1996). Some shapes and all deformations give an estimate of the distance, with the
exact sign.
"""

from collections.abc import Callable
from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec
import numpy
from numpy.linalg import norm
from scipy.spatial.transform import Rotation

from meshfold_media.model.noise import FractalNoise
from meshfold_media.model.outlines import Outline, signed_distance
from meshfold_media.parameters import Extent, Finite, NonNegative, Positive, Settings, Vector
from meshfold_media.records import Array

STEPS_MAX: Final = 64
OUTLINE_POINTS_MAX: Final = 20_000

Copies: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=1_000_000)]
#: Maps points of shape (n, 3) to distances of shape (n,).
Distance: TypeAlias = Callable[[Array], Any]


def _outside_of(excess: Array) -> Any:
    """Return the distance to a solid, from the distances to its perpendicular faces."""
    return norm(numpy.maximum(excess, 0), axis=1) + numpy.minimum(excess.max(axis=1), 0)


class Shape(Settings, frozen=True, tag=True):
    """See the template `model.sdf_shape`."""

    shape: Literal["sphere", "box", "ellipsoid", "cylinder", "cone", "torus", "capsule", "plane"] = "sphere"
    radius: Positive = 1.0
    second_radius: Positive | None = None
    height: Positive = 1.0
    size: Extent = (1.0, 1.0, 1.0)
    start: Vector = (0.0, 0.0, 0.0)
    end: Vector = (0.0, 1.0, 0.0)
    grow: Finite = 0.0

    def __post_init__(self) -> None:
        if self.start == self.end:
            raise ValueError("start and end must differ")

    def distance(self, points: Array) -> Any:
        radial = norm(points[:, ::2], axis=1)
        y = points[:, 1]
        half = numpy.divide(self.size, 2)
        axis = numpy.subtract(self.end, self.start)
        radius = self.radius
        height = self.height
        match self.shape:
            case "sphere":
                distance = norm(points, axis=1) - radius
            case "box":
                distance = _outside_of(numpy.abs(points) - half)
            case "ellipsoid":
                distance = (norm(points / half, axis=1) - 1) * half.min()
            case "cylinder":
                distance = _outside_of(numpy.column_stack((radial - radius, numpy.abs(y) - height / 2)))
            case "cone":
                side = (radial * height + (y - height / 2) * radius) / numpy.hypot(radius, height)
                distance = numpy.maximum(side, -y - height / 2)
            case "torus":
                distance = numpy.hypot(radial - radius, y) - (self.second_radius or radius / 4)
            case "capsule":
                along = numpy.clip((points - self.start) @ axis / (axis @ axis), 0, 1)
                distance = norm(points - self.start - along[:, None] * axis, axis=1)
                distance -= radius + along * ((self.second_radius or radius) - radius)
            case "plane":
                distance = (points - self.start) @ axis / norm(axis)
        return distance - self.grow


class Extrusion(Settings, frozen=True, tag=True):
    """An outline in the xy plane that extends `depth` metres along z. See the template `model.sdf_text`."""

    outline: Outline
    depth: Positive

    def __post_init__(self) -> None:
        if not self.outline:
            raise ValueError("the outline is empty; use a text that is not blank")
        if sum(map(len, self.outline)) > OUTLINE_POINTS_MAX:
            raise ValueError(f"an outline can have at most {OUTLINE_POINTS_MAX} points; use a shorter text")

    def distance(self, points: Array) -> Any:
        along = numpy.abs(points[:, 2] - self.depth / 2) - self.depth / 2
        return _outside_of(numpy.column_stack((signed_distance(self.outline, points[:, :2]), along)))


class Transform(Settings, frozen=True, tag=True):
    """See the template `model.sdf_transform`."""

    operation: Literal[
        "translate", "rotate", "scale", "mirror", "repeat", "twist", "bend", "grow", "shell", "displace"
    ]
    by: Vector = (1.0, 1.0, 1.0)
    amount: Finite = 0.1
    copies: tuple[Copies, Copies, Copies] = (1, 0, 0)
    noise: FractalNoise | None = None

    def __post_init__(self) -> None:
        if self.operation in ("scale", "repeat") and min(self.by) <= 0:
            raise ValueError(f"to {self.operation}, all numbers of `by` must be positive")

    def distance(self, points: Array, solid: Distance) -> Any:
        match self.operation:
            case "grow":
                return solid(points) - self.amount
            case "shell":
                return numpy.abs(solid(points)) - self.amount / 2
            case "displace":
                return solid(points) + self.amount * (self.noise or FractalNoise()).sample(points)
            case "scale":
                return solid(points / self.by) * min(self.by)
            case _:
                return solid(self._source_of(points))

    def _source_of(self, points: Array) -> Any:
        """Return where the points were before the solid was moved."""
        match self.operation:
            case "translate":
                return points - self.by
            case "rotate":
                return Rotation.from_euler("XYZ", self.by).apply(points, inverse=True)
            case "mirror":
                return numpy.where(self.by, numpy.abs(points), points)
            case "repeat":
                return (
                    points
                    - numpy.clip((points / self.by).round(), numpy.negative(self.copies), self.copies)
                    * self.by
                )
            case "twist":
                return Rotation.from_euler("y", -self.amount * points[:, 1:2]).apply(points)
            case _:
                return Rotation.from_euler("z", self.amount * points[:, :1]).apply(points)


class Combination(Settings, frozen=True, tag=True):
    """See the template `model.sdf_combine`."""

    operation: Literal["union", "intersection", "difference"] = "union"
    smoothness: NonNegative = 0.0

    def distance(self, points: Array, first: Distance, second: Distance) -> Any:
        sign = 1 if self.operation == "union" else -1
        a = sign * first(points)
        b = (-1 if self.operation == "intersection" else 1) * second(points)
        width = max(self.smoothness, 1e-12)
        return sign * (numpy.minimum(a, b) - numpy.maximum(width - numpy.abs(a - b), 0) ** 2 / (4 * width))


class DistanceField(msgspec.Struct, frozen=True):
    """A solid, as its shapes and operations in postfix order.

    :raises ValueError: if the steps do not result in exactly one solid, or there are too many
    """

    steps: tuple[Shape | Extrusion | Transform | Combination, ...]

    def __post_init__(self) -> None:
        if len(self.steps) > STEPS_MAX:
            raise ValueError(f"a distance field can have at most {STEPS_MAX} shapes and operations")
        self.function()

    def function(self) -> Distance:
        """Return the function that evaluates the field."""
        stack: list[Distance] = []
        for step in self.steps:
            first = len(stack) - {Shape: 0, Extrusion: 0, Transform: 1, Combination: 2}[type(step)]
            if first < 0:
                raise ValueError("an operation of the distance field has too few operands")
            stack[first:] = [_bind(step.distance, stack[first:])]
        if len(stack) != 1:
            raise ValueError("a distance field must describe exactly one solid")
        return stack[0]


def _bind(distance: Callable[..., Any], operands: list[Distance]) -> Distance:
    return lambda points: distance(points, *operands)
