"""Run a mesh of real processes under load, cause faults, and check that nothing is lost unnoticed.

    python -m tools.chaos --minutes 5           kill, pause and disconnect voters, nodes and servers;
                                                fill and lose their disks
    python -m tools.chaos --workload durable    the same for durable routes; also wipe the store,
                                                rotate keys and revoke the producer
    python -m tools.chaos growth --rounds 50    grow from 1 to 3 to 5 voters and back, while voters are killed
    python -m tools.chaos failover --rounds 20  kill a voter, and measure until the mesh works again

It prints a JSON document. The exit code is 1 if a check failed; the folder with the logs is kept then.
The seed repeats the choices, but not the timing. `chaos_workloads.py` has the load and its checks.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import resource
import shutil
import signal
import statistics
import sys
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Generator, Iterable
from functools import partial
from pathlib import Path
from typing import Any, Final

from meshfold.mesh import Node
from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.keys import KEY_ROTATE, RotateKey
from tools.chaos_durable import Durable
from tools.chaos_mesh import ChaosMesh, ask_voters, until
from tools.chaos_workloads import WORKLOADS, Workload

ALL_WORKLOADS: Final = WORKLOADS | {"durable": Durable}
#: How long a fault lasts, in seconds. One in ten is long enough for connections and members to time out.
FAULT_S: Final = (0.2, 4.0)
LONG_FAULT_S: Final = (10.0, 25.0)
#: Seconds without faults before the checks.
CALM_S: Final = 6.0


def _say(text: str) -> None:
    sys.stderr.write(f"{time.strftime('%X')} {text}\n")


class Faults:
    """Each fault is repaired when its method returns.

    :param killable: nodes of the workloads that may be killed
    """

    def __init__(self, mesh: ChaosMesh, chance: random.Random, killable: list[str]) -> None:
        self._mesh = mesh
        self._chance = chance
        self._killable = killable
        #: how many of the faults are long
        self.long_share = 0.1
        self.counts = Counter[str]()
        #: further kinds, of the workloads
        self.more: list[Callable[[], Awaitable[object]]] = []

    async def lasts(self, fault: str, *names: str) -> None:
        """Count a fault, and return when it is to be repaired."""
        self.counts.update({f"{fault}: {self._role(name)}" for name in names} or {fault})
        seconds = self._chance.uniform(
            *(LONG_FAULT_S if self._chance.random() < self.long_share else FAULT_S)
        )
        _say(f"{' '.join((fault, *names))} for {seconds:.1f} s")
        await asyncio.sleep(seconds)

    def _role(self, name: str) -> str:
        return "server" if name in self._mesh.network.names else "voter" if name[1:].isdigit() else "node"

    async def kill(self, *names: str) -> None:
        """Kill nodes or servers, and start them again."""
        for name in names:
            self._mesh.kill(name)
        await self.lasts("kill", *names)
        await asyncio.gather(*map(self._mesh.start, names))

    async def pause(self, name: str) -> None:
        """Stop the process of a node or a server for a while."""
        pid = self._mesh.pid(name)
        os.kill(pid, signal.SIGSTOP)
        try:
            await self.lasts("pause", name)
        finally:
            os.kill(pid, signal.SIGCONT)

    async def disconnect(self, name: str, *, only_routes: bool = False) -> None:
        """Cut the connections of a node or a server.

        With `only_routes`, the server keeps its clients, so the mesh splits.
        """
        silently = self._chance.random() < 0.5
        with contextlib.ExitStack() as stack:
            for link in self._mesh.network.links(name, only_routes=only_routes):
                stack.enter_context(link.cut(silently=silently))
            await self.lasts("split" if only_routes else "black hole" if silently else "disconnect", name)

    async def fill_disk(self, name: str) -> None:
        """Let every write of a node or a server fail beyond the first 4 KiB of a file."""
        pid = self._mesh.pid(name)
        if sys.platform != "linux":
            raise OSError("this needs Linux")
        before = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (4096, before[1]))
        await self.lasts("full disk", name)
        if name in self._mesh.network.names:
            # After a failed write, a server does not use the stream until it is restarted.
            self._mesh.kill(name)
            await self._mesh.start(name)
        else:
            resource.prlimit(pid, resource.RLIMIT_FSIZE, before)

    async def wipe_servers(self, *names: str) -> None:
        """Kill servers, and start them with empty disks."""
        for name in names:
            self._mesh.kill(name)
            shutil.rmtree(self._mesh.folder / name)
        await self.lasts("lost disk", *names)
        await asyncio.gather(*map(self._mesh.start, names))

    async def lose_disk(self, name: str) -> None:
        """Delete a voter, and replace it by a new node."""
        mesh = self._mesh
        mesh.kill(name)
        mesh.voters.remove(name)
        shutil.rmtree(mesh.folder / name)
        await self.lasts("lost disk", name)
        new = await mesh.add_spare()
        mesh.voters.append(new)
        await mesh.change_voters(mesh.voters[0], lambda admin: admin.replace(name, new))

    def kinds(self) -> list[Callable[[], Awaitable[object]]]:
        """One fault of each kind, in random order. Each picks its victims when it begins."""
        mesh = self._mesh
        pick = self._chance.choice
        servers = self._mesh.network.names

        def node() -> str:
            return pick(sorted(set(mesh.processes) - set(mesh.voters)) or mesh.voters)

        kinds: list[Callable[[], Awaitable[object]]] = [
            lambda: self.kill(mesh.leader()),
            lambda: self.kill(pick(self._killable or mesh.voters)),
            lambda: self.kill(*mesh.voters, *self._killable[: pick((0, 1, 2))]),
            lambda: asyncio.gather(self.pause(mesh.leader()), self.disconnect(node())),
            lambda: asyncio.gather(self.disconnect(pick(mesh.voters)), self.pause(node())),
            lambda: asyncio.gather(self.fill_disk(pick(mesh.voters)), self.fill_disk(node())),
            lambda: self.kill(pick(servers)),
            lambda: self.kill(*servers),
            lambda: self.pause(pick(servers)),
            lambda: self.disconnect(pick(servers)),
            lambda: self.disconnect(pick(servers), only_routes=len(servers) > 1),
            lambda: self.fill_disk(pick(servers)),
            lambda: self.wipe_servers(pick(servers)),
            lambda: self.lose_disk(pick(mesh.voters)),
            *self.more,
        ]
        self._chance.shuffle(kinds)
        return kinds


async def _toggle(mesh: ChaosMesh, name: str) -> None:
    """Add a node to the voters, or remove it."""
    others = [voter for voter in mesh.voters if voter != name]
    await mesh.change_voters(
        others[0], lambda admin: admin.remove(name) if name in mesh.voters else admin.add(name)
    )
    mesh.voters = others if name in mesh.voters else [*others, name]


class Checks:
    """Records what goes wrong, and lets the run continue."""

    def __init__(self, mesh: ChaosMesh, workloads: Iterable[Workload]) -> None:
        self._mesh = mesh
        self._workloads = list(workloads)
        #: a sentence for each check that did not hold
        self.failed: list[str] = []
        #: seconds from the repair of each fault until all load got through again
        self.recoveries_s: list[float] = []

    def _fail(self, text: str) -> None:
        self.failed.append(f"{time.strftime('%X')} {text}")
        _say(f"FAILED: {text}")

    @contextlib.contextmanager
    def recording(self) -> Generator[None]:
        """Turn an error into a failed check."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the run goes on, and fails at its end
            traceback.print_exc()
            self._fail(repr(error))

    def _progress(self) -> dict[str, int]:
        return {what: count for workload in self._workloads for what, count in workload.progress().items()}

    async def recovery(self) -> None:
        """Check that every process runs, and wait until all load gets through."""
        began_s = time.monotonic()
        with self.recording():
            for name in self._mesh.exited():
                self._fail(f"{name} has exited")
                await self._mesh.start(name)
            await asyncio.gather(*map(self._rises, self._progress()))
        self.recoveries_s.append(time.monotonic() - began_s)

    async def _rises(self, what: str) -> None:
        # The first rise may be from before the fault.
        for _ in range(2):
            await until(partial(self._exceeds, what, self._progress()[what]), f"{what} continue")

    def _exceeds(self, what: str, count: int) -> bool:
        return self._progress()[what] > count


async def chaos(faults: Faults, checks: Checks, seconds: float) -> None:
    """Cause one fault after the other. No kind is repeated before all others have had their turn."""
    end = time.monotonic() + seconds
    while True:
        for fault in faults.kinds():
            with checks.recording():
                await fault()
            await checks.recovery()
            if time.monotonic() > end:
                return


async def growth(mesh: ChaosMesh, faults: Faults, chance: random.Random, rounds: int) -> None:
    """Grow to five voters and shrink to a random one of them.

    During one change in four, a voter is killed.
    """
    faults.long_share = 0.0
    names = ["v1", *[await mesh.add_spare() for _ in range(4)]]
    for number in range(1, rounds + 1):
        for name in (*(other for other in names if other not in mesh.voters), *chance.sample(names, 4)):
            async with asyncio.TaskGroup() as group:
                group.create_task(_toggle(mesh, name))
                if chance.random() < 0.25:
                    await asyncio.sleep(chance.uniform(0.0, 0.5))
                    await faults.kill(chance.choice((name, mesh.leader(), chance.choice(mesh.voters))))
        _say(f"round {number} ends with {mesh.voters[0]}")


async def failover(mesh: ChaosMesh, driver: Node, rounds: int) -> dict[str, Any]:
    """Kill the leader and a follower in turn.

    Return the ms until a join, a grant, a key rotation and a login have succeeded.
    """
    times: dict[str, list[float]] = defaultdict(list)

    async def measure(what: str, began_s: float, work: Awaitable[object]) -> None:
        await work
        times[what].append(time.monotonic() - began_s)

    async def log_in() -> None:
        credentials = driver._running().presence.credentials
        parts = driver._running()
        login = (path := mesh.folder / "driver" / "login.jwt").read_text()
        credentials.renew_login_soon()
        await parts.connection.login_current.wait()
        await until(lambda: path.read_text() != login, "the driver has a new login")

    for number in range(rounds):
        await asyncio.sleep(1.0)
        await driver.control_log.put("app/driver/x", b"")
        leader = mesh.leader()
        follower, survivor = (voter for voter in mesh.voters if voter != leader)
        role, victim = ("follower", follower) if number % 2 else ("leader", leader)
        began_s = time.monotonic()
        mesh.kill(victim)
        works: dict[str, Awaitable[object]] = {
            "join": mesh.enrol(f"n{number}", at=survivor),
            "grant": mesh.grant(
                driver, "driver", Capability(Action.DEBUG_READ, f"read.logical.n{number}.>"), at=survivor
            ),
            "rotation": ask_voters(driver, KEY_ROTATE, RotateKey(">")),
            "login": log_in(),
        }
        await asyncio.gather(
            *(measure(f"{what} without the {role}", began_s, work) for what, work in works.items())
        )
        await mesh.start(victim)
    return {what: _summary(all_s) for what, all_s in times.items()}


def _summary(all_s: list[float]) -> dict[str, int]:
    return {"median_ms": round(1000 * statistics.median(all_s)), "max_ms": round(1000 * max(all_s))}


async def run(folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    """Run a scenario. The document has `failed`, a sentence for each check that did not hold."""
    chance = random.Random(options.seed)
    scenario = options.scenario
    document: dict[str, Any] = {"scenario": scenario, "seed": options.seed, "failed": []}
    async with contextlib.AsyncExitStack() as stack:
        mesh = ChaosMesh(folder, stack, servers=options.servers, proxied=scenario == "faults")
        await mesh.found()
        await mesh.enrol("driver", operator=True)
        driver = await stack.enter_async_context(mesh.node("driver"))
        while scenario != "growth" and len(mesh.voters) < 3:
            await _toggle(mesh, await mesh.add_spare())
        if scenario == "failover":
            return document | await failover(mesh, driver, options.rounds)
        workloads = {name: ALL_WORKLOADS[name](mesh, driver) for name in options.workload or WORKLOADS}
        for workload in workloads.values():
            await workload.start()
        faults = Faults(mesh, chance, [name for workload in workloads.values() for name in workload.killable])
        faults.more = [
            kind
            for workload in workloads.values()
            if isinstance(workload, Durable)
            for kind in workload.faults(faults)
        ]
        checks = Checks(mesh, workloads.values())
        with checks.recording():
            if scenario == "growth":
                await growth(mesh, faults, chance, options.rounds)
            else:
                await chaos(faults, checks, 60 * options.minutes)
        await asyncio.sleep(CALM_S)
        await checks.recovery()
        for name, workload in workloads.items():
            with checks.recording():
                document[name], wrong = await workload.finish(only_voters_failed=scenario == "growth")
                checks.failed += wrong
        return document | {
            "failed": checks.failed,
            "faults": dict(sorted(faults.counts.items())),
            "recovery": _summary(checks.recoveries_s),
        }


def main() -> int:
    """Parse the command line, run the scenario and print the result."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenario", nargs="?", choices=("faults", "growth", "failover"), default="faults")
    parser.add_argument("--minutes", type=float, default=5.0, help="how long to cause faults, at least")
    parser.add_argument("--rounds", type=int, default=10, help="rounds of growth or failover")
    parser.add_argument("--servers", type=int, choices=(1, 3), default=3, help="how many NATS servers")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument(
        "--workload", action="append", choices=list(ALL_WORKLOADS), help=f"default: {', '.join(WORKLOADS)}"
    )
    options = parser.parse_args()
    if options.minutes <= 0 or options.rounds < 1:
        parser.error("--minutes and --rounds must be greater than 0")
    folder = Path(tempfile.mkdtemp(prefix="chaos-"))
    sys.stderr.write(f"seed {options.seed}, logs in {folder}\n")
    document = asyncio.run(run(folder, options))
    sys.stdout.write(json.dumps(document, indent=2) + "\n")
    if not document["failed"]:
        shutil.rmtree(folder)
    return 1 if document["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
