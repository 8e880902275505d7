"""The connection of one station to the broker. The station is offline while this program does not run."""

import asyncio
import contextlib


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError), contextlib.closing(writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


async def connect(from_station: asyncio.StreamReader, to_station: asyncio.StreamWriter) -> None:
    from_broker, to_broker = await asyncio.open_connection("127.0.0.1", 4301)
    await asyncio.gather(forward(from_station, to_broker), forward(from_broker, to_station))


async def main() -> None:
    server = await asyncio.start_server(connect, "127.0.0.1", 4302)
    await server.serve_forever()


asyncio.run(main())
