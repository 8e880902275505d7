"""The template that transforms points between coordinate frames.

Points can arrive before the poses that they need, so they wait in a bounded buffer.
"""

from typing import Any, ClassVar, Final

import msgspec
import numpy

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_library.geometry.tree import PoseUnavailable, Received, Tree
from meshfold_library.parameters import Count, Seconds, Settings
from meshfold_library.records import Points, Poses

__all__ = ("Frames",)

_FRAMES_MAX: Final = 1024
_WAITING_MAX: Final = 64


class PoseQuery(msgspec.Struct, frozen=True):
    """A request for the pose of a frame at a time."""

    frame: str
    time: int


class Unplaced(msgspec.Struct):
    """An event that could not be transformed, with the reason."""

    event: str
    reason: str


class PendingEvent(msgspec.Struct, frozen=True):
    """Points or a query that have been waiting for their poses since `since`, on the graph's clock."""

    received: Received
    key: FullKey
    since: int

    def __deepcopy__(self, memo: object) -> PendingEvent:
        return self


class Frames(Actor):
    """Transforms `points` into the coordinate frame `target`, using the poses at each point's time.

    The input `poses` builds a tree of frames, in which each pose places a frame in its parent. The last
    `history` poses of each frame are kept. Poses that are at most `gap` apart are interpolated, and nothing
    is extrapolated. Send `{frame, time}` to `query` to get that frame's pose in the target frame on `pose`.

    Up to 64 events can wait for their poses. An event that has waited longer than `timeout` is sent to
    `unplaced`, with the reason, when the next event arrives. The poses that were used become parents of the
    result in its lineage. All keys share one tree, so give each robot's frames their own names.
    """

    optional_inputs = ("points", "query")
    poses = In(Poses)
    points = In(Points)
    query = In(PoseQuery)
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
        """Add poses, points or a query, and process the waiting events whose poses are now known."""
        event = tick.event(tick.port)
        received = _received(event)
        tree = Tree(tick.pool("links", items_max=_FRAMES_MAX), round(self.config.gap * 1e9))
        waiting = tick.pool("waiting", items_max=_WAITING_MAX + 1)
        if tick.port == "poses":
            tree.add(received, self.config.history)
        else:
            waiting[event.id] = PendingEvent(received, event.full_key, tick.now)
        for name, entry in list(waiting.items()):
            is_overdue = tick.now - entry.since > self.config.timeout * 1e9 or len(waiting) > _WAITING_MAX
            if tick.port != "poses" and name != event.id and not is_overdue:
                continue
            try:
                self._transform(tick, tree, entry)
            except PoseUnavailable as unknown:
                if not is_overdue:
                    continue
                tick.emit(
                    self.unplaced,
                    Unplaced(name, str(unknown)),
                    key=entry.key,
                    parents=[name],
                    taints=entry.received.taints,
                    labels=entry.received.labels,
                )
                text = f"an event could not be placed: {unknown}"
                tick.problems.report("poses", text, fix="check the poses and their times", severity="warning")
            del waiting[name]
        tick.done()

    def _transform(self, tick: Tick[None], tree: Tree, waiting: PendingEvent) -> None:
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
    times = numpy.array([value.time], "int64") if isinstance(value, PoseQuery) else value.times
    if not len(times) or times.min() < 0:
        raise ValueError("the event needs at least one time, and none may be before 1970")
    return Received(value, event.id, event.taints, event.labels, int(times.min()), int(times.max()))
