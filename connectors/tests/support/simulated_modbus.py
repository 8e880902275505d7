"""A Modbus TCP device with a switch for each quirk of real devices."""

import asyncio
import contextlib
import math
import struct
import time
from collections.abc import AsyncGenerator, Callable, Collection
from dataclasses import dataclass, field


@dataclass
class SimulatedModbus:
    #: registers and coils by address. Any other address is illegal
    registers: dict[int, int]
    registers_max: int = 125
    #: the exception code for a request that is too large or too early. None ignores the request
    exception: int | None = None
    pause_s: float = 0.0
    busy_responses: int = 0
    functions: Collection[int] = (1, 3, 4, 5, 6, 15, 16, 22)
    ignored_addresses: Collection[int] = ()
    after_response: Callable[[], object] = lambda: None
    #: the function code of each request
    requests: list[int] = field(default_factory=list[int])
    _responded_s: float = -math.inf

    @contextlib.asynccontextmanager
    async def serving(self) -> AsyncGenerator[str]:
        """Yield its URL."""
        async with await asyncio.start_server(self._serve, "127.0.0.1", 0) as server:
            yield f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, OSError, asyncio.CancelledError):
            while True:
                number, _, size, unit = struct.unpack(">HHHB", await reader.readexactly(7))
                request = await reader.readexactly(size - 1)
                if (result := self._respond(request)) is not None:
                    response = bytes([request[0] | 0x80, result]) if isinstance(result, int) else result
                    self._responded_s = time.monotonic()
                    writer.write(struct.pack(">HHHB", number, 0, len(response) + 1, unit) + response)
                    self.after_response()

    def _respond(self, request: bytes) -> bytes | int | None:
        code, address, count = struct.unpack_from(">BHH", request)
        self.requests.append(code)
        if address in self.ignored_addresses:
            return None
        if time.monotonic() - self._responded_s < self.pause_s or (code < 5 and count > self.registers_max):
            return self.exception
        if self.busy_responses:
            self.busy_responses -= 1
            return 6
        if code not in self.functions:
            return 1
        return self._read(code, range(address, address + count)) if code < 5 else self._write(request)

    def _read(self, code: int, addresses: range) -> bytes | int:
        if not self.registers.keys() >= set(addresses):
            return 2
        words = [self.registers[address] & 0xFFFF for address in addresses]
        data = struct.pack(f">{len(words)}H", *words)
        if code == 1:
            data = sum(bit << index for index, bit in enumerate(words)).to_bytes(
                -(-len(words) // 8), "little"
            )
        return bytes([code, len(data)]) + data

    def _write(self, request: bytes) -> bytes:
        code, address, word = struct.unpack_from(">BHH", request)
        if code == 22:
            self.registers[address] = self.registers[address] & word | int.from_bytes(request[5:]) & ~word
            return request
        if code == 16:
            self.registers.update(enumerate(struct.unpack(f">{word}H", request[6:]), address))
        else:
            self.registers[address] = {5: word >> 15, 6: word, 15: request[-1] & 1}[code]
        return request[:5]
