"""The NATS servers of `chaos.py`, and the TCP proxies with which it cuts their connections."""

import asyncio
import contextlib
import json
import os
import signal
from collections.abc import Callable, Generator
from functools import partial
from pathlib import Path
from typing import NamedTuple, cast

from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.transport.broker.jwt import BrokerAccounts
from meshfold_mesh.transport.broker.server import EmbeddedServer
from meshfold_ops.deploy.systemd import CLUSTER_OPTIONS


class Speed(NamedTuple):
    """The bandwidth and the latency of each direction of a connection."""

    bytes_per_s: float
    delay_s: float


class _End(asyncio.Protocol):
    """One socket of a proxied connection.

    It reads only while the link is up and the other socket takes bytes.
    """

    def __init__(self, link: Link, other: _End | None = None) -> None:
        self._link = link
        self.other = other
        self.full = False
        #: when a slow link has carried the bytes that this socket has read, by the clock of the event loop
        self._carried_at = 0.0
        #: what arrived before the other socket was connected. Python 3.11.2 cannot pause a new socket
        self.early = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._link.opened(self)

    def data_received(self, data: bytes) -> None:
        if (speed := self._link.speed) is None:
            self._forward(data)
            return
        loop = asyncio.get_running_loop()
        self._carried_at = max(self._carried_at, loop.time()) + len(data) / speed.bytes_per_s
        loop.call_at(self._carried_at + speed.delay_s, self._forward, data)

    def _forward(self, data: bytes) -> None:
        if self.other is None:
            self.early += data
        elif not self.other.transport.is_closing():
            self.other.transport.write(data)

    def pause_writing(self) -> None:
        self.full = True
        self._link.update()

    def resume_writing(self) -> None:
        self.full = False
        self._link.update()

    def connection_lost(self, exc: Exception | None) -> None:
        self._link.ends.discard(self)
        if self.other is not None:
            self.other.transport.close()


class Link:
    """A TCP proxy.

    :param port: returns the port to connect to, or None if nothing listens
    :param host: the host to connect to
    """

    def __init__(
        self, port: Callable[[], int | None], host: str = "127.0.0.1", speed: Speed | None = None
    ) -> None:
        self._host = host
        self.speed = speed
        self._port = port
        self._up = True
        self.ends: set[_End] = set()

    async def listen(self, host: str = "127.0.0.1") -> None:
        """Accept connections at `url`."""
        self._scope = Scope("link")
        self._server = await asyncio.get_running_loop().create_server(lambda: _End(self), host, 0)
        self.address = f"{host}:{self._server.sockets[0].getsockname()[1]}"
        self.url = f"nats://{self.address}"

    def opened(self, end: _End) -> None:
        """Take a new socket: one that was accepted, or the one that belongs to it."""
        self.ends.add(end)
        if end.other is None:
            self._scope.spawn("connecting", self._connect(end))
        else:
            end.other.other = end
            end.transport.write(end.other.early)
        self.update()

    async def _connect(self, near: _End) -> None:
        with contextlib.suppress(OSError):
            if self._up and (port := self._port()) is not None:
                await asyncio.get_running_loop().create_connection(lambda: _End(self, near), self._host, port)
        if near.other is None:
            near.transport.abort()

    def update(self) -> None:
        """Let each socket read if it may."""
        for end in self.ends:
            if self._up and end.other is not None and not end.other.full:
                end.transport.resume_reading()
            else:
                end.transport.pause_reading()

    @contextlib.contextmanager
    def cut(self, *, silently: bool) -> Generator[None]:
        """Refuse new connections, and reset the others.

        :param silently: reset them only at the end; until then the peers go on sending, and nothing arrives
        """
        self._up = False
        self.update()
        if not silently:
            self._reset()
        try:
            yield
        finally:
            self._reset()
            self._up = True

    def _reset(self) -> None:
        for end in self.ends:
            end.transport.abort()

    async def close(self) -> None:
        """End all connections, and stop listening."""
        self._server.close()
        await self._scope.close()
        self._reset()


class Network:
    """The servers `s1`, `s2` and so on. Several form a cluster.

    A server has new ports after each start, because another program may have taken the old ones.
    The links keep their addresses.
    """

    def __init__(self, folder: Path, accounts: BrokerAccounts, servers: int) -> None:
        self._folder = folder
        self._accounts = accounts
        self.names = [f"s{number}" for number in range(1, servers + 1)]
        #: those that run
        self.servers: dict[str, EmbeddedServer] = {}
        #: by who connects, and to which server
        self._links: dict[tuple[str, str], Link] = {}

    def _port(self, server: str, kind: str) -> int | None:
        if server not in self.servers:
            return None
        ports = self._folder / server / f"nats-server_{self.servers[server].pid}.ports"
        return int(json.loads(ports.read_text())[kind][0].rpartition(":")[2])

    async def urls(self, name: str) -> list[str]:
        """The addresses at which a node, or another server, reaches the servers."""
        others = [server for server in self.names if server != name]
        for server in others:
            if (name, server) not in self._links:
                link = Link(partial(self._port, server, "cluster" if name in self.names else "nats"))
                await link.listen()
                self._links[name, server] = link
        return [self._links[name, server].url for server in others]

    async def start(self, name: str) -> None:
        """Start a server."""
        config = f"server_name: {name}\n"
        if routes := await self.urls(name):
            # Nothing listens at the advertised address, so the servers cannot bypass the links.
            config += (
                f'cluster {{\n{CLUSTER_OPTIONS}  listen: "127.0.0.1:-1"\n  advertise: "127.0.0.1:1"\n'
                f"  routes: {json.dumps(routes)}\n}}\n"
            )
        self.servers[name] = EmbeddedServer.start(self._folder / name, self._accounts, extra=config)

    def kill(self, name: str) -> None:
        """End a server with SIGKILL."""
        server = self.servers.pop(name)
        if server.alive:
            os.kill(server.pid, signal.SIGKILL)
        server.stop()

    def links(self, name: str, *, only_routes: bool = False) -> list[Link]:
        """The links of a node or a server. With `only_routes`, those between servers."""
        return [
            link
            for pair, link in self._links.items()
            if name in pair and (pair[0] in self.names or not only_routes)
        ]

    async def close(self) -> None:
        """End the servers and the links."""
        for name in list(self.servers):
            self.kill(name)
        for link in self._links.values():
            await link.close()
