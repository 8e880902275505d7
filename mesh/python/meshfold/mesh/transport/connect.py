"""Connects to a server that may not be running yet."""

from __future__ import annotations

import asyncio
import logging
import random
from typing import Final

from meshfold.core.errors import TransportClosed
from meshfold.mesh.transport.nats import NatsTransport

__all__ = ("connect_within",)

#: Seconds between two attempts to connect. The pause doubles up to the maximum.
PAUSE_S_MIN: Final = 0.2
PAUSE_S_MAX: Final = 2.0

_log = logging.getLogger("meshfold.mesh")


async def connect_within(transport: NatsTransport, name: str, wait_s: float) -> None:
    """Connect. Repeat it for `wait_s` if the server cannot be reached, and log that once.

    :param name: the name of the node, for the log
    :raises TransportClosed: if the server could not be reached in time, or refuses the login
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + wait_s
    pause_s = PAUSE_S_MIN
    logged = False
    while True:
        try:
            await transport.connect()
            return
        except TransportClosed as error:
            if error.fields.get("login") or loop.time() >= end:
                raise
            if not logged:
                _log.warning("%s waits for its server: %s", name, error)
                logged = True
        # Random, because many nodes may wait for the same server.
        await asyncio.sleep(min(pause_s * random.uniform(0.5, 1.0), max(0.0, end - loop.time())))
        pause_s = min(2 * pause_s, PAUSE_S_MAX)
