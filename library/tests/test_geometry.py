"""The families `geometry` and `animation`, compared with values worked out by hand."""

from pathlib import Path
from typing import Any

import numpy
import pytest
from numpy.testing import assert_allclose, assert_array_equal
from scipy.spatial.transform import Rotation

from library.tests.support.workbench import Workbench, blocks
from meshfold.core import Graph, ManualClock
from meshfold.core.errors import WiringError
from meshfold.core.stores import Keyspace
from meshfold.library import Points, Poses, Signal
from meshfold_library.geometry.frames import PoseQuery

pytestmark = pytest.mark.slow

HALF = 0.5**0.5
QUARTER_TURN = [0, 0, HALF, HALF]
SHIFT = [[1, 0, 0, 1], [0, 1, 0, 2], [0, 0, 1, 3], [0, 0, 0, 1]]
TURN = [[0, -1, 0, 0], [1, 0, 0, 0], [0, 0, 1, 0], [0, 0, 0, 1]]
SECOND = 10**9


@pytest.mark.parametrize(
    ("name", "do", "a", "b", "wanted"),
    [
        ("vector", "add", [1, 2, 3], [1, 1, 1], [2, 3, 4]),
        ("vector", "subtract", [1, 2, 3], [1, 1, 1], [0, 1, 2]),
        ("vector", "cross", [1, 0, 0], [0, 1, 0], [0, 0, 1]),
        ("vector", "lerp", [0, 0, 0], [2, 4, 6], [1, 2, 3]),
        ("vector", "reflect", [1, -1, 0], [0, 5, 0], [1, 1, 0]),
        ("vector", "dot", [1, 2, 3], [4, 5, 6], 32),
        ("vector", "distance", [1, 1, 1], [4, 5, 1], 5),
        ("vector", "length", [3, 4, 0], None, 5),
        ("vector", "normalize", [3, 4, 0], None, [0.6, 0.8, 0]),
        ("vector", "scale", [2, 4, 6], None, [1, 2, 3]),
        ("rotation", "from_euler", [0, 0, numpy.pi / 2], None, QUARTER_TURN),
        ("rotation", "to_euler", QUARTER_TURN, None, [0, 0, numpy.pi / 2]),
        ("rotation", "multiply", QUARTER_TURN, [HALF, 0, 0, HALF], [0.5, 0.5, 0.5, 0.5]),
        (
            "rotation",
            "slerp",
            [0, 0, -HALF, HALF],
            [0, 0, 0, 1],
            [0, 0, -numpy.sin(numpy.pi / 8), 0.9238795325],
        ),
        ("rotation", "invert", QUARTER_TURN, None, [0, 0, -HALF, HALF]),
        ("rotation", "apply", QUARTER_TURN, [1, 0, 0], [0, 1, 0]),
        ("matrix", "translation", [1, 2, 3], None, SHIFT),
        ("matrix", "scaling", [1, 2, 3], None, numpy.diag([1, 2, 3, 1])),
        ("matrix", "rotation", QUARTER_TURN, None, TURN),
        ("matrix", "multiply", SHIFT, TURN, [[0, -1, 0, 1], [1, 0, 0, 2], [0, 0, 1, 3], [0, 0, 0, 1]]),
        ("matrix", "invert", TURN, None, numpy.transpose(TURN)),
        ("matrix", "apply", SHIFT, [1, 1, 1], [2, 3, 4]),
    ],
)
@pytest.mark.covers("R52")
def test_an_operation_gives_what_was_worked_out(name: str, do: str, a: Any, b: Any, wanted: Any) -> None:
    with Workbench(f"geometry.{name}", do=do, b=b) as bench:
        assert_allclose(bench.result(numpy.array([a, a], float), "a"), [wanted, wanted], atol=1e-9)
    if b is not None:
        with Workbench(f"geometry.{name}", do=do) as bench:
            bench.send(numpy.array([b, b], float), "b")
            assert_allclose(bench.result(numpy.array([a], float), "a"), [wanted, wanted], atol=1e-9)


def test_a_wrong_constant_is_refused_and_a_zero_vector_fails() -> None:
    with (
        pytest.raises(WiringError, match="one of the vectors"),
        Workbench("geometry.vector", do="add", b=[1, 2]),
    ):
        pass
    with Workbench("geometry.vector", do="normalize") as bench:
        assert "no direction" in bench.failure(numpy.zeros((1, 3)), "a")


def driving(*seconds: float, frame: str = "body", parent: str = "world") -> Poses:
    """The body moves 1 m along x and turns by 90 degrees each second."""
    times = numpy.array(seconds, float)
    rotations = Rotation.from_rotvec(times[:, None] * [0, 0, numpy.pi / 2]).as_quat()
    return Poses(parent, frame, (times * SECOND).astype("int64"), times[:, None] * [1.0, 0, 0], rotations)


def ahead(*seconds: float, frame: str = "body") -> Points:
    times = (numpy.array(seconds) * SECOND).astype("int64")
    return Points(frame, times, numpy.array([[1.0, 0, 0]] * len(times)))


MOUNT = Poses(
    "body", "lidar", numpy.array([0]), numpy.array([[1.0, 0, 0]]), numpy.array([[0.0, 0, 0, 1]]), True
)


@pytest.mark.covers("R58")
def test_points_wait_for_their_poses_and_each_is_placed_by_its_own_time(tmp_path: Path) -> None:
    with Keyspace(tmp_path / "state") as store:
        with Workbench("geometry.frames", network={"store": store}, target="world", gap=1) as bench:
            mount = bench.send(MOUNT, "poses")
            early = bench.send(driving(0), "poses", taints=["TIME_ESTIMATED"])
            points = bench.send(ahead(0, 0.5, 1, frame="lidar"), "points", key="front")
            assert bench.values() == []
        with Workbench("geometry.frames", network={"store": store}, target="world", gap=1) as bench:
            late = bench.send(driving(1, 2), "poses")
            (placed,) = bench.events()
    assert_allclose(
        placed.value.positions, numpy.array([[2, 0, 0], [0.5 + 2 * HALF, 2 * HALF, 0], [1, 2, 0]]), atol=1e-9
    )
    assert (placed.value.frame, placed.key, placed.taints) == ("world", "front", ["TIME_ESTIMATED"])
    assert set(placed.parents) == {mount.id, early.id, points.id, late.id}


def test_the_pose_of_any_frame_in_any_other_is_known_at_any_time() -> None:
    with Workbench("geometry.frames", target="lidar", gap=2) as bench:
        bench.send(MOUNT, "poses")
        bench.send(driving(1.5), "poses")
        bench.send(driving(0), "poses")
        bench.send(PoseQuery("world", SECOND), "query")
        (pose,) = bench.values("pose")
    assert_allclose(pose.positions, [[-1, 1, 0]], atol=1e-9)
    assert_allclose(Rotation.from_quat(pose.rotations.copy()).apply([0, 1, 0]), [[1, 0, 0]], atol=1e-9)


def test_bad_poses_harm_no_others_and_nothing_is_extrapolated() -> None:
    clock = ManualClock()
    with Workbench("geometry.frames", graph=Graph(clock=clock), target="world", gap=1, history=4) as bench:
        bench.send(driving(0, 4e9), "poses")
        assert "would form a cycle" in bench.failure(driving(0, frame="world", parent="body"), "poses")
        broken = driving(1)
        broken.rotations[:] = numpy.nan
        assert "unit quaternion" in bench.failure(broken, "poses")
        lost = bench.send(ahead(100), "points")
        bench.send(driving(1), "poses")
        assert_allclose(bench.result(ahead(1), "points").positions, [[1, 1, 0]], atol=1e-9)
        clock.advance(6)
        bench.send(driving(2, 3, 4, 5), "poses")
        (unplaced,) = bench.values("unplaced")
        assert (unplaced.event, len(bench.graph.problems.open())) == (lost.id, 1)
        for _ in range(65):
            bench.send(ahead(1), "points")
        assert (bench.values(), len(bench.values("unplaced"))) == ([], 1)


@pytest.mark.parametrize("magnetometer", [False, True])
def test_an_imu_follows_a_tilted_turn_in_any_blocks(magnetometer: bool) -> None:
    seconds = numpy.arange(400)[:, None] / 100
    tilt = Rotation.from_euler("xy", [20, -10], degrees=True)
    truth = Rotation.from_rotvec(seconds * [0, 0, 0.5]) * tilt
    sensors = [numpy.tile(tilt.inv().apply([0, 0, 0.5]), (400, 1)), truth.inv().apply([0, 0, 9.81])]
    samples = numpy.hstack([*sensors, truth.inv().apply([20, 0, -40])] if magnetometer else sensors)
    runs = []
    for cuts in ([], [1, 150, 399]):
        with Workbench("geometry.imu", unit="rad/s", magnetometer=magnetometer) as bench:
            poses = bench.results(blocks(samples, 100, cuts))
            assert "channels" in bench.failure(Signal(samples[:, :3], 100))
        runs.append(numpy.concatenate([block.rotations for block in poses]))
        assert_array_equal(numpy.concatenate([block.times for block in poses]), numpy.arange(400) * 10**7)
    assert_array_equal(runs[0], runs[1])
    assert numpy.degrees((Rotation.from_quat(runs[0]) * truth.inv()).magnitude()).max() < 1


@pytest.mark.parametrize(
    ("easing", "wanted"),
    [("step", 0), ("linear", 2.5), ("ease", 1.5625), ("smooth", 3.671875), ("spline", 3.0859375)],
)
def test_keyframes_are_eased(easing: str, wanted: float) -> None:
    with Workbench("animation.keyframes", keys=[[0, 0], [4, 10], [8, 10]], easing=easing) as bench:
        assert [bench.result(time, "time") for time in (-1.0, 1.0, 4.0, 9.0)] == pytest.approx(
            [0, wanted, 10, 10]
        )


def test_keyframes_of_lists_repeat() -> None:
    with Workbench("animation.keyframes", keys=[[0, [0, 10]], [2, [2, 30]]], loop=True) as bench:
        assert bench.result(5.0, "time") == [1, 20]
        assert "not a time" in bench.failure(float("nan"), "time")


@pytest.mark.covers("R54")
def test_a_profile_goes_on_where_it_was_after_a_month_and_ends_on_its_last_key() -> None:
    clock = ManualClock()
    keys = [[0, 0], [4.5, 45]]
    with Workbench("animation.keyframes", graph=Graph(clock=clock), keys=keys, every="1s") as bench:
        bench.send(True, "play")
        for seconds in (1, 30 * 86_400, 1, 1, 0.5, 1):
            if seconds > 1:
                bench.net.close()
            clock.advance(seconds)
            bench.net.start()
            bench.graph.advance()
        events = bench.events()
        assert bench.values("done") == [True]
    values = [event.value for event in events]
    assert (values[:3], values[-1], events[2].taints) == ([0, 10, 20], 45, ["TIME_REPAIRED"])
