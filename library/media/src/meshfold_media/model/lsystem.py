"""The template that grows a branching structure from an L-system."""

from typing import Annotated, Any, ClassVar, Final, TypeAlias

import msgspec
import numpy
import trimesh
from scipy.spatial.transform import Rotation

from meshfold.actors import Out, Tick
from meshfold_media.bases import Source
from meshfold_media.parameters import Finite, Positive, Settings, check_size
from meshfold_media.records import Mesh

Symbol: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=1)]
Word: TypeAlias = Annotated[str, msgspec.Meta(max_length=1024)]
Rules: TypeAlias = Annotated[dict[Symbol, Word], msgspec.Meta(max_length=64)]
Iterations: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=32)]

_SYMBOLS_MAX: Final = 500_000
_AXES: Final = {
    "+": (0, 0, 1),
    "-": (0, 0, -1),
    "^": (1, 0, 0),
    "&": (-1, 0, 0),
    "/": (0, 1, 0),
    "\\": (0, -1, 0),
}


class LSystem(Source):
    r"""Grows a branching structure, such as a plant or a network of pipes, from an L-system.

    `rules` replace all symbols of the `axiom` at once, `iterations` times. The result is emitted on `word`,
    and may have 500,000 symbols. It steers a turtle that starts at the origin and heads along its own y axis
    (Prusinkiewicz and Lindenmayer, The Algorithmic Beauty of Plants, 1990):

    - `F` and `G` draw a hexagonal rod of `length` and `radius` metres. `f` and `g` move without drawing.
    - `+` and `-` turn by `angle` radians around its z axis, `^` and `&` around x, and `/` and `\` around y.
    - `[` starts a branch, and `]` returns to its start. Other symbols do nothing.

    It emits for each `trigger`, or once at the start if that is not connected.
    """

    out = Out(Mesh)
    word = Out(str)
    example: ClassVar[dict[str, Any]] = {"rules": {"F": "F[+F]/F[-F]F"}}

    class Config(Settings, frozen=True):
        rules: Rules
        axiom: Word = "F"
        iterations: Iterations = 3
        angle: Finite = 0.44
        length: Positive = 0.1
        radius: Positive = 0.01

        def __post_init__(self) -> None:
            word = self.expand()
            if not {"F", "G"} & set(word):
                raise ValueError("the result draws nothing, because it has no F or G")
            if numpy.cumsum([(symbol == "[") - (symbol == "]") for symbol in word]).min() < 0:
                raise ValueError("the result has a ] without a [ before it")

        def expand(self) -> str:
            word = self.axiom
            for _ in range(self.iterations):
                parts = [self.rules.get(symbol, symbol) for symbol in word]
                if sum(map(len, parts)) > _SYMBOLS_MAX:
                    raise ValueError(f"the result has more than {_SYMBOLS_MAX} symbols; use fewer iterations")
                word = "".join(parts)
            return word

    def compute(self, tick: Tick[Any]) -> Mesh:
        config = self.config
        word = config.expand()
        rod = trimesh.creation.cylinder(config.radius, sections=6, segment=[(0, 0, 0), (0, config.length, 0)])
        check_size(12 * (len(rod.vertices) + len(rod.faces)) * (word.count("F") + word.count("G")))
        turns = {
            symbol: Rotation.from_rotvec(numpy.multiply(axis, config.angle)).as_matrix()
            for symbol, axis in _AXES.items()
        }
        position = numpy.zeros(3)
        frame = numpy.eye(3)
        corners = numpy.asarray(rod.vertices)
        branches = []
        rods = []
        for symbol in word:
            if symbol in "FG":
                rods.append(position + corners @ frame.T)
            if symbol in "FGfg":
                position = position + config.length * frame[:, 1]
            elif symbol in turns:
                frame = frame @ turns[symbol]
            elif symbol == "[":
                branches.append((position, frame))
            elif symbol == "]":
                position, frame = branches.pop()
        tick.emit(self.word, word)
        faces = rod.faces + len(corners) * numpy.arange(len(rods))[:, None, None]
        return Mesh.of(numpy.vstack(rods), faces.reshape(-1, 3))
