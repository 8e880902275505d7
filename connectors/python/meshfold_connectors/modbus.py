"""A Modbus source for TCP, TLS and serial connections, built on pymodbus.

The library's own retries and reconnects are disabled, because a retried request could write a setpoint twice.
"""

from __future__ import annotations

import asyncio
import math
import socket
import struct
import sys
import time
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, Final, Literal

from pymodbus import FramerType
from pymodbus.client import AsyncModbusSerialClient, AsyncModbusTcpClient, AsyncModbusTlsClient
from pymodbus.client.base import ModbusBaseClient
from pymodbus.exceptions import ModbusIOException
from pymodbus.pdu import ModbusPDU

from meshfold_connectors.allowed_path import PathSetting
from meshfold_connectors.endpoint import Endpoint, Reach
from meshfold_connectors.messages import tag_value
from meshfold_connectors.modbus_tags import Block, blocks_of, read_tags
from meshfold_connectors.tls import Tls
from meshfold_core.durations import Duration, positive_ns
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.ports.connectors import Reading, Readings, Setup

__all__ = ("Modbus",)

#: An unresponsive unit is skipped for this many timeouts, so that it does not slow down the others. An RTU
#: response does not identify its request, so this also keeps a late response from being read as the value
#: of another tag.
SKIPPED_TIMEOUTS: Final = 10
_PORTS: Final = {"tcp": 502, "tls": 802, "rtu+tcp": 502}
_NO_SUCH_ADDRESS: Final = 2
_EXCEPTIONS: Final = {
    1: "illegal function",
    2: "illegal data address",
    3: "illegal data value",
    4: "server device failure",
    6: "server device busy",
    10: "gateway path unavailable",
    11: "gateway target device failed to respond",
}


class Modbus:
    """A source that polls Modbus tags, and writes setpoints to those that are `writable`.

    Modbus has neither timestamps nor history. Each reading is stamped with the time of its response, and a
    missed poll is reported as bad quality, as is a non-finite float. A failing unit or address affects only
    its own tags.

    Each tag has these fields:

    - `key`: the key of its readings.
    - `holding`, `input`, `coil` or `discrete`: its zero-based address in that table. Give exactly one.
    - `unit`: the unit id, 1 by default.
    - `type`: for a register, a type from `int16` to `float64`.
    - `order`: the byte order of a type with several registers. `ABCD` has the most significant byte first,
      and `CDAB` the least significant word.
    - `scale` and `offset`: a register's value is `raw * scale + offset`.
    - `writable`: whether it accepts setpoints.

    Requires the `modbus` extra.

    >>> from meshfold.connectors import Modbus
    >>> load = {"key": "load", "holding": 0, "type": "float32", "order": "CDAB"}
    >>> Modbus("tcp://press.local", tags=[load], every="500ms").reaches
    [Reach(effect='connect', target='press.local:502')]

    :param url: `tcp://HOST:PORT`, `tls://HOST:PORT`, `rtu+tcp://HOST:PORT`, or a serial port such as
        `rtu:///dev/ttyUSB0`, which uses `baud`, `parity` and `stop_bits`
    :param tags: a list of tags, or the path of a CSV file that has their fields as columns
    :param every: the polling interval, in seconds or as a string such as `"500ms"`
    :param timeout: the timeout of each request, in the same form
    :param tls: the certificates for a `tls://` URL
    :raises ConfigError: if an argument or a tag is invalid, or the file cannot be read
    :raises WiringError: if a duration is invalid
    """

    replays = False

    def __init__(
        self,
        url: str,
        *,
        tags: PathSetting | Sequence[Mapping[str, Any]],
        every: Duration = "1s",
        timeout: Duration = "1s",
        tls: Tls | None = None,
        baud: int = 19_200,
        parity: Literal["N", "E", "O"] = "E",
        stop_bits: Literal[1, 2] = 1,
    ) -> None:
        is_serial = url.startswith("rtu:///")
        if is_serial and tls is not None:
            raise ConfigError("a serial line has no TLS", item="tls")
        self._endpoint = None if is_serial else Endpoint.parse(url, _PORTS, tls, secure="tls")
        self.reaches = [
            self._endpoint.reach if self._endpoint else Reach("devices", url.removeprefix("rtu://"))
        ]
        self._line: dict[str, Any] = {"baudrate": baud, "parity": parity, "stopbits": stop_bits}
        self._tags = read_tags(tags)
        self.tag_keys = tuple(self._tags)
        self._every_s = positive_ns(every, "every") / 1e9
        self._timeout_s = positive_ns(timeout, "timeout") / 1e9
        self._client: ModbusBaseClient | None = None
        #: until when each silent unit is left out
        self._silent: dict[int, float] = {}

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._schema = setup.route.schema
        self._blocks = blocks_of(self._tags.values())
        # On a serial line, a late response can still arrive after a reconnect.
        if self._endpoint is not None and self._endpoint.scheme != "rtu+tcp":
            self._silent.clear()
        #: held for each read, so that one that has waited sees whether its unit has become silent
        self._reading = asyncio.Lock()
        self._due_s = time.monotonic()
        client = self._client = self._new_client()
        client.set_max_no_responses(sys.maxsize)
        if not await client.connect():
            raise ConnectionError(f"cannot connect to {self.reaches[0].target}")
        connection = client.ctx.transport.get_extra_info("socket") if self._endpoint else None
        if connection is not None:
            # A close then discards what is unsent.
            # Otherwise the system would keep trying to deliver a setpoint.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def _new_client(self) -> ModbusBaseClient:
        endpoint = self._endpoint
        # The library must neither reconnect nor retry, because the request could be a setpoint.
        options: dict[str, Any] = {"timeout": self._timeout_s, "retries": 0, "reconnect_delay": 0}
        if endpoint is None:
            return AsyncModbusSerialClient(self.reaches[0].target, **self._line, **options)
        if endpoint.tls is not None:
            context = endpoint.tls.client_context()
            return AsyncModbusTlsClient(endpoint.host, port=endpoint.port, sslctx=context, **options)
        framer = FramerType.RTU if endpoint.scheme == "rtu+tcp" else FramerType.SOCKET
        return AsyncModbusTcpClient(endpoint.host, port=endpoint.port, framer=framer, **options)

    async def read(self) -> Readings:
        """See `Source.read`."""
        await asyncio.sleep(self._due_s - time.monotonic())
        self._due_s = max(self._due_s + self._every_s, time.monotonic())
        items: list[Reading] = []
        for block in list(self._blocks):
            items += await self._poll(block)
        if all(block.unit in self._silent for block in self._blocks):
            raise ConnectionError(f"no unit at {self.reaches[0].target} responds")
        return Readings(items)

    async def _poll(self, block: Block) -> list[Reading]:
        async with self._reading:
            if time.monotonic() < self._silent.get(block.unit, 0.0):
                return _bad(block, f"unit {block.unit} does not respond")
            answer = await self._read_block(block)
            if answer is None:
                self._silent[block.unit] = time.monotonic() + SKIPPED_TIMEOUTS * self._timeout_s
                return _bad(block, f"unit {block.unit} does not respond")
        self._silent.pop(block.unit, None)
        if answer.isError() and answer.exception_code == _NO_SUCH_ADDRESS and len(block.tags) > 1:
            singles = [Block.of(tag) for tag in block.tags]
            place = self._blocks.index(block)
            self._blocks[place : place + 1] = singles
            return [reading for single in singles for reading in await self._poll(single)]
        return (
            _bad(block, _refusal(block.unit, answer)) if answer.isError() else self._readings(block, answer)
        )

    def _readings(self, block: Block, answer: ModbusPDU) -> list[Reading]:
        words: Sequence[int] = answer.bits if block.tags[0].is_bit else answer.registers
        if len(words) < block.size or (len(words) > block.size and not block.tags[0].is_bit):
            return _bad(block, f"unit {block.unit} responded with the wrong number of registers")
        now_ns = time.time_ns()
        readings: list[Reading] = []
        for tag in block.tags:
            first = tag.address - block.address
            value = tag.decode(words[first : first + tag.count])
            if math.isfinite(value):
                readings.append(Reading(tag_value(self._schema, value), tag.key, now_ns))
            else:
                readings.append(Reading(key=tag.key, quality="bad", reason=f"its value is {value}"))
        return readings

    async def _read_block(self, block: Block) -> ModbusPDU | None:
        client = self._connected()
        read = {
            "holding": client.read_holding_registers,
            "input": client.read_input_registers,
            "coil": client.read_coils,
            "discrete": client.read_discrete_inputs,
        }[block.table]
        return await self._answer(read(block.address, count=block.size, device_id=block.unit))

    def _connected(self) -> ModbusBaseClient:
        if self._client is None or not self._client.connected:
            raise ConnectionError(f"the connection to {self.reaches[0].target} has ended")
        return self._client

    async def _answer(self, request: Awaitable[ModbusPDU]) -> ModbusPDU | None:
        """Return None if the unit does not respond."""
        try:
            return await request
        except ModbusIOException:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise asyncio.CancelledError from None
            self._connected()
            return None

    async def write(self, key: str, value: Any) -> Any:
        """Write a value to a tag once, without retries, and return the value that is read back.

        If the read-back fails, this returns the value that the device confirmed.

        :raises Rejected: if the tag is not writable or cannot hold the value, or if its unit is unresponsive
            or rejects the write
        :raises OSError: if it is unknown whether the value was written
        """
        tag = self._tags.get(key)
        if tag is None or not tag.writable:
            raise Rejected(f"there is no writable tag {key!r:.80}")
        words = tag.encode(value)
        client = self._client
        if client is None or not client.connected or tag.unit in self._silent:
            raise Rejected(f"unit {tag.unit} does not respond")
        if tag.is_bit:
            request = client.write_coil(tag.address, bool(words[0]), device_id=tag.unit)
        elif len(words) == 1:
            request = client.write_register(tag.address, words[0], device_id=tag.unit)
        else:
            request = client.write_registers(tag.address, words, device_id=tag.unit)
        answer = await self._answer(request)
        if answer is None or (answer.isError() and answer.exception_code not in (1, 2, 3, 6, 10)):
            raise TimeoutError(f"unit {tag.unit} has not confirmed the setpoint {key}")
        if answer.isError():
            raise Rejected(_refusal(tag.unit, answer))
        (reading,) = await self._poll(Block.of(tag))
        return reading.value if reading.quality == "good" else tag_value(self._schema, tag.decode(words))

    async def ack(self) -> None:
        """Do nothing: a device keeps no readings."""

    async def close(self) -> None:
        """See `Source.close`."""
        if self._client is not None:
            self._client.close()
        self._client = None


def _bad(block: Block, reason: str) -> list[Reading]:
    return [Reading(key=tag.key, quality="bad", reason=reason) for tag in block.tags]


def _refusal(unit: int, answer: ModbusPDU) -> str:
    code = answer.exception_code
    return f"unit {unit} responded with exception {code}: {_EXCEPTIONS.get(code, 'see its manual')}"
