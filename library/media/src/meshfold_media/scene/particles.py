"""The template that computes a steady stream of particles."""

import itertools
from typing import Annotated, Any, Final, TypeAlias

import msgspec
import numpy

from meshfold.actors import In, Out, Tick
from meshfold_media.bases import Function
from meshfold_media.parameters import Extent, NonNegative, Seconds, Settings, Vector, check_time
from meshfold_media.records import Mesh

Count: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=100_000)]
Seed: TypeAlias = Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)]

#: An octahedron in the unit cube. Each mirrored axis reverses a triangle.
_CORNERS: Final = numpy.vstack((numpy.eye(3), -numpy.eye(3))) / 2
_FACES: Final = numpy.array(
    [face if sum(face) % 2 else face[::-1] for face in itertools.product((0, 3), (1, 4), (2, 5))]
)


class Particles(Function):
    """Emits a steady stream of particles as a mesh, for each `time` in seconds: sparks, spray, rain or snow.

    Show it as an object of `scene.render` with the shape `input`. There are always `count` octahedra of
    `size` metres. Each starts in a box around the origin with the extents `region`, and again after
    `lifetime`. Its `velocity` in m/s has the standard deviation `spread` along each axis. `gravity` in m/s²
    accelerates it, and it approaches the velocity `wind` at the rate `drag` per second. Particles do not
    collide, and the result depends only on the time and the parameters.
    """

    time = In(float)
    out = Out(Mesh)

    class Config(Settings, frozen=True):
        count: Count = 500
        lifetime: Seconds = 1.0
        size: Extent = (0.02, 0.02, 0.02)
        region: Vector = (0.0, 0.0, 0.0)
        velocity: Vector = (0.0, 4.0, 0.0)
        spread: NonNegative = 0.5
        gravity: Vector = (0.0, -9.81, 0.0)
        wind: Vector = (0.0, 0.0, 0.0)
        drag: NonNegative = 0.0
        seed: Seed = 0

        def __post_init__(self) -> None:
            if any(self.wind) and not self.drag:
                raise ValueError("wind moves the particles only with a `drag` above 0")

    def compute(self, tick: Tick[Any]) -> Mesh:
        config = self.config
        random = numpy.random.default_rng(config.seed)
        index = numpy.arange(config.count)[:, None]
        age = (check_time(tick[self.time]) - index * config.lifetime / config.count) % config.lifetime
        centres = random.uniform(-0.5, 0.5, (config.count, 3)) * config.region
        velocity = random.normal(config.velocity, config.spread, (config.count, 3))
        if config.drag * config.lifetime > 1e-8:
            terminal = numpy.divide(config.gravity, config.drag) + config.wind
            centres += terminal * age - (velocity - terminal) * numpy.expm1(-config.drag * age) / config.drag
        else:
            centres += velocity * age + age**2 / 2 * config.gravity
        vertices = centres[:, None] + _CORNERS * config.size
        return Mesh.of(vertices.reshape(-1, 3), (_FACES + len(_CORNERS) * index[:, None]).reshape(-1, 3))
