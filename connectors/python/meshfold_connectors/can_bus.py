"""A CAN bus source, built on python-can (LGPL-3.0) and cantools.

python-can blocks, so a background thread receives the frames and passes them to a `ReadingBuffer`.
"""

from __future__ import annotations

import asyncio
import io
import threading
import time
from collections.abc import Sequence
from typing import Any, Final

import can
import cantools
from cantools.errors import Error

from meshfold_connectors.allowed_path import AllowedPath, PathSetting
from meshfold_connectors.endpoint import Reach
from meshfold_connectors.reading_buffer import ReadingBuffer
from meshfold_core.concurrency.tasks import uninterrupted
from meshfold_core.errors import ConfigError
from meshfold_core.ports.connectors import Reading, Readings, Setup

__all__ = ("CanBus",)

#: How often the receiver thread checks whether it should stop, in seconds.
POLL_S: Final = 0.2
#: A frame's timestamp is used only if it is within this many seconds of the local clock, because some
#: adapters count from their own startup.
CLOCK_TOLERANCE_S: Final = 60.0


class CanBus:
    """A source that decodes CAN frames with a DBC file and produces one reading for each signal.

    The key of a reading is `MESSAGE.SIGNAL`. The source only listens and never transmits. A CAN bus cannot
    replay data, so error frames and outages are reported as bad quality, as is a value outside its signal's
    range. A frame that cannot be decoded gets the quality `refused`. Frames that the DBC file does not define
    are ignored.

    Requires the `can` extra. Its dependency python-can is licensed under the LGPL.

    >>> from meshfold.connectors import CanBus
    >>> CanBus.replays
    False

    :param channel: the CAN channel, such as `can0`
    :param dbc: the path of the DBC file
    :param interface: the python-can interface. python-can's configuration files and environment variables are
        ignored
    :param messages: the names of the messages to read. None reads all of them
    :param bitrate: the bit rate in bit/s, for interfaces that set it themselves
    :param fd: whether to enable CAN FD
    :raises ConfigError: if the channel is invalid, or the DBC file cannot be read or lacks one of the
        messages
    """

    replays = False

    def __init__(
        self,
        channel: str,
        *,
        dbc: PathSetting,
        interface: str = "socketcan",
        messages: Sequence[str] | None = None,
        bitrate: int | None = None,
        fd: bool = False,
    ) -> None:
        self.reaches = [Reach("devices", f"{interface}:{channel}")]
        if ".." in channel:
            raise ConfigError(f"{channel!r:.80} is not a channel", item="channel")
        self._options: dict[str, Any] = {"channel": channel, "interface": interface, "fd": fd}
        if bitrate is not None:
            self._options["bitrate"] = bitrate
        try:
            text = io.TextIOWrapper(io.BytesIO(AllowedPath.of(dbc).read()), "cp1252", "replace").read()
            database: Any = cantools.database.load_string(text, "dbc")
        except (OSError, Error) as error:
            reason = getattr(error, "strerror", None) or "it is not a valid DBC file"
            raise ConfigError(f"cannot read {dbc}: {reason}", item="dbc") from None
        known = {message.name: message for message in database.messages}
        for name in messages or ():
            if name not in known:
                raise ConfigError(f"{dbc} has no message {name!r:.80}", item="messages")
        chosen = [known[name] for name in messages or known]
        self._messages = {(message.frame_id, message.is_extended_frame): message for message in chosen}
        self.tag_keys = tuple(
            f"{message.name}.{signal.name}" for message in chosen for signal in message.signals
        )
        self._bus: can.BusABC | None = None
        self._thread: threading.Thread | None = None

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._buffer = ReadingBuffer()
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
        message = self._messages.get((frame.arbitration_id, frame.is_extended_id))
        if message is None:
            return []
        data = bytes(frame.data)
        try:
            values = message.decode(data, decode_choices=False)
        except (Error, ValueError) as error:
            return [Reading(key=message.name, quality="refused", reason=str(error), raw=data)]
        time_ns = (
            int(frame.timestamp * 1e9)
            if abs(frame.timestamp - time.time()) < CLOCK_TOLERANCE_S
            else time.time_ns()
        )
        readings: list[Reading] = []
        for name, value in values.items():
            reading = Reading(value, f"{message.name}.{name}", time_ns, raw=data)
            if not _is_in_range(message.get_signal_by_name(name), value):
                reading.quality = "bad"
                reading.reason = f"{value} is outside its range"
            readings.append(reading)
        return readings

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


def _is_in_range(signal: Any, value: float) -> bool:
    """Check the signal's range, with a tolerance of half a step for rounding."""
    margin = abs(signal.scale) / 2
    is_low = signal.minimum is not None and value < signal.minimum - margin
    return not is_low and (signal.maximum is None or value <= signal.maximum + margin)
