"""The servers that CI has: mosquitto, PostgreSQL, and a device on libmodbus."""

import asyncio
import atexit
import contextlib
import functools
import json
import os
import shutil
import socket
import struct
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Self

import asyncpg
import pytest
from paho.mqtt import publish
from paho.mqtt.client import MQTTv5

from meshfold.connectors import Tls
from meshfold.connectors.conformance import ServerProcess

#: PostgreSQL refuses to run as root.
_NOT_ROOT: dict[str, Any] = {"user": 65_534, "group": 65_534} if os.geteuid() == 0 else {}


def program(name: str) -> str:
    """Return the path of a program. Without it a test is skipped, or fails in CI."""
    path = shutil.which(name)
    if path is None:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(
            f"{name} is missing: see tools/install_peers.sh"
        )
    return str(path)


@functools.cache
def _shared_folder() -> Path:
    folder = Path(tempfile.mkdtemp(prefix="meshfold-peers-"))
    folder.chmod(0o777)
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return folder


class Server(ServerProcess):
    """Its folder is open to another user, which that of a test is not."""

    @classmethod
    def fixture(cls) -> Iterator[Self]:
        folder = Path(tempfile.mkdtemp(dir=_shared_folder()))
        folder.chmod(0o777)
        server = cls(folder)
        try:
            yield server
        finally:
            server.kill()
            shutil.rmtree(folder, ignore_errors=True)


class Mosquitto(Server):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.command = [program("mosquitto"), "-c", "mosquitto.conf"]
        self.url = f"mqtt://127.0.0.1:{self.port}"
        self.configure("allow_anonymous true", "max_queued_messages 0")

    def configure(self, *lines: str) -> None:
        own = [
            "user root",
            "set_tcp_nodelay true",
            "log_type error",
            "log_type subscribe",
            f"listener {self.port} 127.0.0.1",
            *lines,
        ]
        (self.folder / "mosquitto.conf").write_text("\n".join(own) + "\n")

    def keep_through_kills(self) -> None:
        saving = ("persistence true", "autosave_interval 1", "autosave_on_changes true")
        self.configure("allow_anonymous true", "max_queued_messages 0", *saving)

    def add_settings(self, *lines: str) -> None:
        with (self.folder / "mosquitto.conf").open("a") as settings:
            settings.writelines(f"{line}\n" for line in lines)

    def use_smallest_limits(self) -> None:
        self.add_settings("max_inflight_messages 1", "max_packet_size 200")

    async def publish(self, topic: str, messages: Iterable[object], *, retain: bool = False) -> None:
        """Return when the broker has the messages. What is not bytes is sent as JSON."""
        payloads = [message if isinstance(message, bytes) else json.dumps(message) for message in messages]
        await self.publish_each([(topic, payload) for payload in payloads], retain=retain)

    async def publish_each(
        self, messages: Iterable[tuple[str, bytes | str]], *, retain: bool = False
    ) -> None:
        each: Any = [(topic, payload, 1, retain) for topic, payload in messages]
        await asyncio.to_thread(publish.multiple, each, "127.0.0.1", self.port, protocol=MQTTv5)


@functools.cache
def _empty_database() -> tuple[Path, Path]:
    """Return the folder of the programs, and data to copy."""
    programs = Path(program("initdb")).resolve().parent
    if _NOT_ROOT and not all(folder.stat().st_mode & 1 for folder in programs.parents):
        # Only root can enter the folder into which the package was unpacked.
        copied = shutil.copytree(programs.parents[3], _shared_folder() / "usr", symlinks=True)
        programs = copied / programs.relative_to(programs.parents[3])
    data = _shared_folder() / "empty"
    options = [
        "--no-sync",
        "--auth=trust",
        "--username=plant",
        "--locale=C",
        "--encoding=UTF8",
        "--wal-segsize=1",
    ]
    subprocess.run(
        [programs / "initdb", *options, data], check=True, capture_output=True, cwd="/", **_NOT_ROOT
    )
    return programs, data


class Database(Server):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        programs, empty = _empty_database()
        self.data = folder / "data"
        self.copy(empty, self.data)
        self.command = [
            str(programs / "postgres"),
            "-D",
            "data",
            "-p",
            str(self.port),
            "-k",
            "",
            "-h",
            "127.0.0.1",
        ]
        # A killed process loses nothing that the system has. Recovery would otherwise flush each file.
        self.command += ["-c", "fsync=off", "-c", "jit=off", "-c", "shared_buffers=16MB"]
        self.options = _NOT_ROOT
        self.url = f"postgresql://plant@127.0.0.1:{self.port}/postgres"

    @staticmethod
    def copy(source: Path, target: Path) -> None:
        shutil.rmtree(target, ignore_errors=True)
        subprocess.run(["cp", "--archive", source, target], check=True)

    def secure(self, tls: Tls, rule: str) -> None:
        for source, name in ((tls.cert, "server.crt"), (tls.key, "server.key"), (tls.ca, "root.crt")):
            shutil.copy(str(source), self.data / name)
            (self.data / name).chmod(0o600)
            os.chown(self.data / name, self.data.stat().st_uid, -1)
        (self.data / "pg_hba.conf").write_text(f"{rule}\nhost all plant 127.0.0.1/32 trust\n")
        self.command += ["-c", "ssl=on", "-c", "ssl_ca_file=root.crt"]

    async def start(self) -> None:
        # The processes of a killed server may not be reaped yet, and would count as running.
        (self.data / "postmaster.pid").unlink(missing_ok=True)
        await super().start()

    async def answers(self) -> bool:
        with contextlib.suppress(OSError, asyncpg.PostgresError):
            return bool(await self.query("SELECT 1"))
        return False

    async def query(self, text: str) -> list[tuple[Any, ...]]:
        """Return no rows for a table that does not exist yet."""
        connection = await asyncpg.connect(self.url, ssl=False)
        try:
            return [tuple(row) for row in await connection.fetch(text)]
        except asyncpg.UndefinedTableError:
            return []
        finally:
            await connection.close()


@functools.cache
def modbus_program() -> str:
    built = _shared_folder() / "modbus_device"
    if not Path("/usr/include/modbus/modbus.h").exists():
        program("libmodbus-dev")
    subprocess.run(
        [program("cc"), Path(__file__).with_name("modbus_device.c"), "-o", built, "-lmodbus"], check=True
    )
    return str(built)


class ModbusDevice(Server):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.command = [modbus_program(), str(self.port)]
        self.url = f"tcp://127.0.0.1:{self.port}"

    def _ask(self, request: bytes) -> bytes:
        with socket.create_connection(("127.0.0.1", self.port)) as connection:
            connection.sendall(struct.pack(">HHHB", 1, 0, len(request) + 1, 1) + request)
            return connection.recv(256)[7:]

    def set_float(self, address: int, number: float) -> None:
        self._ask(struct.pack(">BHHBf", 16, address, 2, 4, number))

    def register(self, address: int) -> int:
        return int.from_bytes(self._ask(struct.pack(">BHH", 3, address, 1))[2:])
