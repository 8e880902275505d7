"""Shader networks, rendered by wgpu and compared with NumPy pixel by pixel."""

import itertools
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy
import pytest
from scipy import ndimage, spatial

from actors.tests.reflow_exports import export
from library.media.tests.helpers import assert_shows, run
from library.media.tests.test_scene import FRONT, centre_of, skinned_gltf
from library.tests.support.workbench import Workbench
from meshfold.actors import Effects, Network, template
from meshfold.core import Graph
from meshfold.core.errors import WiringError
from meshfold.core.stores import Keyspace
from meshfold.library import Image
from meshfold_media import Clip, Mesh, SceneState, Shader
from meshfold_media.shader.expression import Node, apply
from meshfold_media.shader.nodes import Apply
from meshfold_media.shader.operations import GENERAL

pytestmark = pytest.mark.usefixtures("no_antialiasing")

#: A wall that fills the image. Under this light, it shows exactly its colour.
WALL: dict[str, Any] = {
    "objects": {
        "wall": {"shape": "billboard", "size": [4, 4, 1], "offset": [0, 0, 0.3], "material": "paint"}
    },
    "width": 64,
    "height": 64,
    "background": "#000000",
    "camera": {"position": [0, 0, 10], "extent": 4},
    "lights": [{"kind": "ambient", "intensity": math.pi}],
}
AXIS = (numpy.arange(64) - 31.5) / 16
#: The point of the wall at each pixel.
P = numpy.dstack(numpy.meshgrid(AXIS, -AXIS, 0.3))
X, Y = P[..., :1], P[..., 1:2]
B = numpy.array([0.7, -0.4, 0.2])


def length(vectors: Any) -> Any:
    return numpy.linalg.norm(vectors, axis=-1, keepdims=True)


def unit(vectors: Any) -> Any:
    return vectors / length(vectors)


def ease(values: Any) -> Any:
    return numpy.polyval([-2, 3, 0, 0], values.clip(0, 1))


def pcg3d(cells: Any) -> Any:
    v = cells.astype("int32").view("uint32") * 1664525 + 1013904223
    for shift in (16, 32):
        for axis in range(3):
            v[..., axis] += v[..., axis - 1] * v[..., axis - 2]
        v ^= v >> shift
    return v / 2**32


GRID = numpy.moveaxis(numpy.indices((21, 21, 21)), 0, -1) - 10


def noise(points: Any) -> Any:
    at = numpy.moveaxis(numpy.floor(points) + ease(points % 1) + 10, -1, 0)
    return ndimage.map_coordinates(pcg3d(GRID)[..., 0], at, order=1)[..., None]


def bricks() -> Any:
    wall = numpy.ones_like(X)
    for row, column in itertools.product(range(-4, 4), range(-5, 5)):
        inside = (abs(X - (column - row / 2 + 0.5)) < 0.45) & (abs(Y - (row / 2 + 0.25)) < 0.2)
        wall[inside] = -pcg3d(numpy.array([[column, row, 0]]))[0, 0]
    return wall


UNARY = {
    **{
        name: getattr(numpy, name)(P) for name in ("abs", "sign", "floor", "ceil", "sin", "cos", "tan", "exp")
    },
    "value": P,
    "negate": -P,
    "invert": 1 - P,
    "fract": P % 1,
    "sqrt": abs(P) ** 0.5,
    "log": numpy.log(P.clip(1e-9)),
    "asin": numpy.asin(P.clip(-1, 1)),
    "acos": numpy.acos(P.clip(-1, 1)),
    "length": length(P),
    "normalize": unit(P),
    "smoothstep": ease(P),
    "clamp": P.clip(0, 1),
}
BINARY = {
    **{
        name: getattr(numpy, name)(P, B)
        for name in ("add", "subtract", "multiply", "divide", "atan2", "cross")
    },
    "min": numpy.minimum(P, B),
    "max": numpy.maximum(P, B),
    "modulo": numpy.fmod(P, B),
    "power": abs(P) ** B,
    "step": P <= B,
    "dot": P @ B[:, None],
    "distance": length(P - B),
    "reflect": P @ (numpy.eye(3) - 2 * numpy.outer(B, B)),
}
BLENDS = {
    "mix": B,
    "mix_add": P + B,
    "mix_subtract": P - B,
    "mix_multiply": P * B,
    "mix_darken": numpy.minimum(P, B),
    "mix_lighten": numpy.maximum(P, B),
    "mix_difference": abs(P - B),
    "mix_screen": 1 - (1 - P) * (1 - B),
    "mix_overlay": numpy.where(P < 0.5, 2 * P * B, 1 - 2 * (1 - P) * (1 - B)),
}
PAIR = {"a": "position", "b": B.tolist()}
TURN = spatial.transform.Rotation.from_euler("xyz", [0.3, 0.5, 1]).as_matrix()
#: The values of the inputs of each operation, and its result.
CASES: dict[str, tuple[dict[str, Any], Any]] = {
    **{name: ({"a": "position"}, result) for name, result in UNARY.items()},
    **{name: (PAIR, result) for name, result in BINARY.items()},
    **{name: (PAIR | {"factor": 0.75}, 0.25 * P + 0.75 * result) for name, result in BLENDS.items()},
    **{name: ({}, P) for name in ("position", "world_position")},
    **{name: ({}, [0, 0, 1]) for name in ("normal", "world_normal", "view")},
    "uv": ({}, P * [0.25, -0.25, 0] + [0.5, 0.5, 0]),
    "object_color": ({}, 0.604),
    "vertex_color": ({}, 1),
    "time": ({}, 1.25),
    "combine": ({"x": 1, "y": "position", "z": -1}, P.mean(2, keepdims=True) * [0, 1, 0] + [1, 0, -1]),
    "map_range": ({"a": "position", "from_min": 1, "from_max": 5, "to_min": -1, "to_max": -3}, -(P + 1) / 2),
    "transform": ({"offset": B.tolist(), "scale": 0.5, "rotation": [0.3, 0.5, 1]}, (P + B) / 2 @ TURN.T),
    "gradient_linear": ({"scale": 0.5}, (X / 2).clip(0, 1)),
    "gradient_quadratic": ({}, X.clip(0, 1) ** 2),
    "gradient_easing": ({}, ease(X)),
    "gradient_diagonal": ({}, ((X + Y) / 2).clip(0, 1)),
    "gradient_spherical": ({}, (1 - length(P)).clip(0)),
    "gradient_radial": ({}, numpy.angle(X + 1j * Y) / math.tau + 0.5),
    "checker": ({"scale": 2, "b": "#ff8000"}, (X // 0.5 + Y // 0.5) % 2 * [1, 0.216, 0]),
    "brick": ({"b": -1, "mortar_size": 0.1}, bricks()),
    "bands": ({"distortion": 2}, (1 + numpy.sin(math.tau * (X + 2 * noise(P)))) / 2),
    "rings": ({}, (1 + numpy.sin(math.tau * length(P))) / 2),
    "noise": ({"detail": 1.5}, (8 * noise(P) + 4 * noise(2 * P) + noise(4 * P)) / 13),
    "musgrave": ({}, (16 * noise(P) + 4 * noise(2 * P) + noise(4 * P)) / 21),
    "voronoi": (
        {"randomness": 0.8},
        numpy.minimum(spatial.KDTree((GRID + 0.8 * pcg3d(GRID)).reshape(-1, 3)).query(P, [1])[0], 1),
    ),
    "fresnel": ({"ior": 3}, 0.25),
    "bump": ({"height": "uv", "strength": 6}, unit([-0.5, 0.5, 1])),
    "normal_map": ({"color": [0.6, 0.8, 0.9], "strength": 2}, unit([0.4, 1.2, 0.8])),
}


def node(operation: str, **values: Any) -> Any:
    return run("shader.node", {}, operation=operation, values=values)


@pytest.fixture
def wall(no_antialiasing: None) -> Iterator[Workbench]:
    with Workbench("scene.render", **WALL) as bench:
        bench.send(SceneState(time=1.25))
        yield bench


@pytest.mark.covers("R60")
@pytest.mark.parametrize("operation", GENERAL)
def test_each_operation_equals_numpy(operation: str, wall: Workbench) -> None:
    values, expected = CASES[operation]
    shader = run(
        "shader.node",
        {"a": node(operation, **values)},
        operation="map_range",
        values={"from_min": -2, "from_max": 2},
    )
    assert_shows(wall.result(shader, "paint"), (numpy.array(expected) + 2) / 4)
    assert f"`{operation}`" in str(Apply.__doc__)


@pytest.mark.covers("R60")
def test_an_imported_network_paints_a_model() -> None:
    stops = [{"position": -1, "color": [1, 0, 0, 1]}, {"position": 1, "color": [0, 0, 1, 1]}]
    nodes = {
        "position": {},
        "separate_xyz": {},
        "const_float": {"value": 0.8},
        "math": {"op": "multiply"},
        "color_ramp": {"stops": stops},
        "checker_texture": {"scale": 1, "color1": [1, 1, 1]},
        "color_mix": {"mode": "multiply", "fac": {"type": "constFloat", "c": 1}},
        "const_color": {"r": 0, "b": 0},
        "principled_bsdf": {"emission_strength": {"type": "constFloat", "c": 0.5}},
        "material_output": {},
        "compiler": {},
    }
    links = [
        ("position shader", "separate_xyz input"),
        ("separate_xyz y", "math a"),
        ("const_float shader", "math b"),
        ("math shader", "color_ramp input"),
        ("color_ramp shader", "color_mix a"),
        ("checker_texture shader", "color_mix b"),
        ("color_mix shader", "principled_bsdf base_color"),
        ("const_color shader", "principled_bsdf emission"),
        ("principled_bsdf shader", "material_output surface"),
        ("material_output shader", "compiler shader"),
    ]
    text = export(
        {name: (f"tpl_shader_{name}", settings) for name, settings in nodes.items()},
        links,
        {"position _trigger": True, "checker_texture scale": {"type": "Flow"}},
        outports={"material": {"nodeId": "compiler", "portName": "material"}},
    )
    with Network.from_reflow(text) as net:
        net.add("render", template("scene.render", **WALL))
        net.connect("compiler.out", "render.paint")
        frames = net.graph.stream(net.route("render.out"))
        net.start()
        net.publish("render.in", SceneState())
        assert net.drain(60)
        (frame,) = frames.blocking(timeout=0)
    ramp = (0.4 * Y + 0.5).clip(0, 1) * [-1, 0, 1] + [1, 0, 0]
    assert_shows(frame.value, ramp * numpy.where((X // 1 + Y // 1) % 2, 1, 0.2) + [0, 0.4, 0])


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("color_mix", {"mode": "hue"}),
        ("color_ramp", {"stops": [1]}),
        ("bump_map", {"height": {"type": "time"}}),
    ],
)
def test_a_setting_without_an_equivalent_is_not_imported(name: str, settings: dict[str, Any]) -> None:
    with pytest.raises(WiringError, match="cannot be imported"):
        Network.from_reflow(export({"it": (f"tpl_shader_{name}", settings)}, [], {}))


def test_a_measurement_changes_the_colour(wall: Workbench) -> None:
    stops = [[20, "#0000ff"], [80, "#00ff00"], [80, "#ff0000"]]
    with Workbench("shader.ramp", exposed=["in"], stops=stops) as ramp:
        for celsius, color in ((5, [0, 0, 1]), (35, [0, 0.25, 0.75]), (80, [1, 0, 0])):
            assert_shows(wall.result(ramp.result(Shader.of(celsius)), "paint"), color)


def test_a_file_shows_plain_readings(tmp_path: Path) -> None:
    with Network(Graph(), "oven") as net:
        net.add("celsius", template("shader.constant"), types={"in": float})
        net.add("ramp", template("shader.ramp", stops=[[20, "#0000ff"], [80, "#00ff00"]]))
        net.add("pose", template("compute", expression="{'joints': {'wall': value}}"))
        net.add("render", template("scene.render", **WALL))
        net.connect("celsius.out", "ramp.in")
        net.connect("ramp.out", "render.paint")
        net.connect("pose.out", "render.in")
        net.save(tmp_path / "oven.toml")
    with Network.load(tmp_path / "oven.toml") as net:
        frames = net.graph.stream(net.route("render.out"))
        net.start()
        net.publish("pose.in", 0.0)
        for celsius in (35.0, math.nan):
            net.publish("celsius.in", celsius)
        assert net.drain(60)
        (frame,) = frames.blocking(timeout=0)
        assert [event.actor for event in net.events(0) if event.kind == "failed"] == ["celsius"]
    assert_shows(frame.value, [0, 0.25, 0.75])


def test_a_constant_is_a_number_a_vector_or_a_colour() -> None:
    with Workbench("shader.constant") as bench:
        shaders = bench.results([2, [1, 2, 3], "#ff0000"])
        assert [shader.nodes[0].value for shader in shaders] == [(2, 2, 2), (1, 2, 3), (1, 0, 0)]
        assert "null" in bench.failure(None)


def test_a_pattern_moves_with_its_object() -> None:
    objects = {"block": {"shape": "box", "size": [9, 9, 0.6], "material": "paint"}}
    state = SceneState(joints={"block": math.pi / 2}, positions={"block": (1, 0, 0)})
    image = run("scene.render", {"in": state, "paint": node("position")}, **WALL | {"objects": objects})
    assert_shows(image, numpy.dstack((Y, 1 - X, P[..., 2])))


@pytest.mark.parametrize("shape", ["box", "sphere", "cylinder", "cone"])
@pytest.mark.parametrize("position", [[1, 0, 9], [9, 0, 2], [-2, 0, -9]])
def test_an_image_is_upright_on_the_sides_of_a_shape(shape: str, position: list[int]) -> None:
    objects = {"it": {"shape": shape, "size": [4, 4, 4], "material": "paint"}}
    scene = WALL | {"objects": objects, "camera": {"position": position, "extent": 4}}
    uv = run("scene.render", {"in": SceneState(), "paint": Shader.of("uv")}, **scene).pixels
    assert uv[40, 30, 0] < uv[40, 33, 0] and uv[24, 32, 1] < uv[40, 32, 1]


def test_a_billboard_shows_the_latest_image_with_its_opacity(wall: Workbench) -> None:
    random = numpy.random.default_rng(1)
    with Workbench("shader.image") as texture:
        for zoom in (1, 1, 32):
            pixels = random.integers(30, 256, (64, 64, 4), "uint8")
            color = texture.result(Image(pixels.repeat(zoom, 0).repeat(zoom, 1), "rgba"), "image")
            material = run("shader.material", {"color": color, "alpha": texture.values("alpha")[0]})
            linear = ((pixels[..., :3] / 255 + 0.055) / 1.055) ** 2.4
            assert_shows(wall.result(material, "paint"), linear * pixels[..., 3:] / 255)
        assert "resize it" in texture.failure(Image(numpy.zeros((1, 2049, 3), "uint8"), "rgb"), "image")


def test_a_slope_without_texture_coordinates_gets_a_triplanar_texture() -> None:
    slope = Mesh.of([[x, y, -0.8 * x - 0.9 * y] for x, y in ((-3, -3), (8, -3), (-3, 8))], [[0, 1, 2]])
    pixels = numpy.random.default_rng(2).integers(60, 256, (4, 4, 1), "uint8")
    inputs = {"image": Image(pixels, "gray")}
    normal = unit([0.8, 0.9, 1])
    z = -0.8 * X - 0.9 * Y
    views = [
        ndimage.map_coordinates(pixels[..., 0] / 255, [2 * v - 0.5, 2 * u - 0.5], order=1, mode="grid-wrap")
        for u, v in ((-z, -Y), (X, z), (X, -Y))
    ]
    scene: dict[str, Any] = WALL | {"objects": {"hill": {"shape": "input", "material": "paint"}}}
    with Workbench("scene.render", **scene) as bench:
        bench.send(SceneState())
        bench.send(slope, "hill")
        shader = run("shader.image", inputs, projection="triplanar", scale=0.5, encoding="linear")
        assert_shows(bench.result(shader, "paint"), numpy.average(views, 0, normal**4))
        assert_shows(bench.result(node("fresnel"), "paint"), 0.04 + 0.96 * (1 - normal[2]) ** 5)
        assert "hill has no texture coordinates" in bench.failure(run("shader.image", inputs), "paint")


def test_a_material_reflects_light_as_the_gltf_specification_says() -> None:
    lights = [
        {"kind": "directional", "position": [0, 0, 5], "intensity": 1},
        {"kind": "ambient", "intensity": 1},
    ]
    material = run(
        "shader.material",
        {},
        color=0.5,
        metalness=0.3,
        roughness=0.5,
        ior=3,
        occlusion=0.4,
        normal=[0.28, 0, 0.96],
    )
    image = run("scene.render", {"in": SceneState(), "paint": material}, **WALL | {"lights": lights})
    cosine, alpha_squared = 0.96, 0.5**4
    distribution = alpha_squared / math.pi / (cosine**2 * (alpha_squared - 1) + 1) ** 2
    visibility = 1 / (4 * cosine * math.sqrt(alpha_squared + (1 - alpha_squared) * cosine**2))
    specular = (0.7 * 0.25 + 0.3 * 0.5) * distribution * visibility
    assert_shows(image, (cosine + 0.4) * 0.7 * 0.5 / math.pi + cosine * specular)


def test_a_material_replaces_that_of_a_skinned_model(tmp_path: Path) -> None:
    (path := tmp_path / "flag.gltf").write_text(skinned_gltf())
    objects = {"flag": {"file": str(path), "material": "paint"}}
    with Workbench("scene.render", Effects(files=[tmp_path]), objects=objects, **FRONT) as bench:
        bench.send(Shader.of("#00ff00"), "paint")
        image = bench.result(SceneState(clips={"flag/right": Clip(1)}))
    assert centre_of(image, 1) == [2, 0] and not image.pixels[..., 0].any()


def test_an_input_returns_to_its_parameter_when_it_is_disconnected() -> None:
    with Workbench("shader.node", operation="value", values={"a": 1}) as bench:
        bench.net.add("other", template("shader.node", operation="value", values={"a": 2}))
        bench.net.connect("other.out", "it.a")
        bench.net.publish("other.trigger", True)
        assert bench.values()[-1] == Shader.of(2)
        bench.net.disconnect("other.out", "it.a")
        assert bench.result(True, "trigger") == Shader.of(1)


def test_a_node_keeps_its_image_over_a_restart(tmp_path: Path) -> None:
    with Keyspace(tmp_path / "state") as store, Workbench("shader.image", network={"store": store}) as bench:
        shader = bench.result(Image(numpy.ones((512, 512, 3), "uint8"), "rgb"), "image")
    with Keyspace(tmp_path / "state") as store, Workbench("shader.image", network={"store": store}) as bench:
        assert bench.values()[-1] == shader


def test_shared_nodes_count_once_and_the_size_is_limited() -> None:
    shader = Shader.of(1)
    for _ in range(255):
        shader = apply("add", {"a": shader, "b": shader})
    with Workbench("shader.node", operation="sin") as bench:
        assert "1 to 256 nodes" in bench.failure(shader, "a")


def test_an_invalid_shader_is_rejected() -> None:
    for nodes, reason in (
        ([Node("1.0); discard; (")], "no operation"),
        ([Node("sin", (0,))], "earlier nodes"),
        ([Node("constant", value=(0, math.nan, 0))], "between"),
        ([Node("pixels")], "needs a texture"),
        ([Node("uv"), Node("flat_rgb", (0, 0, 0))], "cannot be the input `image`"),
        ([Node("uv"), Node("material", (0,) * 9), Node("sin", (1,))], "`material` cannot be the input"),
    ):
        with pytest.raises(ValueError, match=reason):
            Shader(tuple(nodes))
    with pytest.raises(WiringError, match="has no input 'b'"):
        node("sin", b=1)
