"""The template that solves the inverse kinematics of a chain of hinges, with SciPy."""

import dataclasses
import math
from collections.abc import Callable
from typing import Annotated, Any, ClassVar, Final, TypeAlias

import msgspec
import numpy
from scipy.optimize import least_squares
from scipy.spatial.transform import Rotation

from meshfold.actors import In, Out, Tick
from meshfold.core.errors import WiringError
from meshfold_media.parameters import Finite, Positive, Vector
from meshfold_media.records import Array, SceneState
from meshfold_media.scene.scene_actor import ObjectSettings, SceneActor

Limits: TypeAlias = Annotated[dict[str, tuple[Finite, Finite]], msgspec.Meta(min_length=1, max_length=32)]

#: The search is local, and can end at a limit or with a straight arm. It then starts from other angles.
_RESTARTS: Final = 12


class InverseKinematics(SceneActor):
    """Finds the joint angles that move the origin of the object `tip` to each `target`, in metres.

    `objects` is that of `scene.render`. `joints` maps the objects or bones that may turn around their `axis`
    to their lowest and highest angle in radians. With `aim`, a direction in the frame of the tip, the tip
    points at the target instead, like a camera. The result is the latest `pose`, if any, with these angles.

    The search is by bounded least squares, and starts at the previous solution. Only if that fails does it
    try other postures, and the angles can then jump. A target that it misses by more than `tolerance` metres
    is a failure. It does not avoid collisions.
    """

    target = In(tuple[Finite, Finite, Finite])
    pose = In(SceneState)
    out = Out(SceneState)
    optional_inputs = ("pose",)
    example: ClassVar[dict[str, Any]] = {
        "objects": {"arm": {}, "tool": {"parent": "arm", "position": [1, 0, 0]}},
        "joints": {"arm": [-3, 3]},
        "tip": "tool",
    }

    class Config(ObjectSettings, frozen=True):
        joints: Limits
        tip: str
        aim: Vector | None = None
        tolerance: Positive = 0.0001

        def __post_init__(self) -> None:
            super().__post_init__()
            if any(low >= high for low, high in self.joints.values()):
                raise ValueError("the lowest angle of each joint must be below its highest")
            if self.aim is not None and not any(self.aim):
                raise ValueError("the aim must not be zero")

    @dataclasses.dataclass
    class State:
        angles: tuple[tuple[str, float], ...] = ()
        pose: SceneState = dataclasses.field(default_factory=SceneState)

    def start(self, tick: Tick[Any]) -> None:
        super().start(tick)
        tip = self._node(self.config.tip)
        moved = {name: list(self._node(name).iter()) for name in self.config.joints}
        for name, nodes in moved.items():
            if tip not in nodes:
                raise WiringError(f"{name} does not move the tip", fix="remove it from `joints`", item=name)
        #: from the base to the tip
        self._joints = sorted(moved, key=lambda name: -len(moved[name]))

    def run(self, tick: Tick[Any]) -> None:
        state = tick.state
        if tick.port == "pose":
            self._graph.pose(tick[self.pose])  # rejects unknown names
            state.pose = tick[self.pose]
        else:
            self._graph.pose(_with_angles(state.pose, dict.fromkeys(self._joints, 0.0)))
            angles = self._solve(self._residual(numpy.array(tick[self.target])), dict(state.angles))
            state.angles = tuple(angles.items())
            tick.emit(self.out, _with_angles(state.pose, angles))
        tick.done()

    def _residual(self, target: Array) -> Callable[[Array], Array]:
        """Return a function from the angles to the vector by which the tip misses the target."""
        config = self.config
        axes = numpy.array([config.objects[name.partition("/")[0]].axis for name in self._joints], float)
        axes /= numpy.linalg.norm(axes, axis=1, keepdims=True)
        frames = numpy.array([self._node(name).world.matrix for name in (*self._joints, config.tip)])
        links = numpy.linalg.solve(frames[:-1], frames[1:])

        def residual(angles: Array) -> Array:
            frame = frames[0].copy()
            for turn, link in zip(
                Rotation.from_rotvec(axes * angles[:, None]).as_matrix(), links, strict=True
            ):
                frame[:3, :3] = frame[:3, :3] @ turn
                frame = frame @ link
            miss: Array = target - frame[:3, 3]
            if config.aim is not None:
                direction = frame[:3, :3] @ config.aim
                miss -= direction * math.hypot(*miss) / math.hypot(*direction)
            return miss

        return residual

    def _solve(self, residual: Callable[[Array], Array], previous: dict[str, float]) -> dict[str, float]:
        low, high = numpy.array([self.config.joints[name] for name in self._joints]).T
        first = numpy.clip([previous.get(name, 0.0) for name in self._joints], low, high)
        nearest = math.inf
        for start in (first, *numpy.random.default_rng(0).uniform(low, high, (_RESTARTS, len(low)))):
            # This method takes the shortest step, so an arm with spare joints keeps its posture.
            result = least_squares(residual, start, bounds=(low, high), method="dogbox", max_nfev=50)
            nearest = min(nearest, math.hypot(*result.fun))
            if nearest <= self.config.tolerance:
                return dict(zip(self._joints, result.x.tolist(), strict=True))
        raise ValueError(f"cannot reach the target: the best angles found miss it by {nearest:.3g} m")


def _with_angles(pose: SceneState, angles: dict[str, float]) -> SceneState:
    return msgspec.structs.replace(pose, joints=pose.joints | angles)
