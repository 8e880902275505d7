"""Connects to a server that may not be running yet."""

import asyncio

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import TransportClosed
from meshfold_core.logs import get_logger
from meshfold_mesh.transport.dialing import RECONNECT
from meshfold_mesh.transport.nats import NatsTransport

__all__ = ("connect_within",)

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
    for pause_s in RECONNECT.delays():
        try:
            await transport.connect(owner)
            return
        except TransportClosed as error:
            if error.fields.get("login") or loop.time() >= end:
                raise
            if not logged:
                _log.warning("%s waits for its server: %s", name, error)
                logged = True
        await asyncio.sleep(min(pause_s, max(0.0, end - loop.time())))
