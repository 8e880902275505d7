"""Devices that send a stream of bytes: serial ports, sockets, pseudo-terminals."""

import contextlib
import os
import select
import threading
from collections.abc import Callable
from typing import Any

from meshfold_core.concurrency.async_functions import require_plain
from meshfold_core.concurrency.closing import Closing
from meshfold_core.kernel.kernel import Kernel
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.sensors.framing import Framer
from meshfold_core.sensors.sources import ReactiveSensorSource

__all__ = ("DuplexPeripheralAdapter", "PeripheralAdapter")


READ_BYTES = 4096
#: Seconds that `close` waits for the reading thread.
STOP_S = 10.0


class PeripheralAdapter[T](Closing):
    """Reads messages from a file descriptor on its own thread, and publishes their decoded values.

    Closing the adapter does not close the descriptor.
    The event `ended` is set when the device closes the connection.

    :param fd: the file descriptor
    :param source: publishes the values
    :param framer: splits the bytes into messages, such as `DelimitedMessageBuffer` or `FrameAssembler`
    :param decode: converts a message to a value. None discards the message;
        an exception is counted in `failures`
    """

    def __init__(
        self,
        fd: int,
        source: ReactiveSensorSource[T],
        framer: Framer,
        decode: Callable[[bytes], T | None],
    ) -> None:
        require_plain("a peripheral", decode)
        self._fd = fd
        self._source = source
        self._framer = framer
        self._decode = decode
        self._wake_read, self._wake_write = os.pipe()
        self._closed = False
        #: Set when the device closed the connection, or reading failed.
        self.ended = threading.Event()
        #: Number of published messages.
        self.published = 0
        #: Number of messages that could not be decoded or published.
        self.failures = 0
        self.last_error: Exception | None = None
        self._thread = threading.Thread(target=self._run, name="peripheral", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while True:
            ready, _, _ = select.select([self._fd, self._wake_read], [], [])
            if self._wake_read in ready:
                return
            try:
                data = os.read(self._fd, READ_BYTES)
            except BlockingIOError:
                continue
            except OSError as error:  # a pseudo-terminal reports EIO when its other end is closed
                self.last_error = error
                data = b""
            if not data:
                self.ended.set()
                return
            for message in self._framer.feed(data):
                self._take(message)

    def _take(self, message: bytes) -> None:
        try:
            value = self._decode(message)
            if value is not None:
                self._source.emit(value)
                self.published += 1
        except Exception as error:  # noqa: BLE001 - one bad message does not end the line
            self.failures += 1
            self.last_error = error

    def close(self) -> None:
        """Stop reading. Idempotent."""
        if self._closed:
            return
        self._closed = True
        with contextlib.suppress(OSError):
            os.write(self._wake_write, b"x")
        self._thread.join(STOP_S)
        os.close(self._wake_write)
        os.close(self._wake_read)


class DuplexPeripheralAdapter[T, C](PeripheralAdapter[T]):
    """A device that also receives commands: every event of `commands` is encoded and written to
    the descriptor.

    Commands are written in order, on their own thread. Up to `capacity` commands wait.
    Beyond that, the oldest is dropped and counted as `overflow_oldest`.

    :param encode: converts a command to bytes, including framing
    """

    def __init__(
        self,
        fd: int,
        source: ReactiveSensorSource[T],
        framer: Framer,
        decode: Callable[[bytes], T | None],
        *,
        graph: Kernel,
        commands: Route[C],
        encode: Callable[[C], bytes],
        capacity: int = 64,
    ) -> None:
        require_plain("a peripheral", encode)
        super().__init__(fd, source, framer, decode)

        def write(event: Event[Any]) -> None:
            data = encode(event.value)
            while data:
                data = data[os.write(fd, data) :]

        self._commands = graph.observe(commands, write, replay_latest=False, capacity=capacity)

    def close(self) -> None:
        """Stop writing commands, then stop reading. Idempotent."""
        self._commands.close()
        super().close()
