"""Clips, skins and inverse kinematics, checked by trigonometry and by rendered pixels."""

import base64
import json
import math
from pathlib import Path
from typing import Any

import numpy
import pytest

from library.media.example.robot_twin import ARM, LIMITS
from library.media.tests.helpers import run
from library.media.tests.test_scene import FRONT, centre_of, skinned_gltf
from library.tests.support.workbench import Workbench
from meshfold.actors import Effects
from meshfold.core.errors import WiringError
from meshfold_media import Clip, Mesh, SceneState


@pytest.fixture
def objects(tmp_path: Path) -> dict[str, Any]:
    """The skinned square, whose bone has a parent that the clip `turn` rotates by 2 rad in two seconds."""
    document = json.loads(skinned_gltf())
    turn = numpy.array([[0, 0, 0, 1], [0, 0, math.sin(1), math.cos(1)]], "f4").tobytes()
    index = len(document["buffers"])
    uri = f"data:application/octet-stream;base64,{base64.b64encode(turn).decode()}"
    document["buffers"].append({"uri": uri, "byteLength": 32})
    document["bufferViews"].append({"buffer": index, "byteLength": 32})
    document["accessors"].append({"bufferView": index, "type": "VEC4", "componentType": 5126, "count": 2})
    document["nodes"].append({"name": "hips", "children": [1]})
    document["scenes"] = [{"nodes": [0, 2]}]
    channel = {"sampler": 0, "target": {"node": 2, "path": "rotation"}}
    document["animations"].append(
        {"name": "turn", "samplers": [{"input": 4, "output": index}], "channels": [channel]}
    )
    (path := tmp_path / "it.gltf").write_text(json.dumps(document))
    return {"it": {"file": str(path)}}


def tip_of(base: float, shoulder: float, elbow: float, wrist: float) -> tuple[float, float, float]:
    """Return the forward kinematics of the example's arm."""
    tilts = numpy.cumsum([shoulder, elbow, wrist])
    reach, height = float(-numpy.sin(tilts) @ (0.6, 0.5, 0.3)), float(numpy.cos(tilts) @ (0.6, 0.5, 0.3))
    return reach * math.cos(base), 0.28 + height, -reach * math.sin(base)


@pytest.mark.covers("R54")
def test_an_arm_reaches_targets_within_its_limits_and_follows_a_path_smoothly() -> None:
    low, high = numpy.array(list(LIMITS.values())).T
    scattered = [tip_of(*angles) for angles in numpy.random.default_rng(1).uniform(low, high, (30, 4))]
    path = [(0.7, 0.35, z / 100) for z in range(20)]
    with Workbench("scene.inverse_kinematics", objects=ARM, joints=LIMITS, tip="tip") as bench:
        assert "cannot reach" in bench.failure((2.0, 0.0, 0.0), "target")
        solutions = []
        for target in scattered + path:
            angles = bench.result(target, "target").joints
            assert math.dist(tip_of(**angles), target) < 1e-4
            solutions.append([angles[name] for name in LIMITS])
    assert (low <= solutions).all() and (solutions <= high).all()
    assert numpy.abs(numpy.diff(solutions[-20:], axis=0)).max() < 0.05


def test_a_camera_on_a_moving_cart_aims_at_its_target() -> None:
    scene = {"cart": {}, "head": {"parent": "cart"}}
    with Workbench(
        "scene.inverse_kinematics", objects=scene, joints={"head": [-3, 3]}, tip="head", aim=[2, 0, 0]
    ) as bench:
        bench.send(SceneState({"cart": 0.5, "head": 1}, {"cart": (4, 0, 0)}), "pose")
        assert "no object 'mast'" in bench.failure(SceneState({"mast": 1}), "pose")
        angles = bench.result((1.0, 2.0, 0.0), "target").joints
    assert angles == pytest.approx({"cart": 0.5, "head": math.atan2(2, -3) - 0.5}, abs=1e-4)


def test_a_bone_is_solved_on_top_of_a_clip(objects: dict[str, Any], tmp_path: Path) -> None:
    with Workbench(
        "scene.inverse_kinematics",
        Effects(files=[tmp_path]),
        objects=objects,
        joints={"it/hips": [-3, 3]},
        tip="it/bone",
    ) as bench:
        bench.send(SceneState(clips={"it/right": Clip(1), "it/turn": Clip(1)}), "pose")
        assert bench.result((0.0, 2.0, 0.0), "target").joints["it/hips"] == pytest.approx(
            math.pi / 2 - 1, abs=1e-4
        )


@pytest.mark.parametrize(("joint", "reason"), [("knee", "no object"), ("floor", "does not move")])
def test_a_joint_must_move_the_tip(joint: str, reason: str) -> None:
    with (
        pytest.raises(WiringError, match=reason),
        Workbench("scene.inverse_kinematics", objects=ARM, joints={joint: [0, 1]}, tip="tip"),
    ):
        pass


def test_a_layer_replaces_or_adds_within_its_mask(objects: dict[str, Any], tmp_path: Path) -> None:
    with Workbench("scene.render", Effects(files=[tmp_path]), objects=objects, **FRONT) as bench:
        for name, clip, centre in (
            ("up", Clip(1, layer=1), [0, 2]),
            ("up", Clip(1, 0.25, layer=1, mask=("it/hips",)), [1.5, 0.5]),
            ("up", Clip(3, 0.5, mode="add"), [2, 1]),
            ("turn", Clip(1, layer=1, mask=("it/bone",)), [2, 0]),
            ("turn", Clip(1, 0.5, mode="add"), [2 * math.cos(0.5), 2 * math.sin(0.5)]),
            ("morph", Clip(1, 0.5, mode="add"), [1, 0]),
        ):
            assert (
                centre_of(bench.result(SceneState(clips={f"it/{name}": clip, "it/right": Clip(1)}))) == centre
            )


def test_clips_are_blended_between_their_points() -> None:
    with Workbench("scene.blend_clips", clips={"stand": [0], "run": [4], "walk": [1]}) as bench:
        bench.send(2.0, "time")
        for speed in (-1.0, 0.25, 1.0, 3.0, 9.0):
            clips = bench.result([speed], "point").clips
            for name, alone in zip(("stand", "walk", "run"), numpy.eye(3), strict=True):
                assert (clips[name].time, clips[name].weight) == pytest.approx(
                    (2, numpy.interp(speed, [0, 1, 4], alone))
                )
        assert "length 1" in bench.failure([1.0, 2.0], "point")
    square = {"a": [0, 0], "b": [1, 0], "c": [0, 1], "d": [1, 1]}
    clips = run("scene.blend_clips", {"time": 0.0, "point": [1.0, 0.25]}, clips=square).clips
    assert [clips[name].weight for name in square] == [0, 0.75, 0, 0.25]


def test_each_event_is_emitted_once_in_each_loop() -> None:
    with Workbench("scene.clip_events", events={"b": 1.5, "a": 0}, period=2) as bench:
        for time, names in ((0, "a"), (0, ""), (1.5, "b"), (6.1, "ababa"), (1, ""), (2, "ba"), (999, "")):
            bench.send(float(time), "time")
            assert bench.values() == list(names)
        assert "the time must" in bench.failure(math.nan, "time")


def test_root_motion_continues_across_loops(objects: dict[str, Any], tmp_path: Path) -> None:
    objects["it"] |= {"size": [3, 3, 3], "rotation": [0, math.pi / 2, 0]}
    with Workbench("scene.root_motion", Effects(files=[tmp_path]), objects=objects, bone="it/bone") as bench:
        for time, distance in ((1, 0), (1.5, 1.5), (6.5, 15)):
            pose = bench.result(SceneState(clips={"it/right": Clip(time), "it/up": Clip(time)}))
            assert pose.positions["it/bone"] == pytest.approx((0, time % 2, 0), abs=1e-4)
            assert bench.values("moved") == [pytest.approx((0, 0, -distance), abs=1e-4)]


def test_a_skin_follows_the_nearer_bone_more() -> None:
    hose = Mesh.of([[0, 0, 0], [1, 0, 0], [3, 0, 0]], [[0, 1, 2]])
    pose = SceneState({"b": math.pi / 2}, {"b": (3, 0, 5)})
    bent = run(
        "scene.skin",
        {"mesh": hose, "in": pose},
        objects={"a": {}, "b": {"position": [3, 0, 0]}},
        bones=["a", "b"],
    )
    # Four fifths of (1, 0, 0), and one fifth of (3, -2, 5).
    assert bent.vertices == pytest.approx(numpy.array([[0, 0, 0], [1.4, -0.4, 1], [3, 0, 5]]), abs=1e-5)
