"""Templates that play animation clips: their weights, their events, and the distance that they travel."""

import dataclasses
import math
from typing import Annotated, Any, ClassVar, Final, TypeAlias

import msgspec
import numpy

from meshfold.actors import Actor, In, Out, Tick
from meshfold_media.bases import Function
from meshfold_media.parameters import Finite, NonNegative, Seconds, Settings, check_time
from meshfold_media.records import Array, Clip, SceneState
from meshfold_media.scene.scene_actor import ObjectSettings, SceneActor

Point: TypeAlias = Annotated[tuple[Finite, ...], msgspec.Meta(min_length=1, max_length=3)]
ClipPoints: TypeAlias = Annotated[dict[str, Point], msgspec.Meta(min_length=2, max_length=64)]
Times: TypeAlias = Annotated[dict[str, NonNegative], msgspec.Meta(min_length=1, max_length=64)]

_LOOPS_MAX: Final = 16


class BlendClips(Function):
    """Weights animation clips by the latest `point`, such as a speed, at the latest `time` in seconds.

    `clips` maps each `OBJECT/CLIP` to the point, of one to three numbers, at which it plays alone. With one
    number, the two neighbours are blended linearly. The method is gradient band interpolation (Johansen,
    Automated Semi-Procedural Animation for Character Locomotion, 2009).
    """

    wait = "latest"
    time = In(float)
    point = In(list[float])
    out = Out(SceneState)
    example: ClassVar[dict[str, Any]] = {"clips": {"robot/stand": [0], "robot/walk": [1.4]}}

    class Config(Settings, frozen=True):
        clips: ClipPoints

        def __post_init__(self) -> None:
            points = set(self.clips.values())
            if len(points) < len(self.clips) or len({len(point) for point in points}) > 1:
                raise ValueError("the points of the clips must differ, and have the same length")

    def compute(self, tick: Tick[Any]) -> SceneState:
        time = check_time(tick[self.time])
        points = numpy.array(list(self.config.clips.values()))
        point = numpy.array(tick[self.point])
        if point.shape != points[0].shape or not numpy.isfinite(point).all():
            raise ValueError(f"the point must be finite, and have the length {len(points[0])}")
        weights = {}
        for index, name in enumerate(self.config.clips):
            edges = numpy.delete(points, index, axis=0) - points[index]
            progress = edges @ (point - points[index]) / (edges**2).sum(axis=1)
            weights[name] = float(numpy.clip(1 - progress.max(), 0, 1))
        total = sum(weights.values())
        return SceneState(clips={name: Clip(time, weight / total) for name, weight in weights.items()})


class ClipEvents(Actor):
    """Emits the name of each of the `events` that the `time` of an animation has reached, in order.

    `events` maps names to seconds. With a `period`, they repeat. The first time, and a time that goes back,
    only emit the events at exactly that time. So does a jump of more than 16 periods.
    """

    time = In(float)
    out = Out(str)
    example: ClassVar[dict[str, Any]] = {"events": {"grip": 0.5, "release": 1.5}, "period": 2}

    class Config(Settings, frozen=True):
        events: Times
        period: Seconds | None = None

        def __post_init__(self) -> None:
            if self.period is not None and max(self.events.values()) >= self.period:
                raise ValueError("each event must be before the end of the period")

    @dataclasses.dataclass
    class State:
        time: float | None = None

    def run(self, tick: Tick[Any]) -> None:
        period = self.config.period
        before = tick.state.time
        now = check_time(tick[self.time])
        if before is None or not 0 <= now - before <= _LOOPS_MAX * (period or math.inf):
            before = math.nextafter(now, -math.inf)
        loops = range(int(before // period), int(now // period) + 2) if period else range(1)
        events = sorted(self.config.events.items(), key=lambda event: event[1])
        for loop in loops:
            for name, time in events:
                if before < loop * (period or 0) + time <= now:
                    tick.emit(self.out, name)
        tick.state.time = now
        tick.done()


class RootMotion(SceneActor):
    """Makes a walking model stay in place, and emits how far its clips would have moved it.

    `objects` is that of `scene.render`, and `bone` is the `OBJECT/NAME` of the root bone. `out` is the input
    with that bone held above its rest position. `moved` is its horizontal movement since the previous input,
    in metres in the frame of the scene, also across the end of a loop. Only the blended clips of layer 0
    that have no mask count as movement.
    """

    in_ = In(SceneState)
    out = Out(SceneState)
    moved = Out(tuple[float, float, float])
    example: ClassVar[dict[str, Any]] = {"objects": {"hips": {}}, "bone": "hips"}

    class Config(ObjectSettings, frozen=True):
        bone: str

    @dataclasses.dataclass
    class State:
        times: tuple[tuple[str, float], ...] = ()

    def start(self, tick: Tick[Any]) -> None:
        super().start(tick)
        self._bone = self._node(self.config.bone)
        self._rest = self._bone.local.position.copy()

    def run(self, tick: Tick[Any]) -> None:
        pose = tick[self.in_]
        self._graph.pose(pose)
        moved = numpy.zeros(3)
        total = 0.0
        times = dict(tick.state.times)
        for name, clip in pose.clips.items():
            animation = self._graph.clips[name]
            if clip.layer or clip.mask or clip.mode != "blend" or not animation.duration:
                continue
            for track in animation.tracks:
                if track.target is self._bone and track.path == "translation":
                    before = _unrolled(track, animation.duration, times.get(name, clip.time))
                    moved += clip.weight * (_unrolled(track, animation.duration, clip.time) - before)
                    total += clip.weight
        tick.state.times = tuple((name, clip.time) for name, clip in pose.clips.items())
        to_scene = self._bone.parent.world.matrix[:3, :3]
        lift = to_scene @ (self._bone.local.position - self._rest) * (0, 1, 0)
        held = {self.config.bone: tuple((self._rest + numpy.linalg.solve(to_scene, lift)).tolist())}
        x, _, z = (to_scene @ moved / max(total, 1)).tolist()
        tick.emit(self.out, msgspec.structs.replace(pose, positions=pose.positions | held))
        tick.emit(self.moved, (x, 0.0, z))
        tick.done()


def _unrolled(track: Any, duration: float, time: float) -> Array:
    """Return the position on a track, if each loop starts where the last one ended."""
    loops, within = divmod(time, float(duration))
    first, last, current = (numpy.array(track.interpolation(at), float) for at in (0, duration, within))
    return numpy.asarray(current + loops * (last - first))
