"""The template that places points by the poses at their time."""

from __future__ import annotations

from typing import Any, ClassVar, Final

import msgspec
import numpy

from meshfold_core.actors.actor import Actor
from meshfold_core.actors.ports import In, Out
from meshfold_core.actors.tick import Tick
from meshfold_core.model.event import Event
from meshfold_library.geometry.tree import Received, Tree, Unknown
from meshfold_library.parameters import Count, Seconds, Settings
from meshfold_library.records import Points, Poses

__all__ = ("Frames",)

_FRAMES_MAX: Final = 1024
_WAITING_MAX: Final = 64


class Question(msgspec.Struct, frozen=True):
    """Asks for the pose of a frame at a time."""

    frame: str
    time: int


class Unplaced(msgspec.Struct):
    """An event that was given up."""

    event: str
    reason: str


class Waiting(msgspec.Struct, frozen=True):
    """Points or a question that wait for their poses, since a time of the graph's clock."""

    received: Received
    key: str | None
    since: int

    def __deepcopy__(self, memo: object) -> Waiting:
        return self


class Frames(Actor):
    """Keeps a tree of frames of reference, and transforms `points` into the frame `target`,
    each by the pose at its time.

    `poses` takes the poses of any frame in its parent. The last `history` of each are kept, and those that
    are at most `gap` apart are interpolated. Nothing is extrapolated. `{frame, time}` on `question` gives the
    pose of that frame in the target, on `pose`.

    Up to 64 events wait for their poses. Those that have waited for `timeout` go to `unplaced` with the
    reason, at the next event. The poses that were used are parents of a result. All keys share one tree, so
    give the frames of each robot their own names.
    """

    optional_inputs = ("points", "question")
    poses = In(Poses)
    points = In(Points)
    question = In(Question)
    out = Out(Points)
    pose = Out(Poses)
    unplaced = Out(Unplaced)
    example: ClassVar[dict[str, Any]] = {"target": "world"}

    class Config(Settings, frozen=True):
        """The parameters."""

        target: str
        history: Count = 2000
        gap: Seconds = 0.5
        timeout: Seconds = 5.0

    def run(self, tick: Tick[None]) -> None:
        """Add poses, points or a question. Then answer what can be answered."""
        event = tick.event(tick.port)
        received = _received(event)
        tree = Tree(tick.pool("links", items_max=_FRAMES_MAX), round(self.config.gap * 1e9))
        waiting = tick.pool("waiting", items_max=_WAITING_MAX + 1)
        if tick.port == "poses":
            tree.add(received, self.config.history)
        else:
            waiting[event.id] = Waiting(received, event.key, tick.now)
        for name, entry in list(waiting.items()):
            is_overdue = tick.now - entry.since > self.config.timeout * 1e9 or len(waiting) > _WAITING_MAX
            if tick.port != "poses" and name != event.id and not is_overdue:
                continue
            try:
                self._answer(tick, tree, entry)
            except Unknown as unknown:
                if not is_overdue:
                    continue
                tick.emit(self.unplaced, Unplaced(name, str(unknown)), key=entry.key, parents=[name])
                text = f"an event could not be placed: {unknown}"
                tick.problems.report("poses", text, fix="check the poses and their times", severity="warning")
            del waiting[name]
        tick.done()

    def _answer(self, tick: Tick[None], tree: Tree, waiting: Waiting) -> None:
        value = waiting.received.value
        target = self.config.target
        times = value.times if isinstance(value, Points) else numpy.array([value.time])
        rotations, positions, sources = tree.place(value.frame, target, times)
        if isinstance(value, Points):
            result: Any = Points(target, times, rotations.apply(value.positions.copy()) + positions)
        else:
            result = Poses(target, value.frame, times, positions, rotations.as_quat())
        causes = [waiting.received, *sources]
        tick.emit(
            "out" if isinstance(value, Points) else "pose",
            result,
            key=waiting.key,
            parents=[cause.id for cause in causes if cause.id != tick.id],
            taints=[taint for cause in causes for taint in cause.taints],
            labels=list(dict.fromkeys(label for cause in causes for label in cause.labels)),
        )
        tick.problems.clear("poses")


def _received(event: Event[Any]) -> Received:
    value = event.value
    times = numpy.array([value.time], "int64") if isinstance(value, Question) else value.times
    if not len(times) or times.min() < 0:
        raise ValueError("there must be a time, and none before 1970")
    return Received(value, event.id, event.taints, event.labels, int(times.min()), int(times.max()))
