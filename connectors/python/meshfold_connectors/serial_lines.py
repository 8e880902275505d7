"""A source that reads lines from a serial port, built on pyserial.

The port is non-blocking and is read from the event loop.
"""

import asyncio
import os
import termios
import time
import tty
from collections.abc import Mapping
from typing import Any, ClassVar, Final, Literal

import serial

from meshfold_connectors.decoder import MessageDecoder
from meshfold_connectors.endpoint import Reach
from meshfold_connectors.reading_buffer import ReadingBuffer
from meshfold_core.errors import ConfigError
from meshfold_core.ports.connectors import Reading, Readings, Setup

__all__ = ("SerialLines",)

LINE_BYTES_MAX: Final = 65_536
#: A line that begins within this many seconds after the port was opened may have lost its beginning.
QUIET_S: Final = 0.1


class SerialLines:
    """A source that decodes each line that a serial device sends.

    A serial port cannot replay data, so any time without the port is reported as bad quality. A line that was
    already being transmitted when the port was opened gets the quality `refused`, because `21.5` may have
    been truncated to `1.5`. So does a line longer than 64 KiB, or with a framing error. Empty lines are
    ignored.

    Requires the `serial` extra.

    >>> from meshfold.connectors import SerialLines
    >>> SerialLines("/dev/ttyUSB0", baud=9600, key="scale").reaches
    [Reach(effect='devices', target='/dev/ttyUSB0')]

    :param device: the path of the port. A path under `/dev/serial/by-id` stays the same when the device is
        plugged in again
    :param baud: the baud rate
    :param end: the line terminator. With the default, a carriage return before it is also removed
    :param key: the key of every reading
    :param fields: expressions that split, filter and convert messages into readings. See
        `docs/reference/messages.md`. By default, the whole message is the value
    :param parity: `N`, `E` or `O`. With parity, a line that contains a corrupted byte or a zero byte gets the
        quality `refused`
    :raises ConfigError: if an argument is invalid
    """

    connection_settings = ("device", "baud", "data_bits", "parity", "stop_bits")
    example_connection: ClassVar[Mapping[str, object]] = {"device": "/dev/NAME", "baud": 9600}
    replays = False

    def __init__(
        self,
        device: str,
        *,
        baud: int,
        end: str = "\n",
        key: str | None = None,
        fields: Mapping[str, Any] | None = None,
        data_bits: Literal[7, 8] = 8,
        parity: Literal["N", "E", "O"] = "N",
        stop_bits: Literal[1, 2] = 1,
    ) -> None:
        self.reaches = [Reach("devices", device)]
        if not end:
            raise ConfigError("the line terminator `end` must not be empty", item="end")
        try:
            self._port = serial.Serial(None, baud, data_bits, parity, stop_bits, timeout=0, exclusive=True)
        except ValueError as error:
            raise ConfigError(str(error), item="baud") from None
        self._port.port = device
        self._has_parity = parity != "N"
        self._end = end.encode()
        self._key = key
        self._decoder = MessageDecoder(fields)
        self.stamps_readings = not self._decoder.has_time

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._decoder.bind(setup)
        self._buffer = ReadingBuffer()
        self._unfinished = b""
        self._port.open()
        self._mark_errors()
        #: why the next line is rejected
        self._damage = "it was already being transmitted when the port was opened"
        self._is_silent = True
        asyncio.get_running_loop().add_reader(self._port.fileno(), self._receive)
        await asyncio.sleep(QUIET_S)
        if self._is_silent:
            self._damage = ""

    def _mark_errors(self) -> None:
        """Have the driver mark a byte with a parity or framing error (`INPCK`). pyserial switches that off.

        With parity, it becomes zero. Otherwise it follows 0xFF and zero, and an intact 0xFF is doubled.
        """
        settings = termios.tcgetattr(self._port.fileno())
        settings[tty.IFLAG] |= termios.INPCK
        settings[tty.IFLAG] &= ~(termios.IGNPAR | termios.PARMRK)
        settings[tty.IFLAG] |= 0 if self._has_parity else termios.PARMRK
        termios.tcsetattr(self._port.fileno(), termios.TCSANOW, settings)

    def _receive(self) -> None:
        self._is_silent = False
        try:
            data = os.read(self._port.fileno(), LINE_BYTES_MAX)
            if not data:
                raise ConnectionError(f"{self._port.port} is gone")
        except BlockingIOError:
            return
        except OSError as error:
            asyncio.get_running_loop().remove_reader(self._port.fileno())
            return self._buffer.fail(error)
        *lines, self._unfinished = (self._unfinished + data).split(self._end)
        for line in lines:
            self._take(line.removesuffix(b"\r") if self._end == b"\n" else line)
            self._damage = ""
        if len(self._unfinished) > LINE_BYTES_MAX:
            self._damage = f"it is longer than {LINE_BYTES_MAX} bytes"
            self._take(self._unfinished)
            self._unfinished = b""

    def _take(self, line: bytes) -> None:
        if self._has_parity and b"\0" in line:
            self._damage = "one of its bytes has a wrong parity"
        elif not self._has_parity and b"\xff" in line:
            if b"\xff" in line.replace(b"\xff\xff", b""):
                self._damage = "one of its bytes has a framing error; check baud and the cable"
            line = line.replace(b"\xff\xff", b"\xff")
        if line and self._damage:
            self._buffer.put(Reading(key=self._key, quality="refused", reason=self._damage, raw=line))
        elif line:
            for reading in self._decoder.decode(line, self.reaches[0].target, self._key, time.time_ns()):
                self._buffer.put(reading)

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
        """Do nothing: a line keeps no readings."""

    async def close(self) -> None:
        """See `Source.close`."""
        if self._port.is_open:
            asyncio.get_running_loop().remove_reader(self._port.fileno())
            self._port.close()
