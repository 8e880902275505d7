"""Rendered scenes, checked by the pixels at known places."""

import base64
import io
import json
import math
from pathlib import Path
from typing import Any

import numpy
import pytest
import trimesh
from PIL import Image as Pillow

from library.media.tests.helpers import run
from library.tests.support.workbench import Workbench
from meshfold.actors import Effects
from meshfold.core.errors import EffectDenied, WiringError
from meshfold.library import Image
from meshfold_media import Clip, Mesh, SceneState

#: The image shows x and y from -4 to 4, at ten pixels for each metre.
FRONT: dict[str, Any] = {
    "width": 80,
    "height": 80,
    "background": "#000000",
    "camera": {"position": [0, 0, 10], "extent": 8},
    "lights": [{"kind": "ambient", "intensity": 3}],
}


def centre_of(image: Image, channel: int = 0) -> Any:
    """Return the centre of the bright pixels, in metres."""
    rows, columns = numpy.nonzero(image.pixels[..., channel] > 128)
    return pytest.approx([(columns.mean() - 39.5) / 10, (39.5 - rows.mean()) / 10], abs=0.1)


def skinned_gltf() -> str:
    """Return a square on one bone. In two seconds, the clips move the bone by 4 m, or morph it leftwards."""
    arrays = [
        (
            "VEC3",
            "f4",
            [[x / 2, y / 2, 0] for x, y in ((-1, -1), (1, -1), (1, 1), (-1, -1), (1, 1), (-1, 1))],
        ),
        ("VEC4", "u2", [[0, 0, 0, 0]] * 6),
        ("VEC4", "f4", [[1, 0, 0, 0]] * 6),
        ("MAT4", "f4", [numpy.eye(4).tolist()]),
        ("SCALAR", "f4", [0, 2]),
        ("VEC3", "f4", [[0, 0, 0], [4, 0, 0]]),
        ("VEC3", "f4", [[0, 0, 0], [0, 4, 0]]),
        ("VEC3", "f4", [[-2, 0, 0]] * 6),
    ]
    document: dict[str, Any] = {
        "asset": {"version": "2.0"},
        "buffers": [],
        "bufferViews": [],
        "accessors": [],
    }
    for index, (kind, dtype, values) in enumerate(arrays):
        array = numpy.array(values, dtype)
        uri = f"data:application/octet-stream;base64,{base64.b64encode(array.tobytes()).decode()}"
        document["buffers"].append({"uri": uri, "byteLength": array.nbytes})
        document["bufferViews"].append({"buffer": index, "byteLength": array.nbytes})
        component = {"f4": 5126, "u2": 5123}[dtype]
        document["accessors"].append(
            {"bufferView": index, "type": kind, "componentType": component, "count": len(array)}
        )
    attributes = {"POSITION": 0, "JOINTS_0": 1, "WEIGHTS_0": 2}
    clips = (("right", 5, 1, "translation"), ("up", 6, 1, "translation"), ("morph", 4, 0, "weights"))
    document |= {
        "scenes": [{"nodes": [0, 1]}],
        "nodes": [{"mesh": 0, "skin": 0}, {"name": "bone"}],
        "meshes": [
            {
                "primitives": [{"attributes": attributes, "material": 0, "targets": [{"POSITION": 7}]}],
                "weights": [0],
            }
        ],
        "materials": [{"emissiveFactor": [1, 0, 0]}],
        "skins": [{"joints": [1], "inverseBindMatrices": 3}],
        "animations": [
            {
                "name": name,
                "samplers": [{"input": 4, "output": output, "interpolation": "LINEAR"}],
                "channels": [{"sampler": 0, "target": {"node": node, "path": path}}],
            }
            for name, output, node, path in clips
        ],
    }
    return json.dumps(document)


@pytest.mark.covers("R58")
def test_joints_move_their_children_and_no_frame_depends_on_the_last() -> None:
    objects = {
        "shoulder": {"axis": [0, 0, 5]},
        "elbow": {"parent": "shoulder", "position": [2, 0, 0]},
        "tool": {"parent": "elbow", "shape": "sphere", "offset": [1, 0, 0], "color": "#ff0000"},
    }
    with Workbench("scene.render", objects=objects, **FRONT) as bench:
        assert centre_of(bench.result(SceneState({"shoulder": math.pi / 2, "elbow": math.pi / 2}))) == [-1, 2]
        moved = SceneState(
            positions={"elbow": (0, 1, 0)}, rotations={"shoulder": (0, 0, 2, 0)}, colors={"tool": "#0000ff"}
        )
        assert centre_of(bench.result(moved), 2) == [-1, -1]
        assert "no object 'knee'" in bench.failure(SceneState({"elbow": 1, "knee": 1}))
        assert centre_of(bench.result(SceneState())) == [3, 0]


@pytest.mark.parametrize(
    ("shape", "area", "y"),
    [("box", 24, 0), ("sphere", 6 * math.pi, 0), ("cylinder", 24, 0), ("cone", 12, -1)],
)
def test_a_shape_has_its_silhouette(shape: str, area: float, y: int) -> None:
    image = run(
        "scene.render", {"in": SceneState()}, objects={"it": {"shape": shape, "size": [4, 6, 1]}}, **FRONT
    )
    assert (image.pixels[..., 0] > 128).sum() / 100 == pytest.approx(area, rel=0.05)
    assert centre_of(image) == [0, y]


def test_a_mounted_perspective_camera_sees_the_latest_input_mesh() -> None:
    view: dict[str, Any] = FRONT | {
        "width": 160,
        "camera": {"position": [0, 0, 4], "fov": 90, "parent": "mast"},
    }
    with Workbench("scene.render", objects={"part": {"shape": "input"}, "mast": {}}, **view) as bench:
        bench.send(SceneState(positions={"mast": (4, 0, 0)}))
        for y in (2, -2):
            triangle = Mesh.of([[0, y - 0.5, 0], [2, y - 0.5, 0], [1, y + 1, 0]], [[0, 1, 2]])
            assert centre_of(bench.result(triangle, "part")) == [1, y]


@pytest.mark.parametrize("kind", ["directional", "point", "spot"])
@pytest.mark.parametrize("shadows", [True, False])
def test_an_object_casts_its_shadow_away_from_the_light(kind: str, shadows: bool) -> None:
    objects = {
        "floor": {"shape": "box", "size": [8, 0.1, 8]},
        "ball": {"shape": "sphere", "position": [0, 2, 0]},
    }
    light = {"kind": kind, "position": [20, 20, 0], "shadows": shadows}
    view = FRONT | {"lights": [light], "camera": {"position": [0, 10, 0], "extent": 8}}
    red = run("scene.render", {"in": SceneState()}, objects=objects, **view).pixels[..., 0]
    assert red[40, 60] > 100 and (red[40, 19] < 30) == shadows


def test_bloom_brightens_the_surroundings() -> None:
    objects = {"lamp": {"shape": "box", "emissive": "#ffffff"}}
    plain, glowing = (
        run("scene.render", {"in": SceneState()}, objects=objects, bloom=bloom, **FRONT).pixels[40, 50, 0]
        for bloom in (0, 0.5)
    )
    assert plain == 0 and glowing > 10


@pytest.mark.covers("R54")
def test_blended_clips_move_a_skinned_model(tmp_path: Path) -> None:
    (path := tmp_path / "flag.gltf").write_text(skinned_gltf())
    with Workbench(
        "scene.render", Effects(files=[tmp_path]), objects={"flag": {"file": str(path)}}, **FRONT
    ) as bench:
        for state, centre in (
            (SceneState(clips={"flag/right": Clip(1)}), [2, 0]),
            (SceneState(clips={"flag/right": Clip(1, 0.5), "flag/up": Clip(3.5, 0.5)}), [1, 1.5]),
            (SceneState(clips={"flag/up": Clip(1, 0.5)}), [0, 1]),
            (SceneState(clips={"flag/morph": Clip(1)}), [-2, 0]),
            (SceneState(positions={"flag/bone": (0, -2, 0), "flag": (1, 0, 0)}), [1, -2]),
        ):
            assert centre_of(bench.result(state)) == centre


def with_views(**fields: int) -> str:
    document = json.loads(skinned_gltf())
    return json.dumps(document | {"bufferViews": [view | fields for view in document["bufferViews"]]})


def with_images(count: int, file_format: str) -> str:
    Pillow.new("1", (4096, 4096)).save(file := io.BytesIO(), file_format)
    image = {"uri": f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}"}
    return json.dumps(json.loads(skinned_gltf()) | {"images": [image] * count})


def test_a_model_shows_its_texture(tmp_path: Path) -> None:
    box = trimesh.creation.box((4, 4, 4))
    material = trimesh.visual.material.PBRMaterial(
        baseColorTexture=Pillow.new("RGB", (2, 2), "#00ff00"), metallicFactor=0
    )
    box.visual = trimesh.visual.TextureVisuals(numpy.full((8, 2), 0.5), material)
    box.export(path := str(tmp_path / "box.glb"))
    with Workbench(
        "scene.render", Effects(files=[tmp_path]), objects={"box": {"file": path}}, **FRONT
    ) as bench:
        red, green, blue, _ = bench.result(SceneState()).pixels[40, 40]
    assert green > 200 and max(red, blue) < 20


def test_a_model_must_be_allowed_intact_and_self_contained(tmp_path: Path) -> None:
    objects = {"flag": {"file": str(path := tmp_path / "flag.gltf")}}
    with pytest.raises(EffectDenied), Workbench("scene.render", objects=objects):
        pass
    for text, reason in (
        (skinned_gltf()[:-9], "cannot load"),
        ('{"images": [{"uri": "/x.png"}]}', "another file"),
        (with_views(byteStride=1 << 40, byteLength=1 << 50), "past the end"),
        (with_views(byteStride=-252), "non-negative"),
        (with_images(9, "PNG"), "scale them down"),
        (with_images(1, "BMP"), "not a PNG"),
    ):
        path.write_text(text)
        with (
            pytest.raises(WiringError, match=reason),
            Workbench("scene.render", Effects(files=[tmp_path]), objects=objects),
        ):
            pass
