"""`ModbusLine`: the connection to Modbus units. All sources of a node share that of one serial line.

Invariant: a line has one request at a time, and connects again only between two requests.
"""

import asyncio
import socket
import struct
import sys
import time
from collections.abc import Awaitable, Callable, Hashable
from typing import Self

from pymodbus.client.base import ModbusBaseClient
from pymodbus.exceptions import ModbusIOException
from pymodbus.pdu import ModbusPdu

from meshfold_core.errors import ConfigError

__all__ = ("ModbusLine",)

#: the lines that are in use, by event loop and device
_lines: dict[Hashable, ModbusLine] = {}


class ModbusLine:
    """A connection. Get one with `acquire`, and hold `lock` to use it."""

    def __init__(self, key: Hashable, name: str, client: ModbusBaseClient, settings: object) -> None:
        self._key = key
        self._name = name
        self._settings = settings
        self._users = 0
        self._idle_since_s = 0.0
        self.client = client
        client.set_max_no_responses(sys.maxsize)
        #: held for each read and each setpoint, so that the next sees whether its unit has become silent
        self.lock = asyncio.Lock()
        #: until when each silent unit is left out
        self.silent: dict[int, float] = {}

    @classmethod
    def acquire(
        cls, device: Hashable, name: str, make_client: Callable[[], ModbusBaseClient], settings: object
    ) -> ModbusLine:
        """Return the line of a device. Call `release` afterwards.

        :raises ConfigError: if another source uses it with other settings
        """
        key = asyncio.get_running_loop(), device
        if key not in _lines:
            _lines[key] = cls(key, name, make_client(), settings)
        return _lines[key]._join(settings)

    def _join(self, settings: object) -> Self:
        if settings != self._settings:
            fix = "give all its sources the same baud, parity and stop_bits"
            raise ConfigError(f"another source uses {self._name} with other settings", fix=fix, item="baud")
        self._users += 1
        return self

    def release(self) -> None:
        """Close the line, unless another source uses it."""
        self._users -= 1
        if not self._users:
            del _lines[self._key]
            self.client.close()

    async def connect(self, timeout_s: float) -> None:
        """Connect if it is not connected. Many devices close a connection that is idle.

        :raises ConnectionError: if that fails
        """
        client = self.client
        client.ctx.comm_params.timeout_connect = timeout_s
        if client.connected:
            return
        if not await client.connect():
            raise ConnectionError(f"cannot connect to {self._name}")
        self._idle_since_s = time.monotonic()
        if (connection := client.ctx.transport.get_extra_info("socket")) is not None:
            # A close then discards what is unsent.
            # Otherwise the system would keep trying to deliver a setpoint.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    async def request(
        self, send: Callable[[], Awaitable[ModbusPdu]], *, timeout_s: float, pause_s: float
    ) -> ModbusPdu | None:
        """Send a request once, after a pause. Return None if its unit does not respond.

        :raises ConnectionResetError: if the connection ends without a response
        :raises ConnectionError: if it cannot connect
        """
        await self.connect(timeout_s)
        if pause_s:
            await asyncio.sleep(self._idle_since_s + pause_s - time.monotonic())
            await self.connect(timeout_s)
        try:
            return await send()
        except ModbusIOException:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise asyncio.CancelledError from None
            if not self.client.connected:
                raise ConnectionResetError(f"the connection to {self._name} has ended") from None
            return None
        finally:
            self._idle_since_s = time.monotonic()
