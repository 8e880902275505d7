"""Tone mapping, ambient occlusion, vertex colours, billboards and the sky, against their formulas."""

import math
from typing import Any

import numpy
import pytest

from library.media.tests.helpers import assert_shows, run
from library.media.tests.test_shader import WALL, P, X, Y, node
from library.tests.support.workbench import Workbench
from meshfold_media import Mesh, SceneState, Shader

pytestmark = pytest.mark.usefixtures("no_antialiasing")

LIGHT = numpy.exp(P) / 2


def render(inputs: dict[str, Any], **settings: Any) -> Any:
    return run("scene.render", {"in": SceneState()} | inputs, **WALL | settings)


@pytest.mark.covers("R58")
@pytest.mark.parametrize(
    ("curve", "expected"),
    [
        ("clip", LIGHT),
        ("reinhard", 1 - 1 / (1 + LIGHT)),
        ("aces", numpy.polyval([2.51, 0.03, 0], LIGHT) / numpy.polyval([2.43, 0.59, 0.14], LIGHT)),
        ("exponential", -numpy.expm1(-LIGHT)),
    ],
)
def test_tone_mapping_gets_light_that_is_brighter_than_white(curve: str, expected: Any) -> None:
    lamp = run("shader.material", {"emissive": node("exp", a="position")}, color=0)
    assert_shows(render({"paint": lamp}, tone_mapping=curve, exposure=0.5), expected)


def test_a_corner_is_darkened_by_the_volume_of_a_spherical_cap() -> None:
    vertices = [[x, y, abs(x)] for x in (-3, 0, 3) for y in (-3, 3)]
    groove = Mesh.of(vertices, [[0, 2, 1], [1, 2, 3], [2, 4, 3], [3, 4, 5]])
    objects = {"groove": {"shape": "input", "color": "#ffffff"}}
    row = render({"groove": groove}, objects=objects, occlusion={"radius": 1}).pixels[32, :, 0]
    cap_height = (1 - math.sqrt(2) * abs(X[32, :, 0])).clip(0)
    assert 1 - (row / 255) ** 2.2 == pytest.approx(cap_height**2 * (3 - cap_height) / 4, abs=0.05)


def test_flat_and_distant_surfaces_do_not_occlude() -> None:
    objects = {
        "floor": {"shape": "box", "size": [9, 0.1, 9]},
        "crate": {"shape": "box", "position": [0, 2, 1]},
    }
    plain, occluded = (
        render({}, objects=objects, camera={"position": [1, 5, 4]}, occlusion=it).pixels
        for it in (None, {"radius": 0.2})
    )
    assert (abs(plain.astype(int) - occluded) > 2).mean() < 0.002


@pytest.mark.covers("R57")
@pytest.mark.parametrize("material", [None, "paint"])
def test_vertex_colours_are_interpolated(material: str | None) -> None:
    plain = Mesh.of([[-2, -2, 0], [7, -2, 0], [-2, 7, 0]], [[0, 1, 2]])
    painted = Mesh.of(plain.vertices, plain.faces, numpy.eye(3))
    scene: dict[str, Any] = WALL | {
        "objects": {"part": {"shape": "input", "color": "#ffffff", "material": material}}
    }
    with Workbench("scene.render", **scene) as bench:
        bench.send(SceneState())
        if material:
            bench.send(Shader.of("vertex_color"), material)
        for mesh, expected in (
            (plain, 1),
            (painted, numpy.dstack((5 - X - Y, X + 2, Y + 2)) / 9),
            (plain, 1),
        ):
            assert_shows(bench.result(mesh, "part"), expected)


def test_vertex_colours_are_combined_skinned_and_exported() -> None:
    corners = numpy.eye(3)
    both = run(
        "model.combine", {"a": Mesh.of(corners, [[0, 1, 2]], corners), "b": Mesh.of(-corners, [[0, 1, 2]])}
    )
    bent = run("scene.skin", {"in": SceneState(), "mesh": both}, objects={"arm": {}}, bones=["arm"])
    lines = run("model.encode", {"in": bent}, format="obj").decode().splitlines()
    colors = [list(map(float, line.split()[4:])) for line in lines if line.startswith("v ")]
    assert colors == corners.tolist() + [[1, 1, 1]] * 3
    with pytest.raises(ValueError, match="from 0 to 1"):
        Mesh.of(corners, [[0, 1, 2]], 255 * corners)


@pytest.mark.parametrize("position", [[5, 3, -2], [0, 9, 0]])
def test_a_billboard_on_a_turned_object_faces_the_camera(position: list[int]) -> None:
    objects = {
        "arm": {"rotation": [1, 2, 3]},
        "label": {"shape": "billboard", "parent": "arm", "size": [2, 1, 1], "color": "#ffffff"},
    }
    image = render({}, objects=objects, camera={"position": position, "extent": 4})
    assert_shows(image, (abs(X) < 1) & (abs(Y) < 0.5))


def test_the_sky_follows_the_elevation_and_a_mirror_reflects_it() -> None:
    sky = {"zenith": "#0000ff", "horizon": "#00ff00", "ground": "#ff0000"}
    pixels = render({}, objects={}, sky=sky, camera={"position": [3, -4, 0], "fov": 90}).pixels
    sine = (0.8 * 2 + 0.6 * Y) / numpy.sqrt(4 + X**2 + Y**2)
    numpy.testing.assert_allclose(pixels[..., :3], 255 * numpy.dstack((0 * sine, 1 - sine, sine)), atol=3)
    mirror = {"mirror": {"shape": "box", "color": "#ffffff", "metalness": 1, "roughness": 0}}
    pixels = render({}, objects=mirror, sky=sky, lights=[], camera={"position": [0, 5, 0]}).pixels
    assert pixels[0, 0, 0] == 255 and pixels[32, 32, :3].tolist() == pytest.approx([0, 0, 255], abs=15)
