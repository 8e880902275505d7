"""The writing side of a byte stream."""

import os
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Protocol, Self

from meshfold_actors.streams.frames import BEGIN, DATA, END, ERROR, FRAME_BYTES_MAX, Frame
from meshfold_core.errors import StreamClosed

__all__ = ("StreamWriter",)


class _Sending(Protocol):
    def send(self, port: str, value: Any, *, key: str, timeout: float) -> None: ...

    async def asend(self, port: str, value: Any, *, key: str, timeout: float) -> None: ...  # noqa: ASYNC109 - of Tick


class StreamWriter:
    """Writes a byte stream. Created by `Tick.open`. Use it with `with`, or in a coroutine with `async with`.

    The end of the block ends the stream. If the block raises, or the tick ends first,
    the readers get `StreamFailed`.
    """

    def __init__(
        self,
        tick: _Sending,
        port: str,
        content_type: str | None,
        timeout: float,
        send_last: Callable[[Frame], None],
    ) -> None:
        self._tick = tick
        self._port = port
        self._send_last = send_last
        self._content_type = content_type
        self._timeout = timeout
        self._stream = os.urandom(16)
        self._index = 0
        #: the key of the events of its frames
        self.id = self._stream.hex()
        #: whether it was closed or aborted
        self.ended = False
        #: whether all readers have left, or the network stops
        self.unwanted = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send bytes now, in order. Up to 256 KiB arrive as one chunk. Blocks while the readers are full.

        :raises StreamClosed: if all readers have left, or the stream has ended
        :raises WouldBlock: if the readers stayed full for the timeout of `Tick.open`; the stream is aborted
        """
        self._send(self._data(data))

    async def awrite(self, data: bytes | bytearray | memoryview) -> None:
        """Send bytes like `write`, without blocking the event loop.

        If it is cancelled, the stream is aborted.
        """
        await self._asend(self._data(data))

    def close(self) -> None:
        """End the stream. Does nothing if it has ended.

        :raises WouldBlock: in the same cases as `write`
        """
        self._send(self._end())

    async def aclose(self) -> None:
        """End the stream like `close`, without blocking the event loop."""
        await self._asend(self._end())

    def abort(self, reason: str) -> None:
        """End the stream with an error, without waiting.

        Readers never see a stream that is aborted before its first write.
        """
        ended = self.ended
        self.ended = True
        if not ended and self._index:
            self._send_last(Frame(ERROR, self._stream, self._index, reason[:1000].encode(errors="replace")))

    def _data(self, data: bytes | bytearray | memoryview) -> Iterator[bytes]:
        view = memoryview(data).cast("B")
        for start in range(0, len(view), FRAME_BYTES_MAX):
            if self.ended or self.unwanted:
                why = "has ended" if self.ended else "has no reader any more"
                raise StreamClosed(f"the stream on {self._port} {why}", fix="stop writing", route=self._port)
            yield from self._frames(DATA, bytes(view[start : start + FRAME_BYTES_MAX]))

    def _end(self) -> Iterator[bytes]:
        if not self.ended:
            yield from self._frames(END, b"")
            self.ended = True

    def _frames(self, kind: int, body: bytes) -> Iterator[bytes]:
        """Yield a frame, after the beginning if it is the first.

        A frame counts when the caller has sent it and continues.
        """
        if not self._index and self._content_type is not None:
            yield Frame(BEGIN, self._stream, 0, self._content_type.encode()).encode()
            self._index += 1
        yield Frame(kind, self._stream, self._index, body).encode()
        self._index += 1

    def _send(self, frames: Iterator[bytes]) -> None:
        try:
            for frame in frames:
                self._tick.send(self._port, frame, key=self.id, timeout=self._timeout)
        except BaseException as error:
            self.abort(repr(error))
            raise

    async def _asend(self, frames: Iterator[bytes]) -> None:
        try:
            for frame in frames:
                await self._tick.asend(self._port, frame, key=self.id, timeout=self._timeout)
        except BaseException as error:
            self.abort(repr(error))
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            self.abort(repr(error))
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            self.abort(repr(error))
        await self.aclose()
