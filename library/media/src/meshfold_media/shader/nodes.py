"""The templates from which a material is built."""

import dataclasses
import itertools
from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, TypeAlias

import msgspec
from msgspec.structs import asdict

from meshfold.actors import Actor, In, Out, Tick, Var
from meshfold.library import Image
from meshfold_media.images import to_pillow
from meshfold_media.parameters import Finite, Settings
from meshfold_media.shader.expression import Encoding, Node, Shader, Texture, Value, apply
from meshfold_media.shader.operations import GENERAL

Stops: TypeAlias = Annotated[tuple[tuple[Finite, Value], ...], msgspec.Meta(min_length=1, max_length=32)]


class NodeActor(Actor, ABC):
    """Builds shaders from the latest values of its connected inputs, and from parameters for the others."""

    trigger = In[Any](Var("trigger"))

    @dataclasses.dataclass
    class State:
        inputs: tuple[tuple[str, Shader], ...] = ()
        connected: tuple[str, ...] = ()

    @abstractmethod
    def values(self) -> Mapping[str, Value]:
        """Return the inputs that take a `Shader`, with their values if they are not connected."""

    @abstractmethod
    def build(self, inputs: dict[str, Shader]) -> dict[str, Shader]:
        """Return the result for each output."""

    def received(self, value: Any) -> Shader:
        """Return the value of an input as a shader."""
        shader: Shader = value
        return shader

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        self.optional_inputs = ("trigger", *self.values())
        return {**{name: In(Shader) for name in self.values()}, **super().ports()}

    def start(self, tick: Tick[Any]) -> None:
        self._forget_disconnected(tick.state)
        if "trigger" not in self.wiring.connected:
            self._emit(tick)

    def run(self, tick: Tick[Any]) -> None:
        self._forget_disconnected(tick.state)
        if tick.port != "trigger":
            received = {tick.port: self.received(tick[str(tick.port)])}
            tick.state.inputs = tuple((dict(tick.state.inputs) | received).items())
        self._emit(tick)
        tick.done()

    def _forget_disconnected(self, state: State) -> None:
        if removed := set(state.connected) - self.wiring.connected:
            state.inputs = tuple((name, shader) for name, shader in state.inputs if name not in removed)
        state.connected = tuple(sorted(self.wiring.connected))

    def _emit(self, tick: Tick[Any]) -> None:
        inputs = {
            name: Shader.of(value)
            for name, value in self.values().items()
            if name not in self.wiring.connected
        } | dict(tick.state.inputs)
        needed = {name for name, port in self.ports().items() if isinstance(port, In)} - {"trigger"}
        if needed <= inputs.keys():
            for port, shader in self.build(inputs).items():
                tick.emit(port, shader)


class Apply(NodeActor):
    """One operation of a material, which `scene.render` computes for each pixel.

    Its inputs depend on the `operation`. `values` sets those that are not connected, each to a number, three
    numbers, a colour `#rrggbb`, or the name of an attribute. All results have three components: a number is
    repeated, and the mean is used where one number is needed. Colours are converted to linear RGB.

    Like all templates of this family, it emits as soon as each connected input has a value, and again for
    each new value or `trigger`. A material can have 256 operations and constants.

    The attributes are operations without inputs:

    - `position` in metres and `normal` are relative to the object, so a pattern moves with it.
    - `world_position`, `world_normal` and `view`, which points to the camera, are relative to the scene.
    - `uv` starts at the top left of an image. `time` is that of the `SceneState`.
    - `vertex_color` is white if the mesh has none. `object_color` is that times the object's `color`.

    Arithmetic follows WGSL, and `a` and `b` are 0 by default:

    - Of `a`: `value` (unchanged), `negate`, `invert` (1 - a), `abs`, `sign`, `floor`, `ceil`, `fract`, `sin`,
      `cos`, `tan`, `asin`, `acos`, `exp`, `log`, `sqrt`, `smoothstep`, `length` and `normalize`.
    - Of `a` and `b`: `add`, `subtract`, `multiply`, `divide`, `modulo`, `power`, `min`, `max`, `atan2`,
      `step`, `dot`, `cross`, `distance` and `reflect`. Division by 0 gives 0. `sqrt` and `power` ignore the
      sign of `a`, and `asin`, `acos` and `log` limit it to their domain.
    - `clamp` limits `a` to `min` (0) and `max` (1). `combine` makes a vector of `x`, `y` and `z`.
    - `map_range` maps `a` linearly from `from_min` (0) and `from_max` (1) to `to_min` (0) and `to_max` (1).
    - `transform` adds `offset` to `vector` (`position`), multiplies by `scale`, and turns by `rotation`
      radians around x, then y, then z.
    - `mix` goes from `a` to `b` (1) by `factor` (0.5). `mix_add`, `mix_subtract`, `mix_multiply`,
      `mix_darken`, `mix_lighten`, `mix_difference`, `mix_screen` and `mix_overlay` go to that blend of both.

    Patterns are functions of `vector` (`position`) times `scale` (1), and go from 0 to 1 by default:

    - `checker` has unit cubes of `a` and `b`. `brick` has bricks of 1 by 0.5 in x and y, with colours between
      `a` and `b`, and joints of `mortar` that are `mortar_size` (0.02) wide.
    - `bands` along x and `rings` are sine waves of period 1, which noise shifts by up to `distortion` (0).
    - `gradient_linear`, `gradient_quadratic` and `gradient_easing` rise along x, `gradient_diagonal` along x
      and y, `gradient_spherical` towards the origin, and `gradient_radial` around z.
    - `noise` is value noise with `detail` (2, at most 8) further octaves, each `roughness` (0.5) times as
      strong as the last. In `musgrave`, that factor is 0.5 to the power of `dimension` (2).
    - `voronoi` is the distance to the nearest point of a grid, which is disturbed by `randomness` (1).

    `fresnel` is the reflectance for the refractive index `ior` (1.5), after Schlick (1994). `bump` makes a
    normal from a `height` in metres, and `normal_map` from a `color` and `uv` as in glTF. Both have a
    `strength` (1).
    """

    out = Out(Shader)
    example: ClassVar[dict[str, Any]] = {"operation": "checker", "values": {"scale": 4, "b": "#f0c020"}}

    class Config(Settings, frozen=True):
        operation: str
        values: dict[str, Value] | None = None

        def __post_init__(self) -> None:
            if self.operation not in GENERAL:
                raise ValueError(f"there is no operation {self.operation[:100]!r}; use: {', '.join(GENERAL)}")
            inputs = GENERAL[self.operation].inputs
            for name in self.values or ():
                if name not in inputs:
                    raise ValueError(f"`{self.operation}` has no input {name[:100]!r}; it has {list(inputs)}")

    def values(self) -> Mapping[str, Value]:
        return {**GENERAL[self.config.operation].inputs, **(self.config.values or {})}

    def build(self, inputs: dict[str, Shader]) -> dict[str, Shader]:
        operation = self.config.operation
        return {"out": inputs["a"] if operation == "value" else apply(operation, inputs)}


class Constant(Actor):
    """Turns each measurement into a `Shader`, for the input of another node or of `scene.render`.

    It takes a value as in `shader.node`, such as a number, three numbers or a colour `#rrggbb`. Anything
    else is a failure, and so is a number that is not between -1e9 and 1e9. The material then stays as it is.
    """

    in_ = In[Any](Var("value"))
    out = Out(Shader)

    class Config(Settings, frozen=True):
        pass

    def run(self, tick: Tick[Any]) -> None:
        tick.done(out=Shader.of(msgspec.convert(tick[self.in_], Value)))


class Separate(NodeActor):
    """Splits a vector or a colour into its components. The parameter applies if `vector` is not connected."""

    vector = In(Shader)
    x = Out(Shader)
    y = Out(Shader)
    z = Out(Shader)

    class Config(Settings, frozen=True):
        vector: Value = "position"

    def values(self) -> Mapping[str, Value]:
        return asdict(self.config)

    def build(self, inputs: dict[str, Shader]) -> dict[str, Shader]:
        return {axis: apply(axis, {"a": inputs["vector"]}) for axis in "xyz"}


class Ramp(NodeActor):
    """Maps a number, such as a temperature, to a colour. The number is 0.5 if `in` is not connected.

    `stops` are pairs of a number and a colour, in ascending order. Colours are interpolated in linear RGB,
    and are constant beyond both ends. Two stops with the same number make a sharp edge.
    """

    in_ = In(Shader)
    out = Out(Shader)

    class Config(Settings, frozen=True):
        stops: Stops = ((0.0, "#000000"), (1.0, "#ffffff"))

        def __post_init__(self) -> None:
            if any(low[0] > high[0] for low, high in itertools.pairwise(self.stops)):
                raise ValueError("the stops must be in ascending order")

    def values(self) -> Mapping[str, Value]:
        return {"in": 0.5}

    def build(self, inputs: dict[str, Shader]) -> dict[str, Shader]:
        result = Shader.of(self.config.stops[0][1])
        for (low, _), (high, color) in itertools.pairwise(self.config.stops):
            span = Shader.of((low, high, 0))
            result = apply(
                "ramp_segment", {"a": result, "b": Shader.of(color), "at": inputs["in"], "span": span}
            )
        return {"out": result}


class SampleImage(NodeActor):
    """Puts the latest `image` on a surface, and emits its colour on `out` and its opacity on `alpha`.

    The image repeats in each unit of `vector` times `scale`. For the `flat` projection, `vector` is `uv`
    unless it is connected. `triplanar` needs no texture coordinates: `vector` is `position`, and the image is
    projected along each axis, weighted by the fourth power of the normal. Use the `linear` encoding for data
    such as a normal map. A material can have 4 images of up to 2048 by 2048 pixels, if they fit in one event.
    """

    image = In(Image)
    vector = In(Shader)
    scale = In(Shader)
    out = Out(Shader)
    alpha = Out(Shader)

    class Config(Settings, frozen=True):
        projection: Literal["flat", "triplanar"] = "flat"
        scale: Value = 1.0
        encoding: Encoding = "srgb"

    def values(self) -> Mapping[str, Value]:
        return {
            "vector": "uv" if self.config.projection == "flat" else "position",
            "scale": self.config.scale,
        }

    def received(self, value: Any) -> Shader:
        if not isinstance(value, Image):
            return super().received(value)
        picture = to_pillow(value)
        texture = Texture(picture.width, picture.height, self.config.encoding, picture.tobytes())
        return Shader((Node("pixels", texture=texture),))

    def build(self, inputs: dict[str, Shader]) -> dict[str, Shader]:
        projection = self.config.projection
        return {"out": apply(f"{projection}_rgb", inputs), "alpha": apply(f"{projection}_a", inputs)}


class Material(NodeActor):
    """A material for `scene.render`, in the metallic-roughness model of glTF 2.0.

    Each parameter applies if the input of its name is not connected, and is a value as in `shader.node`.
    The surface glows with `emissive` times `emissive_strength`. `normal` takes the result of `bump` or
    `normal_map`. `occlusion` is the share of ambient light that arrives, `alpha` is the opacity, and `ior` is
    the refractive index, which determines how much a non-metal reflects.
    """

    color = In(Shader)
    metalness = In(Shader)
    roughness = In(Shader)
    emissive = In(Shader)
    emissive_strength = In(Shader)
    normal = In(Shader)
    occlusion = In(Shader)
    alpha = In(Shader)
    ior = In(Shader)
    out = Out(Shader)

    class Config(Settings, frozen=True):
        color: Value = "object_color"
        metalness: Value = 0.0
        roughness: Value = 0.6
        emissive: Value = 0.0
        emissive_strength: Value = 1.0
        normal: Value = "world_normal"
        occlusion: Value = 1.0
        alpha: Value = 1.0
        ior: Value = 1.5

    def values(self) -> Mapping[str, Value]:
        return asdict(self.config)

    def build(self, inputs: dict[str, Shader]) -> dict[str, Shader]:
        return {"out": apply("material", inputs)}
