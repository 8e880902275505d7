"""The signals of a CAN bus, on python-can (LGPL-3.0) and cantools."""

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

#: Seconds between two looks of the thread whether it should end.
POLL_S: Final = 0.2
#: A frame's time counts if it is so near this machine's, in seconds.
#: Some adapters count from their own start.
CLOCK_TOLERANCE_S: Final = 60.0


class CanBus:
    """Decodes the frames of a bus with a DBC file, and makes a reading of each signal,
    with the key `MESSAGE.SIGNAL`.

    It only listens. A bus has no history, so an error frame and each time without the bus show as
    bad quality. So does a value outside the range of its signal. A frame that does not fit its
    message is refused, and one that the file lacks is left out. Needs the extra `can`, whose
    python-can is under the LGPL.

    >>> from meshfold.connectors import CanBus
    >>> CanBus.replays
    False

    :param channel: such as `can0`
    :param interface: of python-can. Its configuration files and variables are not read
    :param messages: the names of those to read. None: all
    :param bitrate: in bit/s, for an interface that sets it itself
    :raises ConfigError: if the file cannot be read, or lacks one of the messages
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
    """Half a step is allowed for the rounding of the scale."""
    margin = abs(signal.scale) / 2
    is_low = signal.minimum is not None and value < signal.minimum - margin
    return not is_low and (signal.maximum is None or value <= signal.maximum + margin)
