"""Demultiplexing and buffering of the stream frames that arrive at one input."""

import threading
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from meshfold_actors.streams.frames import BEGIN, DATA, END, Frame
from meshfold_core.errors import StreamFailed

__all__ = ("Buffer", "Receiver")

#: Writers block once this many bytes are buffered at an input.
WINDOW_BYTES: Final = 1024 * 1024
#: The buffer limit while a tick is waiting for frames that are queued behind those of streams without a tick.
WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
#: The per-chunk overhead that is charged, so that the number of small chunks is bounded too.
CHUNK_BYTES: Final = 64
#: How many ids of finished streams are remembered, to ignore their late frames.
FINISHED_MAX: Final = 4096


@dataclass(eq=False, slots=True)
class Buffer:
    """What has arrived of one stream.

    :param wake: set while its reader waits for a chunk
    """

    stream: bytes
    chunks: deque[bytes] = field(default_factory=deque[bytes])
    expected: int = 0
    announced: bool = False
    claimed: bool = False
    ended: bool = False
    error: StreamFailed | None = None
    wake: Callable[[], object] | None = None


class Receiver:
    """The streams of one input. Thread-safe.

    :param route: the name of the input, for errors
    :param on_left: called with the id of a stream whose further frames are of no use
    """

    def __init__(self, route: str, on_left: Callable[[bytes], None]) -> None:
        self.route = route
        self._on_left = on_left
        self._room = threading.Condition()
        self._buffers: dict[bytes, Buffer] = {}
        self._finished: OrderedDict[bytes, None] = OrderedDict()
        self._bytes = 0
        self._waiting: set[Buffer] = set()
        self._closed = False

    def opens(self, data: bytes) -> bool:
        """Whether a frame is the first that arrives of its stream. The actor has a tick for each such frame.

        :raises DecodeError: if it is not a frame
        """
        stream = Frame.decode(data).stream
        with self._room:
            buffer = self._buffer(stream)
            if buffer is None or buffer.announced:
                return False
            buffer.announced = True
            return True

    def withdraw(self, data: bytes) -> None:
        """Undo `opens` for a frame whose tick was rolled back."""
        with self._room:
            if (buffer := self._buffers.get(Frame.decode(data).stream)) is not None:
                buffer.announced = False

    def put(self, frame: Frame) -> None:
        """Accept a frame. Blocks while the window is full."""
        with self._room:
            buffer = self._buffer(frame.stream)
            if buffer is None:
                return
            self._room.wait_for(lambda: self._has_room(buffer))
            if buffer.ended or frame.index < buffer.expected:
                return
            useless = self._take(buffer, frame)
            self._wake(buffer)
        if useless:
            self._on_left(frame.stream)

    def claim(self, stream: bytes) -> Buffer:
        """Return the buffer of a stream for its tick. The tick must `release` it."""
        with self._room:
            buffer = self._buffers.get(stream)
            if buffer is None or buffer.claimed:
                return Buffer(stream, ended=True, error=self.failure("stopped", "can be read only once"))
            buffer.claimed = True
            return buffer

    def poll(self, buffer: Buffer, wake: Callable[[], object]) -> bytes | None:
        """Return the next chunk, or no bytes at the end.

        If None is returned, `wake` is called when there is more.

        :raises StreamFailed: after the last chunk of an incomplete stream
        """
        with self._room:
            self._room.notify_all()
            if buffer.chunks:
                self._bytes -= len(buffer.chunks[0]) + CHUNK_BYTES
                return buffer.chunks.popleft()
            if buffer.error is not None:
                raise buffer.error
            if buffer.ended:
                return b""
            buffer.wake = wake
            self._waiting.add(buffer)
            return None

    def release(self, buffer: Buffer) -> None:
        """Discard a stream, and notify its writer if it has not ended. Idempotent."""
        with self._room:
            if self._buffers.get(buffer.stream) is not buffer:
                return
            del self._buffers[buffer.stream]
            self._finished[buffer.stream] = None
            if len(self._finished) > FINISHED_MAX:
                self._finished.popitem(last=False)
            early = not buffer.ended
            self._discard(buffer, self.failure("stopped", "was closed"))
        if early:
            self._on_left(buffer.stream)

    def close(self) -> None:
        """Stop accepting frames. Streams that have not ended fail."""
        with self._room:
            self._closed = True
            for buffer in self._buffers.values():
                if not buffer.ended:
                    self._discard(buffer, self.failure("stopped", "was cut off, because the actor stopped"))

    def failure(self, because: str, what: str, fix: str = "") -> StreamFailed:
        """Return the error for a stream of this input."""
        return StreamFailed(f"the stream on {self.route} {what}", fix=fix, route=self.route, because=because)

    def _buffer(self, stream: bytes) -> Buffer | None:
        """Each buffer has a tick, so the capacity of the input bounds their number."""
        if self._closed or stream in self._finished:
            return None
        return self._buffers.setdefault(stream, Buffer(stream))

    def _has_room(self, buffer: Buffer) -> bool:
        if buffer.ended or self._bytes < WINDOW_BYTES:
            return True
        return not buffer.chunks if buffer.claimed else bool(self._waiting)

    def _take(self, buffer: Buffer, frame: Frame) -> bool:
        """Apply a frame. Return whether the stream has failed without the knowledge of its writer."""
        if frame.index > buffer.expected:
            buffer.ended = True
            buffer.error = self.failure("gap", f"has lost the frames {buffer.expected} to {frame.index - 1}")
            return True
        if not buffer.claimed and self._bytes + len(frame.body) > WAITING_BYTES_MAX:
            fix = "write one stream after the other, or read several concurrently with parallel="
            self._discard(buffer, self.failure("overflow", "had no room while another one was read", fix))
            return True
        buffer.expected += 1
        buffer.ended = frame.kind not in (BEGIN, DATA)
        if frame.kind == DATA and frame.body:
            buffer.chunks.append(frame.body)
            self._bytes += len(frame.body) + CHUNK_BYTES
        elif buffer.ended and frame.kind != END:
            buffer.error = self.failure(
                "writer", f"was aborted: {frame.body[:1000].decode(errors='replace')}"
            )
        return False

    def _discard(self, buffer: Buffer, error: StreamFailed) -> None:
        self._bytes -= sum(len(chunk) + CHUNK_BYTES for chunk in buffer.chunks)
        buffer.chunks.clear()
        buffer.ended = True
        buffer.error = error
        self._wake(buffer)
        self._room.notify_all()

    def _wake(self, buffer: Buffer) -> None:
        wake = buffer.wake
        buffer.wake = None
        self._waiting.discard(buffer)
        if wake is not None:
            wake()
