"""The parameters of `scene.render`, whose docstring describes them."""

from typing import Annotated, Literal, TypeAlias

import msgspec

from meshfold_media.parameters import Color, Extent, NonNegative, Pixels, Positive, Ratio, Settings, Vector

Name: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z]\w{0,47}$(?!\n)")]


class SceneObject(Settings, frozen=True):
    shape: Literal["box", "sphere", "cylinder", "cone", "billboard", "input"] | None = None
    file: str | None = None
    size: Extent = (1.0, 1.0, 1.0)
    offset: Vector = (0.0, 0.0, 0.0)
    parent: str | None = None
    position: Vector = (0.0, 0.0, 0.0)
    rotation: Vector = (0.0, 0.0, 0.0)
    axis: Vector = (0.0, 0.0, 1.0)
    color: Color = "#cccccc"
    emissive: Color = "#000000"
    metalness: Ratio = 0.0
    roughness: Ratio = 0.6
    material: Name | None = None

    def __post_init__(self) -> None:
        if self.shape and self.file:
            raise ValueError("an object can have a shape or a file, but not both")
        if self.material and not (self.shape or self.file):
            raise ValueError("an object with a material needs a shape or a file")
        if not any(self.axis):
            raise ValueError("the axis must not be zero")


class Camera(Settings, frozen=True):
    position: Vector = (2.0, 2.0, 3.0)
    target: Vector = (0.0, 0.0, 0.0)
    fov: Annotated[float, msgspec.Meta(ge=1, le=170)] = 45.0
    extent: Positive | None = None
    parent: str | None = None

    def __post_init__(self) -> None:
        if self.position == self.target:
            raise ValueError("the position and the target of the camera must differ")


class Light(Settings, frozen=True):
    kind: Literal["ambient", "directional", "point", "spot"]
    color: Color = "#ffffff"
    intensity: NonNegative = 2.0
    position: Vector = (2.0, 5.0, 3.0)
    shadows: bool = False


class Sky(Settings, frozen=True):
    zenith: Color = "#3c78c8"
    horizon: Color = "#d0e0f0"
    ground: Color = "#585450"


class Occlusion(Settings, frozen=True):
    radius: Positive = 0.2
    strength: NonNegative = 1.0


Objects: TypeAlias = Annotated[dict[Name, SceneObject], msgspec.Meta(max_length=1024)]
Lights: TypeAlias = Annotated[tuple[Light, ...], msgspec.Meta(max_length=8)]


class SceneSettings(Settings, frozen=True):
    objects: Objects
    camera: Camera | None = None
    lights: Lights | None = None
    width: Pixels = 640
    height: Pixels = 480
    background: Color = "#202428"
    sky: Sky | None = None
    occlusion: Occlusion | None = None
    bloom: Ratio = 0.0
    exposure: Positive = 1.0
    tone_mapping: Literal["clip", "reinhard", "aces", "exponential"] = "clip"

    def __post_init__(self) -> None:
        if self.sky and self.camera and self.camera.extent:
            raise ValueError("an orthographic camera cannot show a sky; use `background`")
        for item in self.objects.values():
            if item.material in ("in", "out") or item.material in self.objects:
                raise ValueError(f"the material {item.material!r} has the name of a port or an object")
        if {"in", "out"} & self.objects.keys():
            raise ValueError("an object cannot be named `in` or `out`")
        for first in (*(item.parent for item in self.objects.values()), (self.camera or Camera()).parent):
            parent = first
            ancestors = set[str]()
            while parent is not None:
                if parent not in self.objects or parent in ancestors:
                    raise ValueError(f"the parent {parent!r} is not an object, or is its own ancestor")
                ancestors.add(parent)
                parent = self.objects[parent].parent
