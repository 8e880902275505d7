"""A tree of coordinate frames, with the recent poses of each frame.

The tree has no clock and tracks no latest time, so a pose with a wrong timestamp cannot invalidate the
others.
"""

from collections.abc import MutableMapping
from typing import Any, NamedTuple

import msgspec
import numpy
from scipy.spatial.transform import Rotation, Slerp

from meshfold_library.geometry.algebra import rotations_of
from meshfold_library.records import Array, Poses

__all__ = ("Placement", "PoseUnavailable", "Received", "Tree")


class PoseUnavailable(Exception):
    """The tree does not have a pose, or not yet."""


class Received(msgspec.Struct, frozen=True):
    """The value of an event with its id, taints and labels, and its first and last time."""

    value: Any
    id: str
    taints: list[str]
    labels: list[str]
    first: int
    last: int


class Link(msgspec.Struct, frozen=True):
    """The poses of a frame in its parent, in the order of their arrival, and their number."""

    blocks: tuple[Received, ...]
    count: int

    def __deepcopy__(self, memo: object) -> Link:
        return self

    @property
    def newest(self) -> Poses:
        """The poses that came last."""
        poses: Poses = self.blocks[-1].value
        return poses


class Placement(NamedTuple):
    """A rotation and a position for each of some times, and the events that they come from."""

    rotations: Any
    positions: Array
    sources: list[Received]


class Tree:
    """Works on the link of each frame to its parent.

    :param gap_ns: the longest time between two poses that is interpolated
    """

    def __init__(self, links: MutableMapping[str, Link], gap_ns: int) -> None:
        self._links = links
        self._gap_ns = gap_ns

    def add(self, block: Received, count_max: int) -> None:
        """Add poses, and evict the oldest ones beyond `count_max`.

        :raises ValueError: if the poses are invalid, or would create a cycle
        """
        poses: Poses = block.value
        squares = numpy.vecdot(poses.rotations, poses.rotations)
        if not (abs(squares - 1) < 0.1).all() or not numpy.isfinite(poses.positions).all():
            raise ValueError("a position is not finite, or a rotation is not a unit quaternion")
        link = self._links.get(poses.frame)
        if link is None or link.newest.parent != poses.parent or poses.fixed or link.newest.fixed:
            if poses.frame in self._ancestry(poses.parent):
                raise ValueError(
                    f"{poses.frame} cannot be a child of {poses.parent}, because that would form a cycle"
                )
            link = Link((), 0)
        blocks = (*link.blocks, block)
        count = link.count + len(poses.times)
        while count - len(blocks[0].value.times) >= count_max:
            count -= len(blocks[0].value.times)
            blocks = blocks[1:]
        self._links[poses.frame] = Link(blocks, count)

    def _ancestry(self, frame: str) -> list[str]:
        frames = [frame]
        while frames[-1] in self._links:
            frames.append(self._links[frames[-1]].newest.parent)
        return frames

    def place(self, frame: str, target: str, times: Array) -> Placement:
        """Return where a frame lies in another one at some times. Raises `PoseUnavailable`."""
        upward = self._ancestry(frame)
        downward = self._ancestry(target)
        common = next((ancestor for ancestor in upward if ancestor in downward), None)
        if common is None:
            raise PoseUnavailable(f"no poses connect {frame} with {target}")
        ours = self._chain(upward[: upward.index(common)], times)
        if common == target:
            return ours
        theirs = self._chain(downward[: downward.index(common)], times)
        back = theirs.rotations.inv()
        positions = back.apply(ours.positions - theirs.positions)
        return Placement(back * ours.rotations, positions, ours.sources + theirs.sources)

    def _chain(self, frames: list[str], times: Array) -> Placement:
        steps = [self._step(frame, times) for frame in frames]
        whole = steps[0] if steps else Placement(Rotation.identity(1), numpy.zeros((1, 3)), [])
        for step in steps[1:]:
            positions = step.rotations.apply(whole.positions) + step.positions
            whole = Placement(step.rotations * whole.rotations, positions, whole.sources + step.sources)
        return whole

    def _step(self, frame: str, times: Array) -> Placement:
        link = self._links[frame]
        if link.newest.fixed:
            return Placement(
                rotations_of(link.newest.rotations[-1:]), link.newest.positions[-1:].copy(), [*link.blocks]
            )
        earliest = int(times.min())
        latest = int(times.max())
        start = earliest - self._gap_ns
        end = latest + self._gap_ns
        # Of two poses with one time, the one that came last counts.
        near = [block for block in reversed(link.blocks) if block.last >= start and block.first <= end]
        unknown = PoseUnavailable(f"{frame} has no poses around the times from {earliest} to {latest}")
        if not near:
            raise unknown
        known, rows = numpy.unique(
            numpy.concatenate([block.value.times for block in near]), return_index=True
        )
        before = known.searchsorted(times, "right") - 1
        after = known.searchsorted(times)
        if (
            before.min() < 0
            or after.max() == len(known)
            or (known[after] - known[before]).max() > self._gap_ns
        ):
            raise unknown
        used = slice(before.min(), after.max() + 1)
        known = known[used]
        rotations = Rotation.from_quat(
            numpy.concatenate([block.value.rotations for block in near])[rows[used]]
        )
        positions = numpy.concatenate([block.value.positions for block in near])[rows[used]]
        if len(known) > 1:
            rotations = Slerp(known - earliest, rotations)(times - earliest)
            columns = [numpy.interp(times - earliest, known - earliest, column) for column in positions.T]
            positions = numpy.stack(columns, axis=1)
        sources = [block for block in reversed(near) if block.last >= known[0] and block.first <= known[-1]]
        return Placement(rotations, positions, sources)
