"""A Modbus source for TCP, TLS and serial connections, built on pymodbus.

The library's own retries and reconnects are disabled, because a retried request could write a setpoint twice.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar, Final, Literal

from pymodbus import FramerType
from pymodbus.client import AsyncModbusSerialClient, AsyncModbusTcpClient, AsyncModbusTlsClient
from pymodbus.client.base import ModbusBaseClient
from pymodbus.pdu import ModbusPdu, PDUexception

from meshfold_connectors.allowed_path import PathSetting
from meshfold_connectors.endpoint import Endpoint, Reach
from meshfold_connectors.modbus_blocks import REGISTERS_MAX, Block, blocks_of
from meshfold_connectors.modbus_line import ModbusLine
from meshfold_connectors.modbus_tag_list import read_tags
from meshfold_connectors.modbus_tags import Tag, exponent_of
from meshfold_connectors.reading_buffer import READ_MAX
from meshfold_connectors.tls import Tls
from meshfold_core.durations import Duration, positive_ns, to_seconds
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.ports.connectors import Reading, Readings, Setup

__all__ = ("Modbus",)

#: An unresponsive unit is skipped for this many timeouts, so that it does not slow down the others. An RTU
#: response does not identify its request, so this also keeps a late response from being read as the value
#: of another tag.
SKIPPED_TIMEOUTS: Final = 10
_PORTS: Final = {"tcp": 502, "tls": 802, "rtu+tcp": 502}
#: The pauses that are tried when a device reports that it is busy, in seconds.
BUSY_PAUSES_S: Final = (0.05, 0.2, 0.5, 1.0)
#: Seconds after which the limits that were learned from exceptions are tested again.
RELEARN_S: Final = 3600.0
_ILLEGAL_FUNCTION: Final = 1
_BUSY: Final = 6
#: Devices report a request that is too large as an illegal address or value.
_TOO_LARGE: Final = (2, 3)
#: The exceptions after which nothing was written.
_NOT_WRITTEN: Final = (1, 2, 3, 6, 10)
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

    The source adapts to the exception codes of a device. It splits a request that is too large, pauses for a
    device that is busy, and writes with another function code if one is not supported. If the device closes
    an idle connection, it connects again for the next request. Sources of one node with the same serial port
    or `rtu+tcp://` address take turns, so each can have its own `every`.

    Each tag has these fields:

    - `key`: the key of its readings.
    - `holding`, `input`, `coil` or `discrete`: its zero-based address in that table. Give exactly one.
    - `unit`: the unit id, 1 by default.
    - `type`: for a register, a type from `int16` to `float64`, or `string` with its `length` in registers.
    - `bit`: a single bit of a register, where 0 is the least significant.
    - `order`: the byte order of a type with several registers. `ABCD` has the most significant byte first,
      and `CDAB` the least significant word.
    - `scale` and `offset`: a register's value is `raw * scale + offset`.
    - `exponent`: the address of a register with a power of ten by which `raw` is multiplied, such as a
      SunSpec scale factor. Both are always read in the same request.
    - `missing`: a raw value that means "no value", such as `0x8000`, or a list of them. It gives bad quality.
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
    :param pause: the minimum time from connecting, or from a response, to the next request, in the same form
    :param registers_max: the maximum number of registers or coils in one read request, up to 125
    :param write_functions: the function codes to use for writes. Without 22 (mask write), a `bit` is
        written by reading and writing its register, which undoes any change to that register in between
    :param tls: the certificates for a `tls://` URL
    :raises ConfigError: if an argument or a tag is invalid, or the file cannot be read
    :raises WiringError: if a duration is invalid
    """

    connection_settings = ("url", "tls", "baud", "parity", "stop_bits")
    example_connection: ClassVar[Mapping[str, object]] = {"url": "tcp://NAME"}
    replays = False
    stamps_readings = True
    holds_readings = False

    def __init__(
        self,
        url: str,
        *,
        tags: PathSetting | Sequence[Mapping[str, Any]],
        every: Duration = "1s",
        timeout: Duration = "1s",
        pause: Duration = 0,
        registers_max: int = REGISTERS_MAX,
        write_functions: Sequence[Literal[5, 6, 15, 16, 22]] = (5, 6, 15, 16, 22),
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
        self._serial: dict[str, Any] = {"baudrate": baud, "parity": parity, "stopbits": stop_bits}
        self._tags = read_tags(tags)
        self.tag_keys = tuple(self._tags)
        self._every_s = positive_ns(every, "every") / 1e9
        self._timeout_s = positive_ns(timeout, "timeout") / 1e9
        self._pause_min_s = to_seconds(pause, "pause")
        if self._pause_min_s < 0 or not 1 <= registers_max <= REGISTERS_MAX:
            raise ConfigError(
                f"pause must not be negative, and registers_max must be 1 to {REGISTERS_MAX}", item="config"
            )
        self._planned_blocks = blocks_of(self._tags.values(), registers_max)
        self._write_functions = write_functions
        self._has_request_ids = self._endpoint is not None and self._endpoint.scheme != "rtu+tcp"
        self._forget_limits()
        self._is_open = False
        #: `ModbusLine.silent`, which outlasts a connection
        self._silent: dict[int, float] = {}

    def _forget_limits(self) -> None:
        self._blocks = list(self._planned_blocks)
        self._pause_s = self._pause_min_s
        #: pairs of a unit and a function code
        self._unsupported: set[tuple[int, int]] = set()
        #: the units that were busy even after the longest pause
        self._busy: set[int] = set()
        self._relearn_s = time.monotonic() + RELEARN_S

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._is_numeric = setup.route.schema.kind in ("float", "int")
        # On a serial line, a late response can still arrive after a reconnect.
        if self._has_request_ids:
            self._silent.clear()
        #: the units that have responded to their last request of this poll
        self._responsive: set[int] = set()
        self._due_s = time.monotonic()
        #: the readings for the next `read`, and the error that follows them
        self._polled: list[Reading] = []
        self._failure: Exception | None = None
        name = self.reaches[0].target
        if self._endpoint is None:
            device = await asyncio.to_thread(os.path.realpath, name)
            line = ModbusLine.acquire(device, name, self._new_client, self._serial)
        else:
            line = ModbusLine.acquire(
                id(self) if self._has_request_ids else name, name, self._new_client, None
            )
        self._line = line
        self._is_open = True
        line.silent |= self._silent
        self._silent = line.silent
        async with line.lock:
            await line.connect(self._timeout_s)

    def _new_client(self) -> ModbusBaseClient:
        endpoint = self._endpoint
        # The library must neither reconnect nor retry, because the request could be a setpoint.
        options: dict[str, Any] = {"timeout": self._timeout_s, "retries": 0, "reconnect_delay": 0}
        if endpoint is None:
            return AsyncModbusSerialClient(self.reaches[0].target, **self._serial, **options)
        if endpoint.tls is not None:
            context = endpoint.tls.client_context()
            return AsyncModbusTlsClient(endpoint.host, port=endpoint.port, sslctx=context, **options)
        framer = FramerType.RTU if endpoint.scheme == "rtu+tcp" else FramerType.SOCKET
        return AsyncModbusTcpClient(endpoint.host, port=endpoint.port, framer=framer, **options)

    async def collect(self, seconds: float) -> None:
        """See `CollectsReadings.collect`. The polls continue meanwhile."""
        end_s = time.monotonic() + seconds
        try:
            while (
                self._failure is None
                and max(self._due_s, time.monotonic()) < end_s
                and len(self._polled) < READ_MAX
            ):
                await self._poll_all()
        except Exception as error:  # noqa: BLE001 - `read` raises it after the earlier readings
            self._failure = error

    async def read(self) -> Readings:
        """See `Source.read`."""
        if not self._polled:
            if self._failure is not None:
                raise self._failure
            await self._poll_all()
        items, self._polled = self._polled, []
        self.holds_readings = False
        return Readings(items)

    async def _poll_all(self) -> None:
        await asyncio.sleep(self._due_s - time.monotonic())
        self._due_s = max(self._due_s + self._every_s, time.monotonic())
        if time.monotonic() > self._relearn_s:
            self._forget_limits()
        self._responsive.clear()
        items: list[Reading] = []
        try:
            for block in list(self._blocks):
                items += await self._poll(block)
            if all(block.unit in self._silent for block in self._blocks) and all(
                item.quality != "good" for item in items
            ):
                raise ConnectionError(f"no unit at {self.reaches[0].target} responds")
            self._polled += items
        finally:
            self.holds_readings = bool(self._polled)

    async def _poll(self, block: Block) -> list[Reading]:
        async with self._line.lock:
            if time.monotonic() < self._silent.get(block.unit, 0.0):
                return block.bad(f"unit {block.unit} does not respond")
            response = await self._read_when_ready(block)
            if response is None:
                return block.bad(self._record_timeout(block))
        self._silent.pop(block.unit, None)
        self._responsive.add(block.unit)
        if _exception_code(response) in _TOO_LARGE and len(block.tags) > 1:
            index = self._blocks.index(block)
            self._blocks[index : index + 1] = halves = block.halves()
            return [reading for half in halves for reading in await self._poll(half)]
        self.holds_readings = True
        try:
            return block.decode(_words(block, response), time.time_ns(), numeric=self._is_numeric)
        except Rejected as error:
            return block.bad(error.what)

    def _record_timeout(self, block: Block) -> str:
        """Return the reason for the bad quality of a block without a response."""
        # A request that the device ignores must not keep the later ones from being sent.
        self._blocks.sort(key=lambda other: other is block)
        was_responsive = block.unit in self._responsive
        self._responsive.discard(block.unit)
        if not (was_responsive and self._has_request_ids):
            self._silent[block.unit] = time.monotonic() + SKIPPED_TIMEOUTS * self._timeout_s
        if was_responsive:
            return f"unit {block.unit} ignores this request; check the address, or set pause or registers_max"
        return f"unit {block.unit} does not respond"

    async def _read_when_ready(self, block: Block) -> ModbusPdu | None:
        """Retry with longer pauses while the unit is busy, and keep the pause that helps."""
        before_s = self._pause_s
        longer = [pause_s for pause_s in BUSY_PAUSES_S if pause_s > before_s and block.unit not in self._busy]
        while (response := await self._read_block(block)) is not None and _exception_code(response) == _BUSY:
            if not longer:
                self._pause_s = before_s
                self._busy.add(block.unit)
                break
            self._pause_s = longer.pop(0)
        return response

    async def _read_block(self, block: Block) -> ModbusPdu | None:
        client = self._line.client
        read = {
            "holding": client.read_holding_registers,
            "input": client.read_input_registers,
            "coil": client.read_coils,
            "discrete": client.read_discrete_inputs,
        }[block.table]
        send = partial(read, block.address, count=block.size, device_id=block.unit)
        # The device may have closed the idle connection just before the request.
        with contextlib.suppress(ConnectionResetError):
            return await self._request(send)
        return await self._request(send)

    async def _request(self, send: Callable[[], Awaitable[ModbusPdu]]) -> ModbusPdu | None:
        return await self._line.request(send, timeout_s=self._timeout_s, pause_s=self._pause_s)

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
        block = Block(tag)
        if not self._is_open:
            raise Rejected(f"unit {tag.unit} does not respond")
        async with self._line.lock:
            with contextlib.suppress(ConnectionError):
                await self._line.connect(self._timeout_s)
            if not self._line.client.connected or tag.unit in self._silent:
                raise Rejected(f"unit {tag.unit} does not respond")
            try:
                words = await self._write_tag(tag, block, value)
            except OSError, asyncio.CancelledError:
                # Other sources would keep the connection open, and the setpoint could still be delivered.
                self._line.client.close()
                raise
        (confirmed,) = block.decode(words, 0, numeric=self._is_numeric)
        (reading,) = await self._poll(block)
        return next((item.value for item in (reading, confirmed) if item.quality == "good"), value)

    async def _write_tag(self, tag: Tag, block: Block, value: Any) -> list[int]:
        """Write a value, and return registers of its block that represent it."""
        registers = [0] * block.size
        exponent = 0
        if tag.exponent is not None:
            registers = await self._read_for_write(block)
            try:
                exponent = exponent_of(registers[tag.exponent - block.address])
            except ValueError as error:
                raise Rejected(f"{tag.key} cannot be written: {error}") from None
        words = tag.encode(value, exponent)
        if tag.bit is None:
            await self._write_words(tag, words)
        else:
            await self._write_bit(tag, block, words)
        first = tag.address - block.address
        registers[first : first + tag.count] = words
        return registers

    async def _write_bit(self, tag: Tag, block: Block, words: list[int]) -> None:
        index, mask = next((index, mask) for index, mask in enumerate(tag.encode(1)) if mask)
        send = partial(
            self._line.client.mask_write_register,
            address=tag.address + index,
            and_mask=mask ^ 0xFFFF,
            or_mask=words[index],
        )
        if not await self._try_write(tag, 22, send):
            registers = await self._read_for_write(block)
            registers[index] = registers[index] & ~mask | words[index]
            await self._write_words(tag, registers)

    async def _read_for_write(self, block: Block) -> list[int]:
        response = await self._read_block(block)
        if response is None:
            raise Rejected(self._record_timeout(block))
        return list(_words(block, response))

    async def _write_words(self, tag: Tag, words: list[int]) -> None:
        client = self._line.client
        functions: dict[int, tuple[Any, Any]] = {16: (client.write_registers, words)}
        if tag.is_bit:
            functions = {5: (client.write_coil, bool(words[0])), 15: (client.write_coils, [bool(words[0])])}
        elif len(words) == 1:
            functions = {6: (client.write_register, words[0]), **functions}
        for code, (write, data) in functions.items():
            if await self._try_write(tag, code, partial(write, tag.address, data)):
                return
        # A device that is temporarily locked also reports an illegal function.
        self._unsupported -= {(tag.unit, code) for code in functions}
        raise Rejected(
            f"{tag.key} needs one of the function codes {[*functions]}, "
            f"which unit {tag.unit} or write_functions excludes"
        )

    async def _try_write(self, tag: Tag, code: int, send: Callable[..., Awaitable[ModbusPdu]]) -> bool:
        """Return False if nothing was written because the function code is not available."""
        if code not in self._write_functions or (tag.unit, code) in self._unsupported:
            return False
        response = await self._request(partial(send, device_id=tag.unit))
        if response is None or (response.isError() and _exception_code(response) not in _NOT_WRITTEN):
            raise TimeoutError(
                f"unit {tag.unit} has not confirmed the setpoint {tag.key} (function code {code})"
            )
        if _exception_code(response) == _ILLEGAL_FUNCTION:
            self._unsupported.add((tag.unit, code))
        elif response.isError():
            raise Rejected(_refusal(tag.unit, response))
        return not response.isError()

    async def ack(self) -> None:
        """Do nothing: a device keeps no readings."""

    async def close(self) -> None:
        """See `Source.close`."""
        if self._is_open:
            self._line.release()
        self._is_open = False


def _words(block: Block, response: ModbusPdu) -> Sequence[int]:
    """Return the registers or bits of a response. Raises `Rejected` if it lacks those of the block."""
    if response.isError():
        raise Rejected(_refusal(block.unit, response))
    words: Sequence[int] = response.bits[: block.size] if block.is_bit else response.registers
    if len(words) != block.size:
        raise Rejected(f"unit {block.unit} responded with the wrong number of registers")
    return words


def _exception_code(response: ModbusPdu) -> int:
    """Return 0 for a response that is no exception."""
    return response.exception_code if isinstance(response, PDUexception) else 0


def _refusal(unit: int, answer: ModbusPdu) -> str:
    code = _exception_code(answer)
    return f"unit {unit} responded with exception {code}: {_EXCEPTIONS.get(code, 'see its manual')}"
