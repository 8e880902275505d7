"""The reflow 0.2 components that are not built in, and their status in the standard library."""

from __future__ import annotations

import math
from typing import Any, Final

from meshfold_core.actors.reflow.components import Component
from meshfold_core.actors.reflow.settings import Settings, choose, no_equivalent

__all__ = ("COVERED", "IMPORTED", "MISSING", "advice")

_SIGNALS: Final = "it takes blocks of a Signal, which knows its rate, and no byte stream"
_IMAGES: Final = "it takes an Image, and no byte stream"
_TENSORS: Final = "values are tensors, with one row for each"
_KINDS: Final = {
    "lowpass": "lowpass",
    "highpass": "highpass",
    "hpf": "highpass",
    "notch": "notch",
} | dict.fromkeys(("bandpass", "bpf"), "peak")


def _biquad(settings: Settings) -> dict[str, Any]:
    kind = choose("filter", settings.get("filterType", str, "lowpass"), _KINDS)
    hz = settings.get("frequency", float, 1000.0)
    q = settings.get("q", float, 0.707)
    if kind in ("notch", "peak"):
        return {"kind": kind, "hz": hz, "q": q}
    if abs(q - 0.707) > 0.005:
        raise no_equivalent(f"a {kind} with a q other than 0.707")
    return {"kind": kind, "hz": hz, "order": 2}


def _envelope(settings: Settings) -> dict[str, Any]:
    return {"hz": 1 / (2 * math.pi * max(settings.seconds("releaseMs", 50), 1e-6))}


def _gain(settings: Settings) -> dict[str, Any]:
    factor = settings.get("gainLinear", float)
    return {"db": settings.get("gainDb", float, 0.0)} if factor is None else {"factor": factor}


def _silence(settings: Settings) -> dict[str, Any]:
    decibels = min(settings.get("thresholdDb", float, -40.0), 400)
    return {"level": 10 ** (decibels / 20), "duration": settings.seconds("minDurationMs", 500)}


def _brightness(settings: Settings) -> dict[str, Any]:
    if settings.get("saturation", float, 1.0) != 1:
        raise no_equivalent("the saturation")
    factor = settings.get("brightness", float, 1.0)
    contrast = settings.get("contrast", float, 1.0)
    return {"contrast": factor * contrast, "brightness": 128 * contrast * (factor - 1)}


def _geometry(template: str, do: str, ports: str = "input:a") -> Component:
    return Component(f"geometry.{template}", ports, "", {"do": do}, _TENSORS)


#: By the id of the component without `tpl_`.
IMPORTED: Final = {
    "audio_gain": Component("signal.gain", differs=_SIGNALS, translation=_gain),
    "biquad_filter": Component("signal.filter", differs=_SIGNALS, translation=_biquad),
    "dc_offset": Component(
        "signal.filter", "", "cutoffHz:hz", {"kind": "highpass", "hz": 5.0, "order": 2}, _SIGNALS
    ),
    "audio_spectrum": Component(
        "signal.spectrum",
        "",
        "fftSize:size hopSize:hop",
        {"size": 2048, "hop": 512},
        f"{_SIGNALS}, and emits complex bins",
    ),
    "ifft": Component("signal.inverse_spectrum", differs="it takes the sizes from the Spectrum"),
    "envelope_follower": Component(
        "signal.envelope", differs=f"{_SIGNALS}, and rises as slowly as it falls", translation=_envelope
    ),
    "silence_detect": Component(
        "signal.silence",
        "events:out",
        differs=f"{_SIGNALS}, and emits only the changes",
        translation=_silence,
    ),
    "image_decode": Component("vision.decode", "", "", {"format": "rgba"}, "it emits an Image"),
    "image_encode": Component(
        "vision.encode", "", "format:type quality", {"type": "png", "quality": 90}, _IMAGES
    ),
    "image_resize": Component("vision.resize", "", "width height", {"fit": "stretch"}, _IMAGES),
    "grayscale_filter": Component("vision.colour", "", "", {"format": "gray"}, _IMAGES),
    "brightness_contrast": Component("vision.colour", differs=_IMAGES, translation=_brightness),
    "gaussian_blur": Component(
        "vision.blur",
        "",
        "radius",
        {"radius": 3},
        "it takes an Image, and the radius is the standard deviation",
    ),
    **{
        f"vec3_{do}": _geometry("vector", do)
        for do in ("add", "subtract", "dot", "cross", "distance", "length", "normalize")
    },
    "vec3_reflect": _geometry("vector", "reflect", "incident:a normal:b"),
    "mat4_multiply": _geometry("matrix", "multiply"),
    "mat4_transform": _geometry("matrix", "apply", "matrix:a vector:b"),
    "quat_multiply": _geometry("rotation", "multiply"),
    "quat_rotate_vec3": _geometry("rotation", "apply", "quaternion:a vector:b"),
}

#: What does the work of some components. Their ports or settings differ too much to import them.
COVERED: Final = {
    "`read_file` or `http_request`, then `signal.decode_wav`": "audio_input",
    "`read_file` or `http_request`, then `vision.decode`": "image_input",
    "the pictures of the console and of notebooks": "audio_stream_display image_stream_display",
    "`signal.convolve`": "convolve",
    "`signal.correlate`": "correlator",
    "`signal.filter`, one for each band or with `sections`": "crossover equalizer",
    "`signal.peaks`": "peak_detect",
    "`video.camera`": "camera_capture video_input",
    "`video.write`": "render_frame_collector",
    "`vision.draw`": "shape_2d text_render vector_rasterize",
    "a tensor, or the parameter `b` of a template of `geometry`": "vec3 mat4_identity",
    "`geometry.vector`, with the parameter `t`": "vec3_lerp vec3_scale",
    "`geometry.matrix`": "mat4_translate mat4_scale mat4_rotate_x mat4_rotate_y mat4_rotate_z",
    "`geometry.rotation`": "quat_from_euler quat_slerp",
    "`geometry.frames`": "scene_graph",
    "`animation.keyframes`": "keyframe animation_time animation_timeline timeline_system tween_system",
    "`machine`": "animation_fsm state_machine_system",
    "a lazy payload on a `latest` route": "asset_store asset_load asset_query",
}

_SHADER_NODES: Final = (
    "brick_texture bump_map checker_texture clamp color_mix color_ramp combine_xyz compiler const_color"
    " const_float fresnel "
    "gradient_texture image_texture map_range mapping material_output math musgrave_texture noise_texture"
    " normal normal_map "
    "position principled_bsdf separate_xyz texcoord time vertex_color voronoi_texture wave_texture"
)
_FIELDS: Final = (
    "bend box capsule cone cylinder difference displace ellipsoid inf_repeat intersection material mirror"
    " path plane puddle "
    "repeat rotate round round_box round_box_shell scale scene shade_slot shell smooth_difference"
    " smooth_intersection "
    "smooth_union sphere stamp_compose tapered_capsule torus translate tube_path twist union"
)

#: Why some components have no counterpart.
MISSING: Final = {
    "effects for music and speech, which no measurement needs": (
        "audio_normalize compressor de_esser limiter noise_gate noise_reduction pitch_shift time_stretch"
    ),
    "2D authoring: layers, fonts and layout": (
        "background blend_mode canvas_2d chroma_key font_load glyph_atlas layout_sync text_sdf"
        " sprite_animation"
    ),
    "3D authoring: distance fields": " ".join(f"sdf_{name}" for name in _FIELDS.split()),
    "3D authoring: shader nodes": " ".join(f"shader_{name}" for name in _SHADER_NODES.split()),
    "3D authoring: skeletons and characters": (
        "animation_blend_tree animation_clip animation_event animation_layer animation_mixer"
        " animation_sampler behavior_system "
        "character_controller ik_solver morph_target root_motion skeleton skin_bind skinning"
    ),
    "3D authoring: files of meshes": (
        "fbx_import gltf_export gltf_import mesh_import obj_export obj_import scene_import"
        " stl_export stl_import"
    ),
    "3D authoring: procedural content": (
        "heightmap_to_image heightmap_to_mesh image_to_heightmap lsystem mesh_combine noise_generator"
        " particle_emitter terrain "
        "triplanar_texture tube_mesh uv_texture vertex_color voronoi"
    ),
    "3D authoring: scenes, cameras and their effects": (
        "bloom component instance mat4_look_at mat4_perspective prefab scene_billboard scene_camera"
        " scene_light_collector "
        "scene_material scene_physics scene_skybox scene_weather shadow_map ssao tone_map"
    ),
}


def advice(component: str) -> str:
    """Return what does the work of a component that is not imported. Empty if nothing does."""
    return next((text for text, names in COVERED.items() if component in names.split()), "")
