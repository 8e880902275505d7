"""The operations of shader nodes, as WGSL expressions that can call the functions of `functions.wgsl`."""

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple, TypeAlias, get_args

from meshfold_media.parameters import Vector

#: What the renderer knows about a point of a surface.
Attribute: TypeAlias = Literal[
    "position",
    "normal",
    "world_position",
    "world_normal",
    "view",
    "uv",
    "object_color",
    "vertex_color",
    "time",
]
ATTRIBUTES: Final = get_args(Attribute)


class Operation(NamedTuple):
    """An expression, and the defaults of its inputs. Each input is a `vec3f`; the result may be an `f32`."""

    wgsl: str
    inputs: Mapping[str, float | Vector | str]


def _of(wgsl: str, **inputs: float | Vector | str) -> Operation:
    return Operation(wgsl, inputs)


def _pattern(wgsl: str, **inputs: float | Vector | str) -> Operation:
    return _of(wgsl.replace("{p}", "({vector} * {scale})"), vector="position", scale=1, **inputs)


_UNARY: Final = {
    **{
        name: f"{name}({{a}})"
        for name in ("abs", "sign", "floor", "ceil", "fract", "sin", "cos", "tan", "exp", "length")
    },
    "value": "{a}",
    "negate": "-{a}",
    "invert": "1.0 - {a}",
    "sqrt": "sqrt(abs({a}))",
    "log": "log(max({a}, vec3f(1e-30)))",
    "asin": "asin(clamp({a}, vec3f(-1.0), vec3f(1.0)))",
    "acos": "acos(clamp({a}, vec3f(-1.0), vec3f(1.0)))",
    "normalize": "node_unit({a})",
    "smoothstep": "smoothstep(vec3f(0.0), vec3f(1.0), {a})",
}
_BINARY: Final = {
    **{
        name: f"{name}({{a}}, {{b}})"
        for name in ("min", "max", "atan2", "step", "dot", "cross", "distance", "reflect")
    },
    "add": "{a} + {b}",
    "subtract": "{a} - {b}",
    "multiply": "{a} * {b}",
    "divide": "node_divide({a}, {b})",
    "modulo": "{a} - {b} * trunc(node_divide({a}, {b}))",
    "power": "pow(max(abs({a}), vec3f(1e-30)), {b})",
}
_MIXES: Final = {
    "mix": "{b}",
    **{f"mix_{name}": _BINARY[name] for name in ("add", "subtract", "multiply")},
    "mix_darken": "min({a}, {b})",
    "mix_lighten": "max({a}, {b})",
    "mix_difference": "abs({a} - {b})",
    "mix_screen": "{a} + {b} - {a} * {b}",
    "mix_overlay": "select(1.0 - 2.0 * (1.0 - {a}) * (1.0 - {b}), 2.0 * {a} * {b}, {a} < vec3f(0.5))",
}
_GRADIENTS: Final = {
    "linear": "{p}.x",
    "quadratic": "max({p}.x, 0.0) * {p}.x",
    "easing": "smoothstep(0.0, 1.0, {p}.x)",
    "diagonal": "({p}.x + {p}.y) / 2.0",
    "spherical": "1.0 - length({p})",
    "radial": "atan2({p}.y, {p}.x) / NODE_TURN + 0.5",
}

#: The operations of `shader.node`.
GENERAL: Final = {
    **{name: _of(f"surface.{name}") for name in ATTRIBUTES},
    **{name: _of(wgsl, a=0) for name, wgsl in _UNARY.items()},
    **{name: _of(wgsl, a=0, b=0) for name, wgsl in _BINARY.items()},
    **{name: _of(f"mix({{a}}, {wgsl}, {{factor}})", a=0, b=1, factor=0.5) for name, wgsl in _MIXES.items()},
    "combine": _of("vec3f(node_mean({x}), node_mean({y}), node_mean({z}))", x=0, y=0, z=0),
    "clamp": _of("min(max({a}, {min}), {max})", a=0, min=0, max=1),
    "map_range": _of(
        "mix({to_min}, {to_max}, node_divide({a} - {from_min}, {from_max} - {from_min}))",
        a=0,
        from_min=0,
        from_max=1,
        to_min=0,
        to_max=1,
    ),
    "transform": _of(
        "node_rotate(({vector} + {offset}) * {scale}, {rotation})",
        vector="position",
        offset=0,
        scale=1,
        rotation=0,
    ),
    **{f"gradient_{name}": _pattern(f"saturate({wgsl})") for name, wgsl in _GRADIENTS.items()},
    "checker": _pattern("mix({a}, {b}, node_parity({p}))", a=0, b=1),
    "brick": _pattern(
        "node_brick({p}, {a}, {b}, {mortar}, node_mean({mortar_size}))", a=0, b=0, mortar=1, mortar_size=0.02
    ),
    "bands": _pattern("node_wave({p}.x, {p}, node_mean({distortion}))", distortion=0),
    "rings": _pattern("node_wave(length({p}), {p}, node_mean({distortion}))", distortion=0),
    "noise": _pattern(
        "node_fractal({p}, node_mean({detail}), node_mean({roughness}))", detail=2, roughness=0.5
    ),
    "musgrave": _pattern(
        "node_fractal({p}, node_mean({detail}), exp2(-node_mean({dimension})))", detail=2, dimension=2
    ),
    "voronoi": _pattern("node_voronoi({p}, saturate({randomness}))", randomness=1),
    "fresnel": _of("node_fresnel(surface, node_mean({ior}))", ior=1.5),
    "bump": _of(
        "node_unit(surface.world_normal - {strength} * node_slope(surface, node_mean({height})))",
        height=0,
        strength=1,
    ),
    "normal_map": _of(
        "node_normal_map(surface, {color}, {uv}, {strength})", color=(0.5, 0.5, 1), uv="uv", strength=1
    ),
}

#: All operations but `constant` and `pixels`, whose data is bound to the shader. `image` is always `pixels`.
OPERATIONS: Final = {
    **GENERAL,
    **{axis: _of(f"{{a}}.{axis}", a=0) for axis in "xyz"},
    "ramp_segment": _of("mix({a}, {b}, node_progress(node_mean({at}), {span}.xy))", a=0, b=1, at=0, span=0),
    **{
        f"{projection}_{channels}": _of(
            f"node_{projection}({{image}}, {{vector}} * {{scale}}{more}).{channels}",
            image=0,
            vector=vector,
            scale=1,
        )
        for projection, vector, more in (("flat", "uv", ""), ("triplanar", "position", ", surface.normal"))
        for channels in ("rgb", "a")
    },
    "material": _of(
        "NodeMaterial(saturate({color}), node_ratio({metalness}), node_ratio({roughness}),"
        " max({emissive} * {emissive_strength}, vec3f(0.0)), node_unit({normal}), node_ratio({occlusion}),"
        " node_ratio({alpha}), max(node_mean({ior}), 1.0))",
        color="object_color",
        metalness=0,
        roughness=0.6,
        emissive=0,
        emissive_strength=1,
        normal="world_normal",
        occlusion=1,
        alpha=1,
        ior=1.5,
    ),
}
