"""Tells the importer of Meshfold how the components of reflow 0.2 map to the templates of this package.

The names of ports and settings and their defaults are those of the crate `reflow_components` 0.2.1. Component
names are without `tpl_`. This module imports no other, so the parity table can be built without the package.
"""

import math
from collections.abc import Callable
from typing import Any, Final, TypeAlias, TypedDict

#: Returns the parameters of a template. Its argument has `get(name, type, default)` for the settings.
Translation: TypeAlias = Callable[[Any], dict[str, Any]]

_SIGNAL: Final = "it takes a Signal, which has its own sample rate"
_RECORDING: Final = f"{_SIGNAL}, and treats each event as a whole recording"
_MESH: Final = "a mesh has only vertices and triangles"
_NOISE: Final = "the noise comes from another generator, so its pattern differs"


def _component(template: str, translation: Translation, ports: str = "", differs: str = "") -> dict[str, Any]:
    return {"template": template, "translation": translation, "ports": ports, "differs": differs}


def _numbers(fixed: dict[str, Any], **parameters: tuple[Any, ...]) -> Translation:
    """Translate numeric settings, each given as its name, its default, and optionally a factor.

    A vector has several names, separated by spaces, and a tuple of defaults.
    """

    def number(settings: Any, names: str, default: Any, factor: float = 1) -> Any:
        if isinstance(default, tuple):
            return [number(settings, *pair, factor) for pair in zip(names.split(), default, strict=True)]
        return settings.get(names, type(default), default) * factor

    return lambda settings: fixed | {name: number(settings, *source) for name, source in parameters.items()}


def _xyz(prefix: str) -> str:
    return f"{prefix}X {prefix}Y {prefix}Z"


def _dynamics(mode: str, **parameters: tuple[Any, ...]) -> dict[str, Any]:
    return _component(
        "audio.dynamics",
        _numbers({"mode": mode}, **parameters),
        differs=f"{_SIGNAL}, and follows its peak level",
    )


def _shape(shape: str, **parameters: tuple[Any, ...]) -> dict[str, Any]:
    return _component("model.sdf_shape", _numbers({"shape": shape}, **parameters), "sdf:out _trigger:trigger")


def _transform(operation: str, **parameters: tuple[Any, ...]) -> dict[str, Any]:
    return _component("model.sdf_transform", _numbers({"operation": operation}, **parameters))


def _combination(operation: str, **parameters: tuple[Any, ...]) -> dict[str, Any]:
    return _component(
        "model.sdf_combine", _numbers({"operation": operation}, **parameters), "sdf_a:a sdf_b:b"
    )


def _capsule(settings: Any) -> dict[str, Any]:
    return {
        "shape": "capsule",
        "radius": settings.get("radius", float, 0.3),
        "end": [0, settings.get("height", float, 1.0), 0],
    }


def _scale(settings: Any) -> dict[str, Any]:
    factor = settings.get("factor", float)
    by = [settings.get(name, float, 1.0) if factor is None else factor for name in _xyz("factor").split()]
    return {"operation": "scale", "by": by}


def _displace(settings: Any) -> dict[str, Any]:
    noise = _numbers({"kind": "value"}, frequency=("frequency", 3.0), octaves=("octaves", 4))
    return {
        "operation": "displace",
        "amount": settings.get("amplitude", float, 0.1),
        "noise": noise(settings),
    }


def _blend(settings: Any) -> dict[str, Any]:
    mode = settings.get("mode", str, "normal")
    renamed = {"darken": "darker", "lighten": "lighter", "softLight": "soft_light", "hardLight": "hard_light"}
    return {"mode": renamed.get(mode, mode), "opacity": settings.get("opacity", float, 1.0)}


def _chroma_key(settings: Any) -> dict[str, Any]:
    color = "#0000ff" if settings.get("keyColor", str) == "blue" else "#00ff00"
    return {"color": color, "tolerance": settings.get("tolerance", float, 0.3)}


def _height_colors(settings: Any) -> dict[str, Any]:
    is_terrain = settings.get("colorMode", str) == "terrain"
    return {"colors": ["#12407a", "#3c8cc8", "#4c9a45", "#7a6a50", "#ffffff"]} if is_terrain else {}


def _noise(settings: Any) -> dict[str, Any]:
    frequency = settings.get("scale", float, 4.0)
    return _numbers(
        {
            "kind": settings.get("noiseType", str, "perlin"),
            "frequency": frequency,
            "seed": round(settings.get("seed", float, 0)),
        },
        width=("width", 256),
        height=("height", 256),
        octaves=("octaves", 6),
        lacunarity=("lacunarity", 2.0),
        persistence=("persistence", 0.5),
        offset=("offsetX offsetY", (0.0, 0.0), 1 / (frequency or math.inf)),
    )(settings)


def _lsystem(settings: Any) -> dict[str, Any]:
    rules = (rule.partition("=") for rule in settings.get("rules", str, "F=F+F-F-FF+F+F-F").split(";"))
    return _numbers(
        {
            "axiom": settings.get("axiom", str, "F"),
            "rules": {symbol.strip(): word.strip() for symbol, equals, word in rules if equals},
        },
        iterations=("iterations", 4),
        angle=("angle", 25.0, math.pi / 180),
        length=("stepLength", 1.0),
        radius=("stepLength", 1.0, 0.1),
    )(settings)


def _shader(template: str, translation: Translation, ports: str = "", differs: str = "") -> dict[str, Any]:
    ports = f"shader:out _trigger:trigger {ports}"
    return _component(f"shader.{template}", translation, ports, differs) | {"starts_itself": True}


def _values(settings: Any, **inputs: tuple[str, Any]) -> dict[str, Any]:
    """Translate the inputs of a shader node, each given as the name of its setting, if any, and a default."""
    values = {name: settings.get(old, Any, default) for name, (old, default) in inputs.items()}
    # A constant can also be a node, such as {"type": "constFloat", "c": 1}.
    return {name: it.get("c", it) if isinstance(it, dict) else it for name, it in values.items()}


def _node(
    operation: str | Callable[[Any], str], ports: str = "", differs: str = "", /, **inputs: tuple[str, Any]
) -> dict[str, Any]:
    def translate(settings: Any) -> dict[str, Any]:
        name = operation if isinstance(operation, str) else operation(settings)
        return {"operation": name, "values": _values(settings, **inputs)}

    return _shader("node", translate, ports, differs)


def _pattern(
    operation: str | Callable[[Any], str], ports: str = "", differs: str = "", /, **inputs: tuple[str, Any]
) -> dict[str, Any]:
    return _node(operation, ports, differs, vector=("", "world_position"), scale=("scale", 5), **inputs)


def _math(settings: Any) -> dict[str, Any]:
    operation = settings.get("op", str, "add")
    # With these values, `a` is unchanged if `b` is not connected, as in reflow.
    neutral = {"multiply": 1, "divide": 1, "power": 1, "min": 1e9, "max": -1e9}
    return {
        "operation": "mix" if operation == "lerp" else operation,
        "values": {"b": neutral[operation]} if operation in neutral else {},
    }


def _color(settings: Any) -> dict[str, Any]:
    return {"operation": "value", "values": {"a": [settings.get(name, float, 0.8) for name in "rgb"]}}


class _Stop(TypedDict):
    position: float
    color: tuple[float, float, float, float]


def _ramp(settings: Any) -> dict[str, Any]:
    stops = settings.get("stops", list[_Stop])
    return {} if stops is None else {"stops": [[stop["position"], stop["color"][:3]] for stop in stops]}


def _material(settings: Any) -> dict[str, Any]:
    return _values(
        settings,
        color=("base_color", 0.8),
        metalness=("metallic", 0),
        roughness=("roughness", 0.5),
        emissive=("emission", 0),
        emissive_strength=("emission_strength", 0),
        alpha=("alpha", 1),
        ior=("ior", 1.5),
    )


_DRAWN: Final = "it draws its pattern, and not one colour"
_ZERO: Final = (0.0, 0.0, 0.0)
_ONE: Final = (1.0, 1.0, 1.0)
_UP: Final = (0.0, 1.0, 0.0)
_OPERATIONS: Final = ("union", "intersection", "difference")

IMPORTED: Final[dict[str, dict[str, Any]]] = {
    "audio_normalize": _component(
        "audio.normalize", _numbers({}, level_db=("targetDb", -1.0)), differs=_RECORDING
    ),
    "compressor": _dynamics(
        "compressor",
        threshold_db=("thresholdDb", -20.0),
        ratio=("ratio", 4.0),
        attack=("attackMs", 10.0, 0.001),
        release=("releaseMs", 100.0, 0.001),
        knee_db=("kneeDb", 6.0),
        gain_db=("makeupDb", 0.0),
    ),
    "de_esser": _dynamics(
        "compressor",
        threshold_db=("thresholdDb", -20.0),
        ratio=("ratio", 4.0),
        above_hz=("frequency", 6000.0),
    ),
    "limiter": _dynamics("limiter", threshold_db=("ceilingDb", -1.0), release=("releaseMs", 50.0, 0.001)),
    "noise_gate": _dynamics(
        "gate",
        threshold_db=("thresholdDb", -40.0),
        ratio=("ratio", 10.0),
        attack=("attackMs", 1.0, 0.001),
        release=("releaseMs", 50.0, 0.001),
    ),
    "noise_reduction": _component(
        "audio.denoise",
        _numbers(
            {}, window=("fftSize", 2048), profile=("profileMs", 500.0, 0.001), strength=("strength", 1.0)
        ),
        differs=f"{_SIGNAL}, and gates the noise instead of subtracting it",
    ),
    "pitch_shift": _component(
        "audio.stretch", _numbers({}, semitones=("semitones", 0.0)), differs=_RECORDING
    ),
    "time_stretch": _component("audio.stretch", _numbers({}, factor=("ratio", 1.0)), differs=_RECORDING),
    "blend_mode": _component("draw.blend", _blend, differs="it takes two Images"),
    "chroma_key": _component(
        "draw.chroma_key", _chroma_key, differs="it takes an Image, and compares chroma instead of hue"
    ),
    **{
        f"{name}_import": _component("model.decode", _numbers({"format": kind}), "file_data:in", _MESH)
        for name, kind in {"gltf": "gltf", "obj": "obj", "stl": "stl", "fbx": "fbx", "mesh": "auto"}.items()
    },
    **{
        f"{name}_export": _component("model.encode", _numbers({"format": kind}), differs=_MESH)
        for name, kind in {"gltf": "glb", "obj": "obj", "stl": "stl"}.items()
    },
    "mesh_combine": _component("model.combine", _numbers({}), "mesh_a:a mesh_b:b", _MESH),
    "lsystem": _component(
        "model.lsystem",
        _lsystem,
        "axiom:trigger output:word points:out",
        "it emits a Mesh instead of points, also turns in 3D, and takes the axiom only from its settings",
    ),
    "noise_generator": _component("model.noise", _noise, "_trigger:trigger", _NOISE),
    "image_to_heightmap": _component("model.heights_from_image", _numbers({}), differs="it takes an Image"),
    "heightmap_to_image": _component(
        "model.heights_to_image", _height_colors, differs="it emits an Image, with its own terrain colours"
    ),
    "heightmap_to_mesh": _component(
        "model.terrain",
        _numbers({}, size=("meshWidth heightScale meshDepth", (10.0, 10.0, 10.0))),
        differs=_MESH,
    ),
    # reflow gives half of each extent.
    "sdf_box": _shape("box", size=(_xyz("size"), _ONE, 2)),
    "sdf_round_box": _shape("box", size=(_xyz("size"), _ONE, 2), grow=("radius", 0.05)),
    "sdf_ellipsoid": _shape("ellipsoid", size=(_xyz("radius"), _ONE, 2)),
    "sdf_cylinder": _shape("cylinder", radius=("radius", 0.5), height=("height", 1.0, 2)),
    "sdf_sphere": _shape("sphere", radius=("radius", 1.0)),
    "sdf_torus": _shape("torus", radius=("majorRadius", 1.0), second_radius=("minorRadius", 0.3)),
    "sdf_plane": _shape("plane", end=(_xyz("normal"), _UP), grow=("offset", 0.0, -1)),
    "sdf_capsule": _shape("capsule") | {"translation": _capsule},
    "sdf_tapered_capsule": _shape(
        "capsule",
        start=("ax ay az", _ZERO),
        end=("bx by bz", _UP),
        radius=("radiusA", 0.3),
        second_radius=("radiusB", 0.2),
    ),
    "sdf_translate": _transform("translate", by=("x y z", _ZERO)),
    # reflow rotates the points, and so the solid turns the other way.
    "sdf_rotate": _transform("rotate", by=("x y z", _ZERO, -math.pi / 180)),
    "sdf_scale": _component("model.sdf_transform", _scale),
    "sdf_mirror": _transform("mirror", by=(_xyz("axis"), (1.0, 0.0, 0.0))),
    "sdf_repeat": _transform(
        "repeat", by=(_xyz("spacing"), (2.0, 2.0, 2.0)), copies=(_xyz("count"), (3, 1, 3))
    ),
    "sdf_twist": _transform("twist", amount=("strength", 0.5)),
    "sdf_bend": _transform("bend", amount=("strength", 0.5)),
    "sdf_round": _transform("grow", amount=("radius", 0.05)),
    "sdf_shell": _transform("shell", amount=("thickness", 0.05, 2)),
    "sdf_displace": _component("model.sdf_transform", _displace, differs=_NOISE),
    **{f"sdf_{operation}": _combination(operation) for operation in _OPERATIONS},
    **{
        f"sdf_smooth_{operation}": _combination(operation, smoothness=("smoothness", 0.3))
        for operation in _OPERATIONS
    },
    "shader_position": _node("world_position"),
    "shader_normal": _node("world_normal"),
    "shader_texcoord": _node("uv"),
    "shader_time": _node("time"),
    "shader_vertex_color": _node("vertex_color"),
    "shader_const_float": _node("value", a=("value", 0)),
    "shader_const_color": _shader("node", _color),
    "shader_math": _shader(
        "node",
        _math,
        differs="a number counts as three equal components, a divisor can be negative, and the operation"
        " also applies if `b` is not connected",
    ),
    "shader_color_mix": _node(
        lambda settings: f"mix_{settings.get('mode', str, 'mix')}".removesuffix("_mix"),
        "fac:factor",
        a=("a", 0),
        b=("b", 1),
        factor=("fac", 0.5),
    ),
    "shader_color_ramp": _shader(
        "ramp", _ramp, differs="the first and last colours continue beyond the stops"
    ),
    "shader_clamp": _node("clamp", "input:a", a=("", 0.5), min=("min", 0), max=("max", 1)),
    "shader_map_range": _node(
        "map_range",
        "input:a",
        a=("", 0.5),
        from_min=("fromMin", 0),
        from_max=("fromMax", 1),
        to_min=("toMin", 0),
        to_max=("toMax", 1),
    ),
    "shader_mapping": _node(
        "transform",
        "input:vector",
        vector=("", "uv"),
        offset=("location", 0),
        scale=("scale", 1),
        rotation=("rotation", 0),
    ),
    "shader_separate_xyz": _shader("separate", _numbers({"vector": "world_position"}), "input:vector"),
    "shader_combine_xyz": _node("combine"),
    "shader_checker_texture": _pattern("checker", "color1:b color2:a", a=("color2", 0.2), b=("color1", 0.8)),
    "shader_noise_texture": _pattern("noise", "", _NOISE, detail=("detail", 2), roughness=("roughness", 0.5)),
    "shader_voronoi_texture": _pattern("voronoi", "", _NOISE, randomness=("randomness", 1)),
    "shader_musgrave_texture": _pattern(
        "musgrave", "", _DRAWN, detail=("detail", 2), dimension=("dimension", 2)
    ),
    "shader_wave_texture": _pattern(
        lambda settings: settings.get("waveType", str, "bands"), "", _DRAWN, distortion=("distortion", 0)
    ),
    "shader_brick_texture": _pattern(
        "brick",
        "",
        _DRAWN,
        a=("", [0.8, 0.3, 0.2]),
        b=("", [0.6, 0.2, 0.15]),
        mortar=("", [0.9, 0.9, 0.85]),
        mortar_size=("mortar_size", 0.02),
    ),
    "shader_gradient_texture": _node(
        lambda settings: f"gradient_{settings.get('gradientType', str, 'linear')}",
        "",
        _DRAWN,
        vector=("", "world_position"),
    ),
    "shader_image_texture": _shader(
        "image", _numbers({}), "uv:vector", "it has no asset, and waits for an Image on its input `image`"
    ),
    "shader_fresnel": _node("fresnel", "", "`ior` is a refractive index also on meshes", ior=("ior", 1.45)),
    "shader_bump_map": _node(
        "bump", "", "the height is in metres", height=("height", 0), strength=("strength", 1)
    ),
    "shader_normal_map": _node(
        "normal_map",
        "",
        "it follows the texture coordinates",
        color=("color", [0.5, 0.5, 1]),
        strength=("strength", 1),
    ),
    "shader_principled_bsdf": _shader(
        "material",
        _material,
        "base_color:color metallic:metalness emission:emissive emission_strength:emissive_strength"
        " ao:occlusion",
        "it has no transmission, and `alpha` also applies to meshes",
    ),
    "shader_material_output": _node("value", "surface:a"),
    "shader_compiler": _node(
        "value", "shader:a material:out", "it emits no code: connect it to `scene.render`, which compiles it"
    ),
    # This one is from reflow's pack `gpu`.
    "sdf_marching_cubes": _component(
        "model.sdf_mesh",
        _numbers({}, resolution=("resolution", 64), bound=("bound", 3.0)),
        differs=f"{_MESH}, and is closed at the bound",
    ),
}

#: What does the work of components whose ports or settings differ too much to import them.
COVERED: Final = {
    "`draw.canvas`, and `draw.blend` for images as layers": "background canvas_2d font_load",
    "`model.glyph_atlas`, which reads the font from a file": "glyph_atlas",
    "`model.sdf_text`, then `model.sdf_transform` to round it, without letter spacing or alignment": (
        "text_sdf"
    ),
    "`scene.blend_clips`": "animation_blend_tree",
    "`scene.clip_events`": "animation_event",
    "the `layer`, `mask` and `mode` of a `Clip`": "animation_layer",
    "`scene.inverse_kinematics`, for hinges": "ik_solver",
    "`scene.root_motion`": "root_motion",
    "`scene.skin`": "skin_bind",
    "`scene.physics`, without capsules, sensors, damping or restitution": "scene_physics",
    "a driven body of `scene.physics`, and `scene.blend_clips`, without jumps": "character_controller",
    "`scene.particles`": "particle_emitter",
    "`scene.particles` with wind, without fog": "scene_weather",
    "`draw.sprite`": "sprite_animation",
    "`model.noise` with the kind `worley`, without the ids of cells": "voronoi",
    "`model.tube`, with points instead of an SVG path, and one radius": "tube_mesh",
    "`model.sdf_shape`, `model.sdf_transform` and `model.sdf_combine`": (
        "sdf_cone sdf_inf_repeat sdf_path sdf_puddle sdf_round_box_shell sdf_tube_path"
    ),
    "`model.sdf_mesh`, then `scene.render`": "sdf_material sdf_scene",
    "`model.terrain`, then `scene.render`": "terrain",
    "the objects of `scene.render` and their materials": "instance prefab scene_material",
    "the `occlusion` and `tone_mapping` of `scene.render`": "ssao tone_map",
    "the `sky` of `scene.render`, which is a gradient and takes no images": "scene_skybox",
    "the shape `billboard` of `scene.render`, with `shader.image`": "scene_billboard",
    "`shader.image` with the projection `triplanar`": "triplanar_texture",
    "the `colors` of a `Mesh`, or `noise` and `mix` of `shader.node`": "vertex_color",
    "the camera, lights and bloom of `scene.render`": (
        "bloom mat4_look_at mat4_perspective scene_camera scene_light_collector shadow_map"
    ),
    "a glTF file in `scene.render`, with the clips of its `SceneState`": (
        "animation_clip animation_mixer animation_sampler morph_target scene_import skeleton skinning"
        " uv_texture"
    ),
}

#: Why the other components have no counterpart.
MISSING: Final = {
    "they insert WGSL into reflow's ray marcher. None of the libraries has one, and it would take far more"
    " than 150 lines; give each mesh a material instead": "sdf_shade_slot sdf_stamp_compose",
    "it binds entities to the elements of a web page in both directions, which takes a whole UI toolkit": (
        "layout_sync"
    ),
    "they write any property of any entity at run time, which takes the entity database of a game engine."
    " The objects of a scene are fixed; compute their poses and colours as a `SceneState` instead": (
        "behavior_system component"
    ),
}
