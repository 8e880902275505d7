"""The devices and the database around a gateway. Their cost is not measured."""

import asyncio
import contextlib
import importlib
import itertools
import json
import random
import shutil
import struct
import time
from typing import Any

from benchmarks.workloads.bench import on_the_beat, until
from benchmarks.workloads.kiln import reading

__all__ = ("Plant",)

#: Modbus TCP: transaction, protocol, length, unit and function, and then the registers or the size.
_REQUEST = struct.Struct(">HHHBBHH")
_RESPONSE = struct.Struct(">HHHBBB")


class Plant:
    """Uses the servers of the connectors' tests. Each `start_` method returns a port."""

    def __init__(self) -> None:
        self._peers: Any = importlib.import_module("connectors.tests.support.real_peers")
        self._servers = contextlib.ExitStack()
        self._numbers = itertools.count()
        self._readings = 0

    async def _start(self, kind: Any) -> Any:
        server = self._servers.enter_context(contextlib.contextmanager(kind.fixture)())
        await server.start()
        return server

    def stop(self) -> None:
        self._servers.close()
        # This process is killed, so its exit handlers never run.
        shutil.rmtree(self._peers._shared_folder())

    async def start_database(self) -> int:
        database = await self._start(self._peers.Database)
        self._database = await self._peers.asyncpg.connect(database.url, ssl=False)
        return int(database.port)

    async def wait_for_rows(self) -> None:
        """Wait until the database has all readings so far."""
        await self.wait_for_answer("SELECT count(*) FROM readings", self._readings)

    async def wait_for_answer(self, query: str, least: float) -> None:
        """Wait until a query returns at least a number."""
        while True:
            with contextlib.suppress(self._peers.asyncpg.UndefinedTableError):
                if (await self._database.fetchval(query) or 0) >= least:
                    return
            await asyncio.sleep(0.05)

    async def start_modbus(self) -> int:
        self._modbus = await asyncio.start_server(self._serve_registers, "127.0.0.1", 0)
        return int(self._modbus.sockets[0].getsockname()[1])

    async def _serve_registers(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                transaction, _, _, unit, function, _, registers = _REQUEST.unpack(
                    await reader.readexactly(_REQUEST.size)
                )
                values = [round(random.uniform(850, 890), 1) for _ in range(registers // 2)]
                header = _RESPONSE.pack(transaction, 0, 3 + 2 * registers, unit, function, 2 * registers)
                writer.write(header + struct.pack(f">{len(values)}f", *values))
                self._readings += len(values)

    async def run_modbus(self, hertz: int, seconds: int) -> None:
        """Wait for the polls of some seconds, and return between two polls."""
        readings = (self._readings // hertz + seconds) * hertz
        await until(lambda: self._readings >= readings, seconds + 120)
        await asyncio.sleep(0.5)

    async def start_mqtt(self) -> int:
        self._broker = self._servers.enter_context(contextlib.contextmanager(self._peers.Mosquitto.fixture)())
        self._broker.configure("allow_anonymous true", "max_queued_messages 0", "max_inflight_messages 0")
        await self._broker.start()
        return int(self._broker.port)

    async def run_mqtt(self, hertz: int, seconds: int) -> None:
        """Publish with QoS 1, once the gateway has subscribed."""
        from paho.mqtt.client import Client
        from paho.mqtt.enums import CallbackAPIVersion

        def publish(_: int) -> None:
            value = reading(number := next(self._numbers))
            payload = json.dumps({"id": number, "at": time.time_ns() // 10**6, **vars(value)})
            client.publish(f"line-7/{value.machine}/reading", payload, 1)
            self._readings += 1

        await until(lambda: "line-7" in (self._broker.folder / "log").read_text())
        client = Client(CallbackAPIVersion.VERSION2)
        client.max_inflight_messages = 1000
        client.connect("127.0.0.1", self._broker.port)
        client.loop_start()
        await on_the_beat(hertz, seconds, publish)
        await self.wait_for_rows()
        client.disconnect()
        client.loop_stop()
