"""Object tracking and smoothing templates.

They relate the bounding boxes of each video frame to those of earlier frames with the same key.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Final

import numpy
from msgspec.structs import replace
from scipy.optimize import linear_sum_assignment

from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_library.parameters import Ratio, Seconds, Settings
from meshfold_library.records import Array, Box, Boxes
from meshfold_library.stateful import Stateful

__all__ = ("Smooth", "Track")

#: The most boxes of a frame, and the most tracks of a key.
_BOXES_MAX: Final = 1024
#: After this many time constants, the past of a mean counts for less than a millionth.
_DECAY: Final = 14


class _BoxActor(Stateful):
    in_ = In(Boxes)
    out = Out(Boxes)

    def always_emits(self) -> tuple[str, ...]:
        return ("out",)


def _corners(boxes: Sequence[Box]) -> Array:
    return numpy.array([(box.left, box.top, box.right, box.bottom) for box in boxes]).reshape(-1, 4)


def _overlaps(old: Sequence[Box], new: Sequence[Box]) -> Array:
    """Return the intersection over the union of each pair. It is 0 for boxes with different labels."""
    first = _corners(old)[:, None]
    second = _corners(new)[None]
    sides = numpy.minimum(first[..., 2:], second[..., 2:]) - numpy.maximum(first[..., :2], second[..., :2])
    shared = sides.clip(0).prod(axis=2)
    areas = sum((corners[..., 2:] - corners[..., :2]).prod(axis=2) for corners in (first, second))
    alike = numpy.array([[box.label == other.label for other in new] for box in old]).reshape(shared.shape)
    overlaps: Array = alike * shared / numpy.maximum(areas - shared, 1e-300)
    return overlaps


class Track(_BoxActor):
    """Tracks objects across frames by giving each box a `track` number.

    A box continues the track of an earlier box that has the same label and an intersection over union of at
    least `overlap`. Any other box starts a new track. Boxes are matched so that the total overlap is largest.
    A track ends when it has not been seen for the duration `lost`, and its number is never reused.
    """

    example: ClassVar[dict[str, Any]] = {"lost": "2s"}

    class Config(Settings, frozen=True):
        """The parameters."""

        overlap: Ratio = 0.3
        lost: Seconds = 1.0

    @dataclass
    class State:
        """The last number."""

        count: int = 0

    def run(self, tick: Tick[State]) -> None:
        """Number the boxes of a frame."""
        event = tick.event(self.in_)
        boxes = event.value.boxes
        if len(boxes) > _BOXES_MAX:
            raise ValueError(f"a frame has more than {_BOXES_MAX} boxes")
        time = event.value.time or event.time
        lost_ns = round(self.config.lost * 1e9)
        past = self.state_for(tick, event, (), (time, time), lost_ns, lost_ns)
        alive: list[tuple[Box, int]] = [entry for entry in past.memory or () if time - entry[1] <= lost_ns]
        overlaps = _overlaps([box for box, _ in alive], boxes)
        overlaps[overlaps < self.config.overlap] = 0
        pairs = zip(*linear_sum_assignment(overlaps, maximize=True), strict=True)
        matches = {new: old for old, new in pairs if overlaps[old, new] > 0}
        numbered: list[Box] = []
        for at, box in enumerate(boxes):
            if at not in matches:
                tick.state.count += 1
            numbered.append(
                replace(box, track=alive[matches[at]][0].track if at in matches else tick.state.count)
            )
        unseen = [entry for at, entry in enumerate(alive) if at not in matches.values()]
        past.memory = [*((box, time) for box in numbered), *unseen][:_BOXES_MAX]
        past.emit(tick, self.out, Boxes(numbered, event.value.time))
        tick.done()


class Smooth(_BoxActor):
    """Smooths the corners and landmarks of boxes with an exponential moving average.

    `seconds` is the time constant. A box continues the box in the previous frame that has the same track.
    Without tracks, it continues the box with the same label and the same index in the list. The average
    restarts if no frame arrives for longer than `gap`.
    """

    example: ClassVar[dict[str, Any]] = {"seconds": 0.2}

    class Config(Settings, frozen=True):
        """The parameters."""

        seconds: Seconds = 0.1
        gap: Seconds = 1.0

    def run(self, tick: Tick[None]) -> None:
        """Smooth the boxes of a frame."""
        event = tick.event(self.in_)
        time = event.value.time or event.time
        reach_ns = round(self.config.seconds * _DECAY * 1e9)
        past = self.state_for(tick, event, (), (time, time), reach_ns, round(self.config.gap * 1e9))
        before, places = past.memory or (time, dict[Any, Array]())
        kept = math.exp((before - time) / 1e9 / self.config.seconds)
        boxes: list[Box] = []
        remembered: dict[Any, Array] = {}
        for at, box in enumerate(event.value.boxes):
            name = (box.label, at) if box.track is None else box.track
            new = numpy.array([(box.left, box.top), (box.right, box.bottom), *box.points])
            if name in places and places[name].shape == new.shape:
                new += kept * (places[name] - new)
            remembered[name] = new
            (left, top), (right, bottom), *points = map(tuple, new.tolist())
            boxes.append(replace(box, left=left, top=top, right=right, bottom=bottom, points=tuple(points)))
        past.memory = (time, remembered)
        past.emit(tick, self.out, Boxes(boxes, event.value.time))
        tick.done()
