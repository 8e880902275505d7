"""The record that shader nodes exchange."""

from collections.abc import Mapping
from typing import Annotated, Final, Literal, TypeAlias

import msgspec
from msgspec.structs import replace

from meshfold_media.parameters import Finite, Vector
from meshfold_media.shader.operations import ATTRIBUTES, OPERATIONS

NODES_MAX: Final = 256
IMAGES_MAX: Final = 4
IMAGE_SIDE_MAX: Final = 2048

# Not `Vector`: msgspec 0.23 crashes on a union of a bounded number and a tuple of fixed length.
Triple: TypeAlias = Annotated[tuple[Finite, ...], msgspec.Meta(min_length=3, max_length=3)]
Value: TypeAlias = (
    Finite
    | Triple
    | Annotated[str, msgspec.Meta(pattern=rf"^(#[0-9a-fA-F]{{6}}|{'|'.join(ATTRIBUTES)})$(?!\n)")]
)
Encoding: TypeAlias = Literal["srgb", "linear"]


class Texture(msgspec.Struct, frozen=True):
    """An image, as rows of RGBA bytes from the top."""

    width: int
    height: int
    encoding: Encoding
    rgba: bytes

    def __post_init__(self) -> None:
        if not all(1 <= side <= IMAGE_SIDE_MAX for side in (self.width, self.height)):
            raise ValueError(f"each side of an image must have 1 to {IMAGE_SIDE_MAX} pixels; resize it")
        if len(self.rgba) != 4 * self.width * self.height:
            raise ValueError("an image must have four bytes for each pixel")


class Node(msgspec.Struct, frozen=True):
    """A `constant` with a value, `pixels` with a texture, or an operation on the nodes at some indices."""

    operation: str
    inputs: tuple[int, ...] = ()
    value: Vector = (0.0, 0.0, 0.0)
    texture: Texture | None = None


class Shader(msgspec.Struct, frozen=True):
    """Describes how a value or a material is computed at each point of a surface. It contains no code.

    :param nodes: each after its inputs. The last one is the result
    :raises ValueError: if there are more than 256 nodes or 4 images, or a node does not fit its operation
    """

    nodes: tuple[Node, ...]

    def __post_init__(self) -> None:
        if not 1 <= len(self.nodes) <= NODES_MAX:
            raise ValueError(f"a shader must have 1 to {NODES_MAX} nodes, including its constants")
        if sum(node.texture is not None for node in self.nodes) > IMAGES_MAX:
            raise ValueError(f"a shader can have at most {IMAGES_MAX} images")
        for index, node in enumerate(self.nodes):
            _check(node, self.nodes[:index])

    @classmethod
    def of(cls, value: Value) -> Shader:
        """Create the shader of one value, for example to publish a measurement to the input of a node.

        :param value: a number, three numbers, an sRGB colour as `#rrggbb`, or the name of an attribute
        :raises ValueError: if the text is neither, or a number is not between -1e9 and 1e9
        """
        if isinstance(value, str):
            if not value.startswith("#"):
                return cls((Node(value),))
            x, y, z = (_linear(byte / 255) for byte in bytes.fromhex(value[1:]))
        else:
            x, y, z = map(float, value if isinstance(value, tuple | list) else [value] * 3)
        return cls((Node("constant", value=(x, y, z)),))


def apply(operation: str, inputs: Mapping[str, Shader]) -> Shader:
    """Return an operation on some inputs, and on the defaults of the others. Equal nodes are shared."""
    indices: dict[Node, int] = {}
    results: list[int] = []
    for name, default in OPERATIONS[operation].inputs.items():
        moved: list[int] = []
        for node in (inputs.get(name) or Shader.of(default)).nodes:
            renumbered = replace(node, inputs=tuple(moved[index] for index in node.inputs))
            moved.append(indices.setdefault(renumbered, len(indices)))
        results.append(moved[-1])
    return Shader((*indices, Node(operation, tuple(results))))


def _check(node: Node, earlier: tuple[Node, ...]) -> None:
    if node.operation not in OPERATIONS and node.operation not in ("constant", "pixels"):
        raise ValueError(f"there is no operation {node.operation[:100]!r}")
    if not all(abs(component) <= 1e9 for component in node.value):
        raise ValueError("a constant must be between -1e9 and 1e9")
    if (node.operation == "pixels") != (node.texture is not None):
        raise ValueError("`pixels` needs a texture, and no other operation has one")
    names = OPERATIONS[node.operation].inputs if node.operation in OPERATIONS else {}
    if len(node.inputs) != len(names) or not all(0 <= index < len(earlier) for index in node.inputs):
        raise ValueError(f"`{node.operation}` needs {len(names)} earlier nodes as its inputs")
    for name, index in zip(names, node.inputs, strict=True):
        source = earlier[index].operation
        if source == "material" or (source == "pixels") != (name == "image"):
            raise ValueError(f"`{source}` cannot be the input `{name}` of `{node.operation}`")


def _linear(srgb: float) -> float:
    """Decode a component of a colour, as in IEC 61966-2-1."""
    return srgb / 12.92 if srgb <= 0.04045 else ((srgb + 0.055) / 1.055) ** 2.4
