"""A CAN bus source, built on python-can (LGPL-3.0) and cantools.

python-can blocks, so a background thread receives the frames and passes them to a `ReadingBuffer`.
"""

import asyncio
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Final

import can

from meshfold_connectors.allowed_path import PathSetting
from meshfold_connectors.can_signals import SignalDatabase
from meshfold_connectors.endpoint import Reach
from meshfold_connectors.reading_buffer import ReadingBuffer
from meshfold_connectors.skipped_input import SkippedInput
from meshfold_core.concurrency.tasks import uninterrupted
from meshfold_core.errors import ConfigError
from meshfold_core.ports.connectors import Reading, Readings, Setup

__all__ = ("CanBus",)

#: How often the receiver thread checks whether it should stop, in seconds.
POLL_S: Final = 0.2
#: A frame's timestamp is used only if it is within this many seconds of the local clock, because some
#: adapters count from their own startup.
CLOCK_TOLERANCE_S: Final = 60.0
#: A timestamp that is further from this node's clock is from the clock of the adapter.
OWN_CLOCK_NS: Final = 2 * 10**9


class CanBus:
    """A source that decodes CAN frames with a DBC file and produces one reading for each signal.

    The key of a reading is `MESSAGE.SIGNAL`. The source only listens and never transmits. A CAN bus cannot
    replay data, so error frames and outages are reported as bad quality, as is a value outside its signal's
    range. Frames that the DBC file does not define are counted as `unknown_frames`. The file may have
    overlapping signals and malformed annotations.

    A frame may be shorter than the file says. Signals that it cuts off have bad quality, and a frame without
    any complete signal is rejected. An unknown multiplexer value gives only the multiplexer and the signals
    that do not depend on it.

    J1939 frames are matched by their parameter group. If the source address differs from that in the file, it
    is appended to the key, as in `Engine.Speed@0`, so that the values of two senders are never mixed. The
    values for "error" and "not available" have bad quality. Multi-packet messages are not reassembled.

    Requires the `can` extra. Its dependency python-can is licensed under the LGPL.

    >>> from meshfold.connectors import CanBus
    >>> CanBus.replays
    False

    :param channel: the CAN channel, such as `can0`
    :param dbc: the path of the DBC file
    :param interface: the python-can interface. python-can's configuration files and environment variables are
        ignored
    :param messages: the names of the messages to read. None reads all of them
    :param j1939: whether the extended frames are J1939. None follows the attributes of the DBC file
    :param bitrate: the bit rate in bit/s, for interfaces that set it themselves
    :param fd: whether to enable CAN FD
    :raises ConfigError: if the channel is invalid, or the DBC file cannot be read or lacks one of the
        messages
    """

    connection_settings = ("channel", "interface", "bitrate", "fd")
    example_connection: ClassVar[Mapping[str, object]] = {"channel": "NAME"}
    replays = False
    stamps_readings = True

    def __init__(
        self,
        channel: str,
        *,
        dbc: PathSetting,
        interface: str = "socketcan",
        messages: Sequence[str] | None = None,
        j1939: bool | None = None,
        bitrate: int | None = None,
        fd: bool = False,
    ) -> None:
        self.reaches = [Reach("devices", f"{interface}:{channel}")]
        if ".." in channel:
            raise ConfigError(f"{channel!r:.80} is not a channel", item="channel")
        self._options: dict[str, Any] = {"channel": channel, "interface": interface, "fd": fd}
        if bitrate is not None:
            self._options["bitrate"] = bitrate
        self._database = SignalDatabase(dbc, messages, j1939=j1939)
        self.tag_keys = self._database.keys
        self._bus: can.BusABC | None = None
        self._thread: threading.Thread | None = None

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._buffer = ReadingBuffer()
        self._unknown = SkippedInput(setup, "unknown_frames")
        self._skipped = SkippedInput(setup, "skipped")
        self._is_over = threading.Event()
        await uninterrupted(asyncio.to_thread(self._start))

    def _start(self) -> None:
        bus = self._bus = can.Bus(ignore_config=True, **self._options)
        arguments = (bus, self._buffer, self._is_over)
        self._thread = threading.Thread(target=self._listen, args=arguments, name="meshfold-can", daemon=True)
        self._thread.start()

    def _listen(self, bus: can.BusABC, buffer: ReadingBuffer, is_over: threading.Event) -> None:
        try:
            while not is_over.is_set():
                frame = bus.recv(POLL_S)
                if frame is not None and frame.is_error_frame:
                    buffer.record_gap("the bus has reported an error")
                elif frame is not None and not frame.is_remote_frame:
                    for reading in self._readings(frame):
                        buffer.put(reading)
        except Exception as error:  # noqa: BLE001 - `read` raises it, and the node opens the bus again
            buffer.fail(error)

    def _readings(self, frame: can.Message) -> list[Reading]:
        time_ns = (
            int(frame.timestamp * 1e9)
            if abs(frame.timestamp - time.time()) < CLOCK_TOLERANCE_S
            else time.time_ns()
        )
        if abs(time_ns - time.time_ns()) > OWN_CLOCK_NS:
            self.stamps_readings = False
        frame_id = frame.arbitration_id
        readings = self._database.decode(
            frame_id, bytes(frame.data), time_ns, is_extended=frame.is_extended_id
        )
        if readings is None:
            self._unknown.record_skipped(f"the DBC file does not define the frame {frame_id:#x}")
        elif not readings:
            self._skipped.record_skipped(f"the frame {frame_id:#x} has no selected signal")
        else:
            self._unknown.record_reading()
            self._skipped.record_reading()
        return readings or []

    @property
    def holds_readings(self) -> bool:
        """See `StampsReadings`."""
        return self._buffer.has_readings

    async def collect(self, seconds: float) -> None:
        """See `CollectsReadings.collect`."""
        await self._buffer.collect(seconds)

    async def read(self) -> Readings:
        """See `Source.read`."""
        return await self._buffer.take()

    async def ack(self) -> None:
        """Do nothing: a bus keeps no readings."""

    async def close(self) -> None:
        """See `Source.close`."""
        if self._thread is not None:
            self._is_over.set()
            await asyncio.to_thread(self._thread.join)
        if self._bus is not None:
            self._bus.shutdown()
        self._bus = self._thread = None
