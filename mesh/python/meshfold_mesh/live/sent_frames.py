"""A buffer of the frames that a node sent most recently.

If the broker fails, the frames that were still in flight are resent from this buffer.
"""

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from meshfold_security import CLOCK_MS_MAX

__all__ = ("KEPT_MS", "SentFrame", "SentFrames")

#: Limits for all routes together. The time is longer than it takes to detect an unresponsive server.
FRAMES_MAX: Final = 16_384
BYTES_MAX: Final = 8 * 1024 * 1024
KEPT_MS: Final = 20_000


class SentFrame(NamedTuple):
    """An encrypted frame, with the sequence number of its last event and its timestamp."""

    subject: str
    data: bytes
    last_seq: int
    at_ms: int


class SentFrames:
    """The sent frames of all bridges, oldest first."""

    def __init__(self) -> None:
        self._frames: deque[SentFrame] = deque()
        self._size_bytes = 0
        #: how many frames were ever added
        self.count = 0

    def add(self, frame: SentFrame) -> None:
        """Keep a frame, and drop those beyond the limits."""
        frames = self._frames
        frames.append(frame)
        self.count += 1
        self._size_bytes += len(frame.data)
        while (
            frame.at_ms - frames[0].at_ms > KEPT_MS
            or self._size_bytes > BYTES_MAX
            or len(frames) > FRAMES_MAX
        ):
            self._size_bytes -= len(frames.popleft().data)

    def numbered(self, first: int) -> Iterator[tuple[int, SentFrame]]:
        """Return the frames from number `first` onwards, with their numbers."""
        oldest = self.count - len(self._frames)
        return islice(enumerate(self._frames, oldest), min(max(0, first - oldest), len(self._frames)), None)

    def by_subject(self, now_ms: int) -> dict[str, list[SentFrame]]:
        """The frames that readers would still accept."""
        grouped: dict[str, list[SentFrame]] = {}
        for frame in self._frames:
            if now_ms - frame.at_ms < CLOCK_MS_MAX:
                grouped.setdefault(frame.subject, []).append(frame)
        return grouped
