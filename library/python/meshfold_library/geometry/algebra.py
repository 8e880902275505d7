"""Templates for vector, rotation and matrix arithmetic.

Each template has a table of operations, from which the parameter `do` selects one. The operation determines
the types of the ports.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, Final, Literal, NamedTuple

import numpy
from scipy.spatial.transform import Rotation

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.errors import EncodeError, WiringError
from meshfold_core.schema import Schema
from meshfold_library.parameters import Finite, Settings
from meshfold_library.records import Array

__all__ = ("Matrix", "Rotate", "Vector", "rotations_of")

_TYPES: Final = {
    "numbers": Schema.tensor("float64", 1),
    "vectors": Schema.tensor("float64", (None, 3)),
    "rotations": Schema.tensor("float64", (None, 4)),
    "matrices": Schema.tensor("float64", (None, 4, 4)),
}


class _Operation(NamedTuple):
    """The types of the inputs and then the output, and a function of the parameters and the inputs."""

    types: str
    function: Callable[..., Any]


class _TensorOperation(Actor):
    wait = "zip"
    described_ports = ("a tensor, b tensor", "out tensor")
    operations: ClassVar[dict[str, _Operation]]

    @functools.cached_property
    def _constants(self) -> list[Array]:
        """The parameter `b` as a list of one value, or an empty list."""
        *inputs, _ = self.operations[self.config.do].types.split()
        if self.config.b is None:
            return []
        try:
            constant = numpy.array([self.config.b], "float64")
            _TYPES[inputs[1]].encode(constant)
        except IndexError, ValueError, TypeError, EncodeError:
            wanted = f"one of the {inputs[1]}" if len(inputs) > 1 else "left out"
            raise WiringError(f"for {self.config.do}, b must be {wanted}", item="b") from None
        return [constant]

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        *inputs, output = self.operations[self.config.do].types.split()
        self._inputs = ("a", "b")[: len(inputs) - len(self._constants)]
        ports: dict[str, In[Any] | Out[Any]] = {
            name: In(_TYPES[kind]) for name, kind in zip(self._inputs, inputs, strict=False)
        }
        return ports | {"out": Out(_TYPES[output])}

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)

    def run(self, tick: Tick[None]) -> None:
        operands = [tick[name] for name in self._inputs]
        tick.done(out=self.operations[self.config.do].function(self.config, *operands, *self._constants))


def _dot(a: Array, b: Array) -> Array:
    products: Array = numpy.vecdot(a, b)
    return products


def _unit(a: Array) -> Array:
    lengths = numpy.linalg.norm(a, axis=1, keepdims=True)
    if not lengths.all():
        raise ValueError("a vector of length 0 has no direction")
    units: Array = a / lengths
    return units


class Vector(_TensorOperation):
    """Applies the operation `do` to vectors of shape (n, 3).

    `add`, `subtract`, `cross`, `lerp` and `reflect` return vectors. `lerp` interpolates from a at `t=0` to b
    at `t=1`, and `reflect` mirrors a in the plane whose normal is b. `dot` and `distance` return numbers of
    shape (n,). `length`, `normalize` and `scale` (by `t`) use only the input a.

    A single vector is broadcast against the other operand. If you set the parameter `b`, it is used as a
    constant and the input b does not exist.
    """

    example: ClassVar[dict[str, Any]] = {"do": "cross", "b": [0, 0, 1]}
    operations: ClassVar[dict[str, _Operation]] = {
        "add": _Operation("vectors vectors vectors", lambda _, a, b: a + b),
        "subtract": _Operation("vectors vectors vectors", lambda _, a, b: a - b),
        "cross": _Operation("vectors vectors vectors", lambda _, a, b: numpy.cross(a, b)),
        "lerp": _Operation("vectors vectors vectors", lambda config, a, b: a + (b - a) * config.t),
        "reflect": _Operation(
            "vectors vectors vectors", lambda _, a, b: a - 2 * _dot(a, _unit(b))[:, None] * _unit(b)
        ),
        "dot": _Operation("vectors vectors numbers", lambda _, a, b: _dot(a, b)),
        "distance": _Operation("vectors vectors numbers", lambda _, a, b: numpy.linalg.norm(a - b, axis=1)),
        "length": _Operation("vectors numbers", lambda _, a: numpy.linalg.norm(a, axis=1)),
        "normalize": _Operation("vectors vectors", lambda _, a: _unit(a)),
        "scale": _Operation("vectors vectors", lambda config, a: a * config.t),
    }

    class Config(Settings, frozen=True):
        """The parameters."""

        do: Literal[
            "add", "subtract", "cross", "lerp", "reflect", "dot", "distance", "length", "normalize", "scale"
        ]
        b: list[Any] | None = None
        t: Finite = 0.5


def rotations_of(quaternions: Array) -> Any:
    """Return rotations for quaternions that may be read-only. Raises `ValueError` if one is zero or NaN."""
    return Rotation.from_quat(quaternions.copy())


def _slerp(config: Any, a: Array, b: Array) -> Array:
    first = rotations_of(a)
    between: Array = (
        first * Rotation.from_rotvec((first.inv() * rotations_of(b)).as_rotvec() * config.t)
    ).as_quat()
    return between


class Rotate(_TensorOperation):
    """Applies the operation `do` to rotations, which are (x, y, z, w) quaternions of shape (n, 4).

    `from_euler` and `to_euler` convert from and to Euler angles of shape (n, 3) about `axes`. Lowercase axes
    are extrinsic (fixed), and uppercase axes are intrinsic. Angles are in radians unless `degrees` is set.
    `multiply` returns the rotation that applies b first and then a. `slerp` interpolates between a and b at
    `t`. `invert` uses only the input a. `apply` rotates the vectors b.

    A single value is broadcast against the other operand. If you set the parameter `b`, it is used as a
    constant and the input b does not exist.
    """

    example: ClassVar[dict[str, Any]] = {"do": "from_euler", "degrees": True}
    operations: ClassVar[dict[str, _Operation]] = {
        "from_euler": _Operation(
            "vectors rotations",
            lambda config, a: Rotation.from_euler(config.axes, a.copy(), config.degrees).as_quat(),
        ),
        "to_euler": _Operation(
            "rotations vectors",
            lambda config, a: rotations_of(a).as_euler(config.axes, config.degrees, suppress_warnings=True),
        ),
        "multiply": _Operation(
            "rotations rotations rotations", lambda _, a, b: (rotations_of(a) * rotations_of(b)).as_quat()
        ),
        "slerp": _Operation("rotations rotations rotations", _slerp),
        "invert": _Operation("rotations rotations", lambda _, a: rotations_of(a).inv().as_quat()),
        "apply": _Operation("rotations vectors vectors", lambda _, a, b: rotations_of(a).apply(b.copy())),
    }

    class Config(Settings, frozen=True):
        """The parameters."""

        do: Literal["from_euler", "to_euler", "multiply", "slerp", "invert", "apply"]
        b: list[Any] | None = None
        t: Finite = 0.5
        axes: str = "xyz"
        degrees: bool = False

        def __post_init__(self) -> None:
            Rotation.from_euler(self.axes, [0, 0, 0])


def _matrices(count: int, rows: Any, columns: Any, values: Array) -> Array:
    matrices = numpy.tile(numpy.eye(4), (count, 1, 1))
    matrices[:, rows, columns] = values
    return matrices


def _apply(_: object, a: Array, b: Array) -> Array:
    moved = (a[:, :, :3] @ b[:, :, None])[:, :, 0] + a[:, :, 3]
    if not moved[:, 3].all():
        raise ValueError("a point is projected to infinity")
    points: Array = moved[:, :3] / moved[:, 3:]
    return points


class Matrix(_TensorOperation):
    """Applies the operation `do` to homogeneous transformation matrices of shape (n, 4, 4).

    `translation` and `scaling` build matrices from vectors, and `rotation` builds them from quaternions.
    `multiply` returns the transformation that applies b first and then a. `invert` uses only the input a.
    `apply` transforms the points b.

    A single value is broadcast against the other operand. If you set the parameter `b`, it is used as a
    constant and the input b does not exist.
    """

    example: ClassVar[dict[str, Any]] = {"do": "apply", "b": [1, 0, 0]}
    operations: ClassVar[dict[str, _Operation]] = {
        "translation": _Operation("vectors matrices", lambda _, a: _matrices(len(a), slice(3), 3, a)),
        "scaling": _Operation("vectors matrices", lambda _, a: _matrices(len(a), [0, 1, 2], [0, 1, 2], a)),
        "rotation": _Operation(
            "rotations matrices",
            lambda _, a: _matrices(len(a), slice(3), slice(3), rotations_of(a).as_matrix()),
        ),
        "multiply": _Operation("matrices matrices matrices", lambda _, a, b: a @ b),
        "invert": _Operation("matrices matrices", lambda _, a: numpy.linalg.inv(a)),
        "apply": _Operation("matrices vectors vectors", _apply),
    }

    class Config(Settings, frozen=True):
        """The parameters."""

        do: Literal["translation", "scaling", "rotation", "multiply", "invert", "apply"]
        b: list[Any] | None = None
