"""The reflow 0.2 components that are not built in, and their status in the standard library."""

import functools
import math
from importlib.metadata import entry_points
from typing import Any, Final

from meshfold_actors.packages.loading import load_entry_point
from meshfold_actors.reflow.components import Component
from meshfold_actors.reflow.settings import Settings, choose, no_equivalent
from meshfold_core.errors import WiringError
from meshfold_core.logs import get_logger

__all__ = ("COVERED", "IMPORTED", "advice", "library_component")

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


@functools.cache
def _extensions() -> list[Any]:
    """Return the modules with which installed packages add to `IMPORTED` and `COVERED`."""
    modules: list[Any] = []
    for point in sorted(entry_points(group="meshfold.reflow")):
        try:
            modules.append(load_entry_point(point, "importer"))
        except WiringError as error:
            get_logger("meshfold.actors").warning("some components of reflow are unavailable: %s", error)
    return modules


def library_component(name: str) -> Component | None:
    """Return how a component is imported, if the standard library or an installed package has a template."""
    added = (Component(**module.IMPORTED[name]) for module in _extensions() if name in module.IMPORTED)
    return IMPORTED.get(name) or next(added, None)


def advice(component: str) -> str:
    """Return what does the work of a component that is not imported. Empty if nothing does."""
    tables = (COVERED, *(module.COVERED for module in _extensions()))
    return next((text for table in tables for text, names in table.items() if component in names.split()), "")
