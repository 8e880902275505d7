"""The server of a direct link: a nats-server that one end runs, and that carries only that link."""

import asyncio
import contextlib
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import write_private
from meshfold_mesh.transport.broker.server import find_server, guarded

__all__ = ("serve",)

#: A server that is still running after this many seconds has bound its port.
START_S: Final = 1.0


async def serve(folder: Path, address: str, subjects: Sequence[str], working: Callable[[], None]) -> None:
    """Run the server until cancelled. A client needs no login, but can use only the link's random subjects.

    :param address: HOST:PORT
    :raises ConfigError: if the server exits, or nats-server is not installed
    """
    user = {"user": "link", "permissions": {"publish": subjects, "subscribe": subjects}}
    config = folder / "server.conf"
    log = folder / "server.log"
    settings = {"listen": address, "no_auth_user": "link", "authorization": {"users": [user]}}
    write_private(
        config, json.dumps(settings | {"logfile_size_limit": 2**20, "logfile_max_num": 2}, indent=1).encode()
    )
    program = await asyncio.to_thread(find_server)
    process = await asyncio.create_subprocess_exec(*guarded(program, "-c", str(config), "-l", str(log)))
    try:
        await asyncio.sleep(START_S)
        if process.returncode is None:
            working()
        await process.wait()
        raise ConfigError(f"cannot listen on {address}", fix=f"see {log}", item="--listen")
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()
