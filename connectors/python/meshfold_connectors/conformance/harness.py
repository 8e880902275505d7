"""The harness of the conformance tests.

`Harness` runs a real mesh for one test. The connector runs on a gateway node, either in the test process or
in a subprocess that the test can kill.
"""

import asyncio
import contextlib
import inspect
import pickle
import socket
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final
from unittest import SkipTest

import psutil

from meshfold_connectors.conformance.peers import SinkPeer, SourcePeer
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, route
from meshfold_core.ports.connectors import Sink, Source
from meshfold_mesh.consumers.consumer import Consumer
from meshfold_mesh.live import Bridge
from meshfold_mesh.node import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.findings import findings
from meshfold_mesh.protocol.problem import ProblemKind

__all__ = (
    "NUMBERS",
    "RESULTS",
    "SLOW_S",
    "WAIT_S",
    "Harness",
    "close_connections",
    "declare",
    "required",
    "route_of",
    "run_scenario",
    "until",
)


NUMBERS: Final = route("gateway/line/numbers", float, retention="1h")
_TABLE: Final = route(NUMBERS.text, float | None, retention="1h", latest=True)
#: What a sink writes. Another node publishes it, so that it flows while the gateway is dead.
RESULTS: Final = route("hub/line/results", float, retention="1h")
WAIT_S: Final = 120.0
#: The write timeout, and how long a slow peer stays unresponsive, in seconds.
WRITE_S: Final = 2.0
SLOW_S: Final = 3.0


async def until(condition: Callable[[], object]) -> None:
    """Wait until a function or coroutine function returns something true.

    Raises `TimeoutError` after two minutes.
    """
    async with asyncio.timeout(WAIT_S):
        while True:
            result = condition()
            if await result if inspect.isawaitable(result) else result:
                return
            await asyncio.sleep(0.05)


def required(peer: object, name: str) -> Any:
    """Return an optional member of a peer, or skip the test."""
    if not hasattr(peer, name):
        raise SkipTest(f"the peer has no `{name}`")
    return getattr(peer, name)


def close_connections(port: int) -> None:
    """End the TCP connections of this process to a local port, as if their server had closed them."""
    for connection in psutil.Process().net_connections("tcp"):
        if tuple(connection.raddr) == ("127.0.0.1", port):
            with (
                contextlib.suppress(OSError),
                socket.fromfd(connection.fd, connection.family, connection.type) as own,
            ):
                own.shutdown(socket.SHUT_RDWR)


def route_of(source: Source) -> Route[Any]:
    """Return the route of the source under test."""
    return _TABLE if getattr(source, "is_table", False) else NUMBERS


def declare(node: Node, connector: Source | Sink, write_s: float = WRITE_S) -> Bridge | Consumer:
    """Let a node run the connector under test."""
    if isinstance(connector, Source):
        return node.source("tested", connector, into=route_of(connector))
    return node.sink("tested", connector, of=RESULTS, batch=50, linger="20ms", timeout=write_s)


class Harness:
    """A mesh with the running voter `hub`."""

    def __init__(self, mesh: LocalMesh, hub: Node, folder: Path) -> None:
        self._folder = folder
        self.mesh = mesh
        self.hub = hub

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, folder: Path, monkeypatch: Any) -> AsyncGenerator[Harness]:
        """Run a mesh in a folder."""
        monkeypatch.setenv("MESHFOLD_CONTEXTS", str(folder / "contexts"))
        with LocalMesh(folder / "mesh") as mesh:
            async with mesh.node("hub") as hub:
                yield cls(mesh, hub, folder)

    @contextlib.asynccontextmanager
    async def other_mesh(self) -> AsyncGenerator[Harness]:
        """Run a second mesh, whose nodes have the same names."""
        with LocalMesh(self._folder / "other") as mesh:
            async with mesh.node("hub") as hub:
                yield Harness(mesh, hub, self._folder)

    def collect(self, of: Route[Any]) -> list[Event[Any]]:
        """Return a list that gets the stored events of a route."""
        events: list[Event[Any]] = []

        async def collect(batch: list[Event[Any]]) -> None:
            events.extend(batch)

        self.hub.on(of, batch=4096, name="collect/{route}")(collect)
        return events

    @contextlib.asynccontextmanager
    async def gateway(
        self, connector: Source | Sink, write_s: float = WRITE_S
    ) -> AsyncGenerator[tuple[Node, Bridge | Consumer]]:
        """Run a connector on the node `gateway` in this process."""
        async with self.mesh.node("gateway") as node:
            yield node, declare(node, connector, write_s)

    @contextlib.asynccontextmanager
    async def killable_gateway(self, make: Callable[[], Source | Sink]) -> AsyncGenerator[None]:
        """Run that node in a process, which gets SIGKILL at the end of the block.

        The block begins when it is connected.
        """
        assert self.mesh.context is not None
        pipe = asyncio.subprocess.PIPE
        program = "meshfold_connectors.conformance.gateway_process"
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", program, str(self.mesh.context.path), stdin=pipe, stdout=pipe
        )
        try:
            assert process.stdin is not None and process.stdout is not None
            process.stdin.write(pickle.dumps(sys.path) + pickle.dumps(make))
            assert await process.stdout.readline(), "the gateway exited before it connected"
            yield
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.communicate()

    @staticmethod
    async def problems(node: Node) -> str:
        """Return the problems of a node as `meshfold status` has them, one in each line."""
        report = await node.diagnostics.report()
        letters = [
            problem for problem in findings({node.name: report}) if problem.kind == ProblemKind.DEAD_LETTERS
        ]
        return "\n".join(problem.text for problem in (*report.problems, *letters))

    async def until_problem(self, node: Node, text: str, *, is_there: bool = True) -> None:
        """Wait until a node has a problem with this text, or has none."""

        async def holds() -> bool:
            return (text in await self.problems(node)) == is_there

        await until(holds)


def run_scenario[PeerT: SourcePeer | SinkPeer, ScenarioT](
    make_scenario: Callable[[Harness, PeerT], ScenarioT],
    test: Callable[[ScenarioT], Awaitable[None]],
    peer: PeerT,
    folder: Path,
    monkeypatch: Any,
) -> None:
    """Run a test on a new bench, in an event loop of its own. The peer is killed afterwards."""

    async def main() -> None:
        async with Harness.open(folder, monkeypatch) as harness:
            await test(make_scenario(harness, peer))

    try:
        asyncio.run(main())
    finally:
        peer.kill()
