"""Runs: consecutive bundles that hold the chunks of one large batch.

A reader buffers only a few incomplete batches. With `newest_first`, a run therefore overtakes older bundles
only as a whole.
"""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from meshfold_core.model.registry import FrameKind
from meshfold_mesh.durable.entry import fill_entries
from meshfold_security.frame import Flags, Header

__all__ = ("RUN_MAX", "OpenRun", "fill_bundles")

#: The maximum bundles in a run. The largest batch has 128 chunks, but a producer may crash before it sends
#: the last one.
RUN_MAX: Final = 1024


def fill_bundles(frames: list[bytes]) -> Iterator[list[bytes]]:
    """Split frames into bundles.

    A bundle ends at each final chunk, because consecutive large batches would otherwise form a single run.
    """
    start = 0
    for end, frame in enumerate(frames, 1):
        if end == len(frames) or Header.parse(frame).flags & Flags.LAST:
            yield from fill_entries(frames[start:end])
            start = end


class OpenRun(msgspec.Struct):
    """The bundles at the head of a channel whose batches are not complete yet."""

    bundles: int = 0
    #: the producers whose last chunk is missing
    producers: list[bytes] = []

    def add(self, headers: Iterable[Header]) -> int:
        """Add the frames of the next bundle. Return the run's length if this completes it, otherwise 0."""
        waiting = dict.fromkeys(self.producers, True)
        for header in headers:
            waiting[header.sender_tag] = header.kind is FrameKind.CHUNK and not header.flags & Flags.LAST
        self.bundles = self.bundles + 1
        self.producers = [tag for tag, waits in waiting.items() if waits]
        if self.producers and self.bundles < RUN_MAX:
            return 0
        length = self.bundles
        self.bundles = 0
        self.producers = []
        return length
