"""The template that renders a scene."""

import math
import threading
from collections.abc import Mapping
from typing import Any, ClassVar, Final

import numpy
import pygfx
from pygfx.renderers.wgpu import PhysicalBasedBloomPass
from rendercanvas.offscreen import RenderCanvas

from meshfold.actors import Effects, In, Out, Tick
from meshfold.core.errors import WiringError
from meshfold.library import Image
from meshfold_media.bases import Function
from meshfold_media.records import Mesh, SceneState
from meshfold_media.scene.materials import Materials
from meshfold_media.scene.passes import OcclusionPass, ToneMappingPass
from meshfold_media.scene.scene_graph import SceneGraph
from meshfold_media.scene.settings import Camera, Light, SceneSettings
from meshfold_media.scene.sky import sky_texture
from meshfold_media.shader.expression import Shader

_DEFAULT_LIGHTS: Final = (Light("ambient", intensity=0.8), Light("directional", shadows=True))
_LIGHTS: Final = {
    "ambient": pygfx.AmbientLight,
    "directional": pygfx.DirectionalLight,
    "point": pygfx.PointLight,
    "spot": pygfx.SpotLight,
}
#: All renderers of a process share one device and its caches, which are not thread-safe.
_PYGFX_LOCK: Final = threading.Lock()


class Render(Function):
    """Renders a 3D scene to an RGBA image, for each `SceneState` and each new input mesh or material.

    It needs no display. Without a graphics card, it needs a software Vulkan driver, such as that in Debian's
    `mesa-vulkan-drivers`. Lengths are in metres, y is up, and colours are `#rrggbb`.

    `objects` maps names to objects, which have these optional fields:

    - `shape`: a `box`, `sphere`, `cylinder` or `cone` that fills the unit cube, or `input` for the latest
      mesh on an input with the object's name. Its material has `color`, `emissive`, `metalness` and
      `roughness`. The vertex colours of a mesh multiply `color`. A `billboard` is a unit square that always
      faces the camera and has no shadows, for example for a label.
    - `file`: instead of a shape, a self-contained glTF file within `Effects.files`, with its materials,
      skins, morph targets and animation clips.
    - `material`: the name of an input that takes the result of `shader.material`, or any other `Shader` as
      the colour. It replaces the materials of the shape or file. No frame is rendered before it arrives.
    - `size` and `offset` scale and move the shape or file, but not the object's children.
    - `parent`, `position` and `rotation` place the object. The rotation is in radians around x, y and z.
    - `axis` is what `SceneState.joints` turns it around, by default z.

    A `SceneState` says how one frame differs from these parameters. Its fields are optional. All but `time`
    are keyed by the name of an object, or by `OBJECT/NAME` for a node, bone or clip in its file:

    - `joints`: angles in radians around the `axis`.
    - `positions` in metres, and `rotations` as quaternions (x, y, z, w), both relative to the parent.
    - `colors`: for objects that are not loaded from a file.
    - `clips`: the animations to blend, before the other fields apply. A `Clip` has a `time` in seconds, a
      `weight` (1), a `layer` (0), a `mask` of the bones that it moves (all), and a `mode` (`blend` or `add`).
    - `time`: in seconds, for animated materials.

    The `camera` has a `position`, a `target` and a vertical `fov` in degrees. With `extent`, it is
    orthographic and sees that height. With `parent`, it moves with that object.

    Each of the `lights` has a `kind` (`ambient`, `directional`, `point` or `spot`), a `color`, an
    `intensity`, a `position` from which it points at the origin, and `shadows`. By default there is ambient
    light and a sun.

    A `sky` has the colours `zenith`, `horizon` and `ground`. It replaces the `background`, lights the
    objects, and is reflected by them.

    These effects are applied in order:

    - `occlusion` darkens corners by `strength` (1) times the share of the space within `radius` (0.2) above
      the surface that visible objects fill. This is screen-space ambient occlusion (Mittring, 2007).
    - `bloom` is the strength of the glow around bright pixels.
    - `exposure` multiplies the light, and `tone_mapping` fits it into the range of the image: `clip`,
      `reinhard` (Reinhard et al., 2002), `aces` (Narkowicz, 2016), or `exponential`, which is 1 - exp(-x).
    """

    wait = "latest"
    in_ = In(SceneState)
    out = Out(Image)
    Config = SceneSettings
    needs = ("files",)
    example: ClassVar[dict[str, Any]] = {"objects": {"crate": {"shape": "box", "color": "#d08030"}}}

    @property
    def _inputs(self) -> dict[str, In[Any]]:
        objects = self.config.objects
        return {
            **{name: In(Mesh) for name, item in objects.items() if item.shape == "input"},
            **{item.material: In(Shader) for item in objects.values() if item.material},
        }

    def ports(self) -> Mapping[str, In[Any] | Out[Any]]:
        return {**super().ports(), **self._inputs}

    def check_effects(self) -> None:
        for item in self.config.objects.values():
            if item.file is not None:
                (self.effects or Effects()).check_path(item.file)

    def start(self, tick: Tick[Any]) -> None:
        config = self.config
        #: the id of the event that the scene has from each input
        self._applied: dict[str, object] = {}
        with _PYGFX_LOCK:
            self._graph = SceneGraph(config.objects, (self.effects or Effects()).read_config)
            self._lights = [
                _light(light) for light in (_DEFAULT_LIGHTS if config.lights is None else config.lights)
            ]
            self._materials = Materials(config.objects, self._graph.bodies)
            scene = _empty_scene(config).add(self._graph.root, *self._lights)
            view = config.camera or Camera()
            camera = _camera(view, config.width / config.height)
            self._graph.nodes.get(view.parent or "", scene).add(camera)
            self._canvas = RenderCanvas(size=(config.width, config.height))
            self._renderer = _renderer(self._canvas, config, camera)
            self._scene = scene
            self._camera = camera

    def compute(self, tick: Tick[Any]) -> Image:
        with _PYGFX_LOCK:
            for name in self._inputs:
                event = tick.event(name)
                if self._applied.get(name) != event.id:
                    load = self._graph.set_mesh if name in self.config.objects else self._materials.load
                    load(name, event.value)
                    self._applied[name] = event.id
            state = tick[self.in_]
            self._graph.pose(state)
            self._graph.face(self._camera)
            self._materials.apply(state.colors, state.time)
            self._fit_shadows()
            # Not as the canvas's draw function, whose exceptions would only be logged.
            self._renderer.render(self._scene, self._camera)
            return Image(numpy.array(self._canvas.draw()), "rgba")

    def _fit_shadows(self) -> None:
        """Let the shadow map of each sun cover the objects, and no more."""
        sphere = self._graph.root.get_world_bounding_sphere()
        reach = 1.0 if sphere is None else math.hypot(*sphere[:3]) + sphere[3]
        for light in self._lights:
            if isinstance(light, pygfx.DirectionalLight):
                distance = math.hypot(*light.local.position)
                light.shadow.camera.width = light.shadow.camera.height = 2 * reach
                light.shadow.camera.depth_range = (distance - reach, distance + reach)
                light.shadow.bias = 0.003


def _empty_scene(config: SceneSettings) -> Any:
    scene = pygfx.Scene()
    if config.sky is None:
        return scene.add(pygfx.Background.from_color(config.background))
    scene.environment = texture = sky_texture(config.sky)
    return scene.add(pygfx.Background(None, pygfx.BackgroundSkyboxMaterial(map=texture)))


def _renderer(canvas: Any, config: SceneSettings, camera: Any) -> Any:
    try:
        renderer = pygfx.WgpuRenderer(canvas, pixel_ratio=1)
    except RuntimeError as error:
        raise WiringError(
            f"no graphics adapter is available: {error}",
            fix="install a Vulkan driver, such as mesa-vulkan-drivers",
            item="scene.render",
        ) from None
    passes: list[Any] = []
    if config.occlusion:
        passes.append(OcclusionPass(config.occlusion, camera))
    if config.bloom:
        passes.append(PhysicalBasedBloomPass(bloom_strength=config.bloom))
    if (config.tone_mapping, config.exposure) != ("clip", 1):
        passes.append(ToneMappingPass(config.tone_mapping, config.exposure))
        # The 8-bit targets of pygfx would clip the light first, and it has no option for their format.
        for target in ("color", "altcolor"):
            renderer._blender.texture_info[target]["format"] = "rgba16float"
    renderer.effect_passes = [*passes, *renderer.effect_passes]
    return renderer


def _camera(view: Camera, aspect: float) -> Any:
    distance = math.dist(view.position, view.target)
    depth_range = (distance / 100, distance * 100)
    if view.extent is None:
        # pygfx measures the angle across the mean of the width and the height.
        fov = 2 * math.atan(math.tan(math.radians(view.fov) / 2) * (1 + aspect) / 2)
        camera = pygfx.PerspectiveCamera(math.degrees(fov), aspect, depth_range=depth_range)
    else:
        camera = pygfx.OrthographicCamera(view.extent * aspect, view.extent, depth_range=depth_range)
    camera.local.position = view.position
    if view.position[::2] == view.target[::2]:
        camera.local.reference_up = (0, 0, -1)
    camera.look_at(view.target)
    return camera


def _light(settings: Light) -> Any:
    light = _LIGHTS[settings.kind](settings.color, settings.intensity)
    light.local.position = settings.position
    light.cast_shadow = settings.shadows and settings.kind != "ambient"
    return light
