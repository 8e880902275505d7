"""Rigid bodies and particles, checked by the formulas of mechanics."""

import math
from pathlib import Path
from typing import Any

import numpy
import pytest

from library.media.tests.helpers import run, volume_of
from library.tests.support.workbench import Workbench
from meshfold.core.errors import WiringError
from meshfold.core.stores import Keyspace
from meshfold_media import SceneState

G = 9.81
FLOOR = {"shape": "box", "size": [40, 1, 40], "offset": [0, -0.5, 0]}
CRATE = {"shape": "box", "size": [1, 0.2, 1], "position": [0, 0.1, 0]}
WALL = {"shape": "box", "size": [1, 4, 20], "position": [3, 0, 0]}


def world(item: dict[str, Any], body: dict[str, Any], **obstacles: Any) -> Workbench:
    bodies = {name: {"motion": "kinematic"} for name in obstacles} | {"it": body}
    return Workbench("scene.physics", objects={"it": item, **obstacles}, bodies=bodies, step=1)


@pytest.mark.covers("R58")
def test_a_thrown_body_follows_a_parabola_and_a_failed_step_takes_no_time() -> None:
    with world({"shape": "sphere"}, {"velocity": [1, 5, -2]}) as bench:
        for t in (1, 2, 3):
            assert bench.result(SceneState()).positions["it"] == pytest.approx(
                (t, 5 * t - G * t**2 / 2, -2 * t)
            )
            assert "must be kinematic" in bench.failure(SceneState({"it": 1}))


@pytest.mark.parametrize("shape", ["box", "sphere", "cylinder"])
def test_a_dropped_body_rests_on_the_floor(shape: str) -> None:
    with world(
        {"shape": shape, "size": [1, 0.4, 1], "position": [0, 0.6, 0]}, {}, floor=FLOOR, wall=WALL
    ) as bench:
        assert bench.result(SceneState()).positions["it"] == pytest.approx((0, 0.2, 0), abs=0.005)
        assert bench.values("contacts") == [[("floor", "it")]]


def test_friction_stops_a_crate_and_makes_a_ball_roll() -> None:
    with world(CRATE, {"velocity": [3, 0, 0], "friction": 0.6}, floor=FLOOR) as bench:
        assert bench.result(SceneState()).positions["it"][0] == pytest.approx(3**2 / (2 * 0.6 * G), rel=0.05)
    with world({"shape": "sphere", "position": [0, 0.5, 0]}, {"velocity": [1, 0, 0]}, floor=FLOOR) as bench:
        first, second = bench.results([SceneState()] * 2)
    assert second.positions["it"][0] - first.positions["it"][0] == pytest.approx(5 / 7, rel=0.01)


def test_a_kinematic_body_pushes_a_crate() -> None:
    with world(CRATE, {}, floor=FLOOR, wall=WALL) as bench:
        poses = bench.results(SceneState(positions={"wall": (x, 0, 0)}) for x in (1.1, 0.8, 0.5, 0.5))
    assert poses[-1].positions["it"] == pytest.approx((-0.5, 0.1, 0), abs=0.03)


def test_a_driven_body_stops_at_a_wall_turns_and_drives_on() -> None:
    with world(
        CRATE | {"shape": "cylinder"}, {"motion": "driven", "mass": 80}, floor=FLOOR, wall=WALL
    ) as bench:
        for speeds, position in (
            ((3, 0, 0), (2, 0.1, 0)),
            ((0, 0, math.pi / 2), (2, 0.1, 0)),
            ((1, 0, 0), (2, 0.1, -1)),
        ):
            for command in (speeds, (0, 0, 0)):
                bench.send({"it": command}, "drive")
                pose = bench.result(SceneState())
            assert pose.positions["it"] == pytest.approx(position, abs=0.02)
        assert pose.rotations["it"] == pytest.approx((0, 0.5**0.5, 0, 0.5**0.5), abs=0.01)
        assert "is not a driven or kinematic body" in bench.failure({"door": (1, 0, 0)}, "drive")


def test_an_unstable_step_fails_and_leaves_no_trace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with world({"shape": "box"}, {"motion": "driven"}) as bench:
        bench.result(SceneState())
        bench.send({"it": (1e9, 0, 0)}, "drive")
        assert "unstable" in bench.failure(SceneState())
        bench.send({"it": (0, 0, 0)}, "drive")
        assert bench.result(SceneState()).positions["it"] == pytest.approx((0, -2 * G, 0))
    assert not list(tmp_path.iterdir())


def test_bodies_that_cannot_be_simulated_are_rejected() -> None:
    for item, floor, reason in (
        ({"shape": "cone"}, FLOOR, "must be a box"),
        (CRATE | {"parent": "floor"}, FLOOR, "no parent"),
        (CRATE, FLOOR | {"parent": "it"}, "moves with"),
    ):
        with pytest.raises(WiringError, match=reason), world(dict(item), {}, floor=floor):
            pass


@pytest.mark.covers("R57")
@pytest.mark.parametrize(("drag", "wind"), [(0, [0, 0, 0]), (3, [2, 0, -1])])
def test_particles_follow_the_integral_of_their_forces(drag: float, wind: list[float]) -> None:
    mesh = run("scene.particles", {"time": 7.75}, count=2, spread=0, drag=drag, wind=wind, size=[1, 2, 3])
    velocity, path = numpy.array([0.0, 4, 0]), [numpy.zeros(3)]
    for _ in range(7500):
        velocity += 1e-4 * (drag * (wind - velocity) - (0, G, 0))
        path.append(path[-1] + 1e-4 * velocity)
    assert mesh.vertices.reshape(2, 6, 3).mean(axis=1) == pytest.approx(
        numpy.array([path[7500], path[2500]]), abs=1e-3
    )
    assert volume_of(mesh) == pytest.approx(2, rel=1e-4)


def test_particles_scatter_by_their_region_and_spread() -> None:
    mesh = run("scene.particles", {"time": 0.0}, count=20_000, region=[6, 0, 0], spread=3)
    assert mesh.vertices.var(axis=0)[::2] == pytest.approx([6**2 / 12 + 3**2 / 3, 3**2 / 3], rel=0.05)


def test_a_body_keeps_falling_after_a_restart(tmp_path: Path) -> None:
    scene: dict[str, Any] = {"objects": {"it": {"shape": "box"}}, "bodies": {"it": {}}, "step": "1s"}
    for t in (1, 2):
        with (
            Keyspace(tmp_path / "state") as store,
            Workbench("scene.physics", network={"store": store}, **scene) as bench,
        ):
            assert bench.result(SceneState()).positions["it"] == pytest.approx((0, -G * t**2 / 2, 0))


@pytest.mark.parametrize("shape", ["box", "cylinder"])
def test_a_belt_accelerates_a_crate_to_its_speed(shape: str) -> None:
    belt = FLOOR | {"shape": shape, "rotation": [0, math.pi / 2, 0]}
    with world(CRATE, {}, belt=belt) as bench:
        bench.send({"belt": (1, 0.5, 0)}, "drive")
        poses = bench.results([SceneState()] * 2)
    slip_seconds = math.hypot(1, 0.5) / (0.5 * G)
    for t, pose in enumerate(poses, 1):
        travel = t - slip_seconds / 2
        assert pose.positions["it"] == pytest.approx((0.5 * travel, 0.1, -travel), abs=0.02)


def test_a_moving_tray_carries_a_crate() -> None:
    with world(CRATE, {}, tray=FLOOR | {"rotation": [0, 1, 0]}) as bench:
        poses = bench.results(SceneState(positions={"tray": (x, 0, 0)}) for x in (0, 1, 2))
    assert poses[-1].positions["it"] == pytest.approx((2 - 1 / (2 * 0.5 * G), 0.1, 0), abs=0.02)


@pytest.mark.parametrize("by", ["drive", "pose"])
def test_a_turntable_carries_a_crate_around_its_axis(by: str) -> None:
    table = FLOOR | {"shape": "cylinder", "offset": [3, -0.5, 0], "axis": [0, 1, 0]}
    with world(CRATE | {"position": [1, 0.1, 0]}, {}, table=table) as bench:
        bench.result(SceneState())
        bench.send({"table": (0, 0, 0.3 if by == "drive" else 0)}, "drive")
        poses = bench.results(SceneState({"table": 0.3 * t} if by == "pose" else {}) for t in (1, 2, 3))
    assert poses[-1].positions["it"] == pytest.approx((math.cos(0.9), 0.1, -math.sin(0.9)), abs=0.03)
