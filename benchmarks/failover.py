"""The time from `kill -9` of the leading voter until another one leads,
and until a write of a client has succeeded.

Three voters run in processes of their own. The killed one is started again before the next round.
"""

import asyncio
import contextlib
import sys
import tempfile
import time
from asyncio.subprocess import PIPE, Process
from pathlib import Path
from typing import Final

from benchmarks.edge import say
from benchmarks.reference import ROOT, SYNC_INTERVAL, Result
from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.node import Node
from meshfold_mesh.node.local_mesh import LocalMesh

__all__ = ("run_failover",)

VOTERS: Final = ("v1", "v2", "v3")
ROUNDS: Final = 5
WAIT_S: Final = 60.0
#: Seconds in which a restarted voter catches up, and between two looks of a voter at its role.
SETTLE_S: Final = 1.5
LOOK_S: Final = 0.005
KEY: Final = "app/client/bench"


class _Voters:
    """The processes of the voters."""

    def __init__(self, context: Path) -> None:
        self._context = context
        self._processes: dict[str, Process] = {}
        self._scope = Scope("voters")
        #: the voter that began to lead last
        self.leader = ""
        #: when it began, by the monotonic clock
        self.since_s = 0.0
        self.elected = asyncio.Event()

    async def start(self, name: str) -> None:
        """Start a voter, and return when it runs."""
        program = "from benchmarks import failover; failover.main()"
        process = self._processes[name] = await asyncio.create_subprocess_exec(
            sys.executable, "-c", program, name, self._context, cwd=ROOT, stdin=PIPE, stdout=PIPE
        )
        assert process.stdout is not None
        if not await process.stdout.readline():
            raise AssertionError(f"the voter {name} did not start")
        self._scope.spawn("listening", self._listen(name, process.stdout))

    async def _listen(self, name: str, lines: asyncio.StreamReader) -> None:
        async for line in lines:
            self.leader = name
            self.since_s = float(line)
            self.elected.set()

    async def kill(self, name: str) -> None:
        """Kill a voter, and return when its process has ended."""
        process = self._processes.pop(name)
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()

    async def aclose(self) -> None:
        """Kill all."""
        await asyncio.gather(*map(self.kill, list(self._processes)))
        await self._scope.close()


async def _measure(mesh: LocalMesh, rounds: int) -> list[Result]:
    assert mesh.context is not None
    leads_ms = list[float]()
    writes_ms = list[float]()
    async with (
        asyncio.timeout(WAIT_S * (rounds + 1)),
        contextlib.aclosing(_Voters(mesh.context.path)) as voters,
    ):
        await asyncio.gather(*map(voters.start, VOTERS))
        await voters.elected.wait()
        async with mesh.node("client") as client:
            for _ in range(rounds):
                await asyncio.sleep(SETTLE_S)
                await client.control_log.put(KEY, b"")
                voters.elected.clear()
                killed = voters.leader
                begun_s = time.monotonic()
                await voters.kill(killed)
                await client.control_log.put(KEY, b"")
                writes_ms.append((time.monotonic() - begun_s) * 1000)
                await voters.elected.wait()
                leads_ms.append((voters.since_s - begun_s) * 1000)
                await voters.start(killed)
    return [
        Result.at_most("leader killed, until another leads", "ms", leads_ms, 250),
        Result.at_most("leader killed, until a write succeeds", "ms", writes_ms, 500),
    ]


def run_failover(*, quick: bool = False) -> list[Result]:
    """Measure; with `quick` in one round."""
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalMesh(Path(folder), voters=VOTERS, sync_interval=SYNC_INTERVAL) as mesh,
    ):
        return asyncio.run(_measure(mesh, 1 if quick else ROUNDS))


async def _vote(name: str, context: str) -> None:
    async with Node.open(name, context=context) as node:
        say("ready")
        ended = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))
        term = 0
        while not ended.done():
            control = node._running().voter.control
            if control is not None and control.leads and control.log.status().term != term:
                term = control.log.status().term
                say(str(time.monotonic()))
            await asyncio.sleep(LOOK_S)


def main() -> None:
    """Run a voter until its standard input ends. It prints the time whenever it begins to lead."""
    asyncio.run(_vote(*sys.argv[1:]))
