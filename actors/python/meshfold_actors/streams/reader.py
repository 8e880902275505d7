"""The `ByteStream` port type, which is also what a tick reads from such an input."""

import threading
from collections.abc import AsyncIterator, Iterator
from functools import partial
from typing import Final

from meshfold_actors.streams.frames import BEGIN, Frame
from meshfold_actors.streams.receiver import Receiver
from meshfold_core.errors import StreamFailed

__all__ = ("TIMEOUT_S", "ByteStream")

#: How long a reader waits for a frame, and a writer for credit, unless they choose another time.
TIMEOUT_S: Final = 30.0


class ByteStream:
    """A stream of bytes that arrives in chunks.

    Declare ports with `In(ByteStream)` and `Out(ByteStream)`, and write with `Tick.open`. The reading actor
    gets one tick for each stream, which starts when the first frame arrives. Iterate with `for` or
    `async for` to receive the chunks in order. The loop ends normally only if the stream is complete. It
    raises `StreamFailed` if the writer failed, a frame was lost, or nothing arrived for `timeout` seconds.

    A stream can be read only once, and only during its tick.
    """

    def __init__(self, receiver: Receiver, first: Frame) -> None:
        self._receiver = receiver
        self._buffer = receiver.claim(first.stream)
        #: the key of the events of its frames
        self.id = first.stream.hex()
        #: what the writer passed to `Tick.open`
        self.content_type = first.body.decode(errors="replace") if first.kind == BEGIN else None
        #: seconds to wait for the next chunk. It can be changed
        self.timeout = TIMEOUT_S

    def __iter__(self) -> Iterator[bytes]:
        more = threading.Event()
        while (chunk := self._receiver.poll(self._buffer, more.set)) != b"":
            if chunk is not None:
                yield chunk
            elif not more.wait(self.timeout):
                raise self._silent()
            more.clear()

    async def __aiter__(self) -> AsyncIterator[bytes]:
        import asyncio

        more = asyncio.Event()
        wake = partial(asyncio.get_running_loop().call_soon_threadsafe, more.set)
        while (chunk := self._receiver.poll(self._buffer, wake)) != b"":
            if chunk is not None:
                yield chunk
                continue
            try:
                await asyncio.wait_for(more.wait(), self.timeout)
            except TimeoutError:
                raise self._silent() from None
            more.clear()

    def close(self) -> None:
        """Stop reading. This also happens when the tick ends.

        The writer gets `StreamClosed` once all its readers have stopped.
        """
        self._receiver.release(self._buffer)

    def _silent(self) -> StreamFailed:
        return self._receiver.failure(
            "timeout",
            f"had no frame for {self.timeout:g} s",
            "check that its writer is running, or increase stream.timeout",
        )
