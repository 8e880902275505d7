"""A simulated press that speaks Modbus TCP, for `meshfold new gateway`."""

import argparse
import asyncio
import contextlib
import math
import struct
import sys
import time
from typing import Final

__all__ = ("main",)

PORT: Final = 5020
_READ_HOLDING: Final = 3


def _registers() -> bytes:
    """The load as a float with its low word first, and the temperature in tenths of a degree."""
    load = struct.pack(">f", 870 + 40 * math.sin(time.time() / 5))
    return load[2:] + load[:2] + struct.pack(">h", round(615 + 20 * math.sin(time.time() / 30)))


def _response(request: bytes) -> bytes:
    if len(request) != 5 or request[0] != _READ_HOLDING:
        return bytes((request[0] | 0x80, 1))
    first, count = struct.unpack(">HH", request[1:])
    data = _registers()[2 * first : 2 * (first + count)]
    return bytes((_READ_HOLDING, len(data))) + data if len(data) == 2 * count else bytes((0x83, 2))


async def _serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(EOFError, OSError), contextlib.closing(writer):
        while True:
            number, _, size, unit = struct.unpack(">HHHB", await reader.readexactly(7))
            response = _response(await reader.readexactly(max(size - 1, 1)))
            writer.write(struct.pack(">HHHB", number, 0, len(response) + 1, unit) + response)
            await writer.drain()


async def _main(port: int) -> None:
    async with await asyncio.start_server(_serve, "127.0.0.1", port) as server:
        sys.stdout.write(f"a press listens on 127.0.0.1:{port}\n")
        sys.stdout.flush()
        await server.serve_forever()


def main() -> None:
    """Serve on the port that is given on the command line, until Ctrl-C."""
    parser = argparse.ArgumentParser("python -m meshfold.ops.demo.modbus_press", description=__doc__)
    parser.add_argument("port", type=int, nargs="?", default=PORT)
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_main(parser.parse_args().port))
