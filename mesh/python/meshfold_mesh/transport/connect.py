"""Connects to a server that may not be running yet."""

from __future__ import annotations

import asyncio
import random
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Backoff
from meshfold_core.errors import TransportClosed
from meshfold_core.logs import get_logger
from meshfold_mesh.transport.nats import NatsTransport

__all__ = ("connect_within",)

BACKOFF: Final = Backoff(0.2, 2.0)

_log = get_logger("meshfold.mesh")


async def connect_within(
    transport: NatsTransport, name: str, wait_s: float, owner: Scope | None = None
) -> None:
    """Connect, retrying for up to `wait_s` while the server is unreachable. The wait is logged once.

    :param owner: see `NatsTransport.connect`
    :param name: the name of the node, for the log
    :raises TransportClosed: if the server could not be reached in time, or rejects the login
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + wait_s
    logged = False
    for pause_s in BACKOFF.delays():
        try:
            await transport.connect(owner)
            return
        except TransportClosed as error:
            if error.fields.get("login") or loop.time() >= end:
                raise
            if not logged:
                _log.warning("%s waits for its server: %s", name, error)
                logged = True
        # Add jitter, because many nodes may be waiting for the same server.
        await asyncio.sleep(min(pause_s * random.uniform(0.5, 1.0), max(0.0, end - loop.time())))
