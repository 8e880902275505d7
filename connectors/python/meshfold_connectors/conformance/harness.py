"""The harness of the conformance tests.

`Harness` runs a real mesh for one test. The connector runs on a gateway node, either in the test process or
in a subprocess that the test can kill.
"""

import asyncio
import contextlib
import inspect
import pickle
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final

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

__all__ = ("NUMBERS", "RESULTS", "SLOW_S", "WAIT_S", "Harness", "declare", "run_scenario", "until")


NUMBERS: Final = route("gateway/line/numbers", float, retention="1h")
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


def declare(node: Node, connector: Source | Sink) -> Bridge | Consumer:
    """Let a node run the connector under test."""
    if isinstance(connector, Source):
        return node.source("tested", connector, into=NUMBERS)
    return node.sink("tested", connector, of=RESULTS, batch=50, linger="20ms", timeout=WRITE_S)


class Harness:
    """A mesh with the running voter `hub`."""

    def __init__(self, mesh: LocalMesh, hub: Node) -> None:
        self.mesh = mesh
        self.hub = hub

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, folder: Path, monkeypatch: Any) -> AsyncGenerator[Harness]:
        """Run a mesh in a folder."""
        monkeypatch.setenv("MESHFOLD_CONTEXTS", str(folder / "contexts"))
        with LocalMesh(folder / "mesh") as mesh:
            async with mesh.node("hub") as hub:
                yield cls(mesh, hub)

    def collect(self, of: Route[Any]) -> list[Event[Any]]:
        """Return a list that gets the stored events of a route."""
        events: list[Event[Any]] = []

        async def collect(batch: list[Event[Any]]) -> None:
            events.extend(batch)

        self.hub.on(of, batch=4096, name="collect/{route}")(collect)
        return events

    @contextlib.asynccontextmanager
    async def gateway(self, connector: Source | Sink) -> AsyncGenerator[tuple[Node, Bridge | Consumer]]:
        """Run a connector on the node `gateway` in this process."""
        async with self.mesh.node("gateway") as node:
            yield node, declare(node, connector)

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
