"""Buffers frames whose key has not arrived yet, because they overtook the key packet of a rotation.

The buffer is bounded in number, bytes and time. Later frames from the same sender on the same route queue
behind them, which preserves their order. A frame that waits too long is dropped, and its bridge counts its
events as `dropped(epoch_unknown)`.
"""

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from meshfold_core.ports.transport import Message

__all__ = ("PendingFrames",)

FRAMES_MAX: Final = 1024
BYTES_MAX: Final = 4 * 1024 * 1024
AGE_MS_MAX: Final = 5_000


@dataclass(frozen=True, slots=True)
class _Pending:
    route: str
    sender: bytes
    message: Message
    since_ms: int
    retry: Callable[[Message], None]
    give_up: Callable[[Message], None]


class PendingFrames:
    """The pending frames of all bridges of a node, in the order of their arrival."""

    def __init__(self) -> None:
        self._frames: deque[_Pending] = deque()
        self._count: Counter[tuple[str, bytes]] = Counter()
        self._size_bytes = 0
        #: the number of frames that were ever buffered, and of those that were dropped
        self.added = 0
        self.discarded = 0

    def __len__(self) -> int:
        return len(self._frames)

    def holds(self, route: str, sender: bytes) -> bool:
        """Whether frames of this sender on this route are pending."""
        return bool(self._frames) and self._count[route, sender] > 0

    def first(self, route: str, sender: bytes) -> Message | None:
        """The oldest pending frame of this sender on this route."""
        if not self.holds(route, sender):
            return None
        return next(frame.message for frame in self._frames if (frame.route, frame.sender) == (route, sender))

    def add(
        self,
        route: str,
        sender: bytes,
        message: Message,
        now_ms: int,
        retry: Callable[[Message], None],
        give_up: Callable[[Message], None],
    ) -> None:
        """Buffer a frame until `release` or `expire`. If the buffer is full, the frame is dropped at once."""
        if len(self._frames) >= FRAMES_MAX or self._size_bytes + len(message.data) > BYTES_MAX:
            self.discarded += 1
            give_up(message)
            return
        self._frames.append(_Pending(route, sender, message, now_ms, retry, give_up))
        self._count[route, sender] += 1
        self._size_bytes += len(message.data)
        self.added += 1

    def release(self) -> None:
        """Retry every frame, because keys have arrived.

        A frame that still has no key keeps its original arrival time.
        """
        frames = self._frames
        self._frames = deque()
        self._count.clear()
        self._size_bytes = 0
        for frame in frames:
            before = len(self._frames)
            frame.retry(frame.message)
            if len(self._frames) > before:
                self._frames.append(replace(self._frames.pop(), since_ms=frame.since_ms))
                self.added -= 1

    def expire(self, now_ms: int) -> None:
        """Drop the frames that have waited too long."""
        while self._frames and now_ms - self._frames[0].since_ms > AGE_MS_MAX:
            frame = self._frames.popleft()
            self._count[frame.route, frame.sender] -= 1
            self._size_bytes -= len(frame.message.data)
            self.discarded += 1
            frame.give_up(frame.message)
