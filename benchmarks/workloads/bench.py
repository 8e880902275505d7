"""`Bench`: the processes of one measurement, and what they use.

Each role has a process of its own, so that its CPU time and its writes can be read from outside.
"""

import asyncio
import contextlib
import gc
import inspect
import multiprocessing
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from benchmarks.reference import SYNC_INTERVAL
from benchmarks.workloads import profiles
from meshfold.core import Action
from meshfold.mesh import Consumer, Node
from meshfold.security import Capability
from meshfold_mesh.consumers.pipelines.running.graph_runner import GraphRunner
from meshfold_mesh.consumers.task_consumer import TaskConsumer
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.transport.broker.server import find_server

__all__ = (
    "WAIT_S",
    "Bench",
    "Comparison",
    "Member",
    "Role",
    "Usage",
    "events_read",
    "free_port",
    "instances",
    "on_the_beat",
    "until",
)


WAIT_S: Final = 300.0
#: Names a folder. Each measurement then writes its profile there.
PROFILES_VARIABLE: Final = "MESHFOLD_BENCHMARK_PROFILES"


class Comparison(NamedTuple):
    """A measurement of Meshfold beside that of a peer. Lower is better."""

    case: str
    unit: str
    ours: float
    peer: str = ""
    theirs: float = 0.0


@dataclass
class Usage:
    """What each process has used."""

    seconds: float = 0.0
    processor_s: dict[str, float] = field(default_factory=dict[str, float])
    written_bytes: dict[str, int] = field(default_factory=dict[str, int])
    #: what the broker has read from its sockets and files
    broker_bytes: int = 0
    #: the TCP payload of the broker's connections, in both directions
    network_bytes: int = 0
    #: the same for the connections of each process
    client_bytes: dict[str, int] = field(default_factory=dict[str, int])

    def per_day(self, amount: float) -> float:
        """Extrapolate an amount to 24 hours."""
        return amount / self.seconds * 86_400

    def us_each(self, count: int) -> float:
        """Return the CPU time of all processes per item, in microseconds."""
        return sum(self.processor_s.values()) / count * 1e6


class Role:
    """An object in another process. Its methods run there, in an event loop."""

    def __init__(self, kind: type) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, theirs = context.Pipe()
        self.process = context.Process(target=_serve, args=(kind, theirs))
        self.process.start()
        theirs.close()

    def begin(self, method: str, *arguments: object) -> None:
        """Call a method without waiting for it."""
        self._pipe.send((method, arguments))

    def result(self) -> Any:
        """Return the result of the oldest call."""
        if not self._pipe.poll(2 * WAIT_S):
            raise TimeoutError("a process of the benchmark does not answer")
        failure, value = self._pipe.recv()
        if failure:
            raise RuntimeError(failure)
        return value

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method, and return its result."""
        self.begin(method, *arguments)
        return self.result()

    def kill(self) -> None:
        """End the process at once. Idempotent."""
        self.process.kill()
        self.process.join()
        self._pipe.close()


def _serve(kind: type, pipe: Connection) -> None:
    async def answer_calls() -> None:
        target = kind()
        while True:
            method, arguments = await asyncio.to_thread(pipe.recv)
            try:
                value = getattr(target, method)(*arguments)
                pipe.send(("", await value if inspect.isawaitable(value) else value))
            except Exception:  # noqa: BLE001 - the caller raises it
                pipe.send((traceback.format_exc(), None))

    with contextlib.suppress(EOFError):
        asyncio.run(answer_calls())


class Member:
    """The base of roles that are nodes."""

    node: Node

    async def join(self, name: str, context: Path) -> None:
        """Open the node. It runs until its process is killed."""
        self.node = await Node.open(name, context=context).__aenter__()


class Bench(contextlib.ExitStack):
    """A temporary folder with a broker and other processes. They end with the block."""

    def __init__(self) -> None:
        super().__init__()
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="bench")))
        self._pids: dict[str, int] = {}
        self._mesh: LocalMesh | None = None
        self._port = 0
        self._other_ports: list[int] = []

    def role(self, name: str, kind: type) -> Role:
        """Start a process with an object of a class."""
        role = Role(kind)
        self.callback(role.kill)
        assert role.process.pid is not None
        self._pids[name] = role.process.pid
        return role

    def kill(self, name: str, role: Role) -> None:
        """End a process as `kill -9` does."""
        del self._pids[name]
        role.kill()

    @contextlib.contextmanager
    def paused(self, name: str) -> Generator[None]:
        """Suspend a process during a block."""
        process = psutil.Process(self._pids[name])
        process.suspend()
        try:
            yield
        finally:
            process.resume()

    def program(self, name: str, command: list[str], *, folder: Path | None = None, port: int = 0) -> None:
        """Start a command, by default in the folder.

        :param port: on which it listens, if it is the broker
        """
        self._port = port or self._port
        process = self.enter_context(
            subprocess.Popen(command, cwd=folder or self.folder, stdout=subprocess.DEVNULL)
        )
        self.callback(process.kill)
        self._pids[name] = process.pid

    def mesh(self, *, is_strict: bool = False, voter: type[Member] = Member) -> LocalMesh:
        """Return the mesh. The first call starts its broker and its voter.

        :param is_strict: whether the broker syncs each write
        :param voter: the class of the role `self.voter`
        """
        if self._mesh is None:
            sync_interval = "always" if is_strict else SYNC_INTERVAL
            self._mesh = self.enter_context(LocalMesh(self.folder / "mesh", sync_interval=sync_interval))
            assert self._mesh.server is not None
            self._pids["broker"] = self._mesh.server.pid
            self._port = self._mesh.server.port
            self.voter = self.member("hub", voter)
        return self._mesh

    def member(self, name: str, kind: type[Member], *, works: bool = False) -> Role:
        """Start a node. The first call starts a broker and a voter.

        :param works: let it run work, whose outputs belong to `work`
        """
        mesh = self.mesh()
        if works:
            owned = ("state.internal.consumers.>", "read.logical.work.>")
            mesh.grant(name, *(Capability(Action.OWN, pattern) for pattern in owned))
        assert mesh.context is not None
        role = self.role(name, kind)
        role.call("join", name, mesh.context.path)
        return role

    def plain_broker(self) -> str:
        """Start a NATS server for a peer, and return its URL.
        It writes to its disk as often as that of a mesh.
        """
        port = self._port = free_port()
        settings = self.folder / "nats.conf"
        settings.write_text(
            f"listen: 127.0.0.1:{port}\n"
            f'jetstream {{ store_dir: "{self.folder}", sync_interval: "{SYNC_INTERVAL}" }}\n'
        )
        server = self.enter_context(
            subprocess.Popen([find_server(), "-c", settings], stderr=subprocess.DEVNULL)
        )
        self.callback(server.kill)
        self._pids["broker"] = server.pid
        return f"nats://127.0.0.1:{port}"

    def count_traffic(self, port: int) -> None:
        """Include the connections to a second broker in `Usage.client_bytes`."""
        self._other_ports.append(port)

    @contextlib.contextmanager
    def measuring(self, label: str) -> Generator[Usage]:
        """Measure a block. The result is complete when the block has ended."""
        usage = Usage()
        folder = os.environ.get(PROFILES_VARIABLE)
        samples = Path(folder, f"{label}.perf") if folder else None
        with profiles.sampling(self._pids, samples) if samples else contextlib.nullcontext():
            before = self._used()
            yield usage
            after = self._used()
        usage.seconds = after.seconds - before.seconds
        usage.broker_bytes = after.broker_bytes - before.broker_bytes
        usage.network_bytes = after.network_bytes - before.network_bytes
        for name in self._pids:
            usage.processor_s[name] = after.processor_s[name] - before.processor_s[name]
            usage.client_bytes[name] = after.client_bytes[name] - before.client_bytes[name]
            usage.written_bytes[name] = after.written_bytes[name] - before.written_bytes[name]
        if samples:
            samples.with_suffix(".txt").write_text(profiles.table(self._pids, samples, usage.processor_s))

    def resident_bytes(self, name: str) -> int:
        """Return the memory that a process uses now."""
        return int(Path(f"/proc/{self._pids[name]}/statm").read_text().split()[1]) * os.sysconf(
            "SC_PAGE_SIZE"
        )

    def _used(self) -> Usage:
        if sys.platform != "linux":
            raise OSError("this needs Linux")
        usage = Usage(time.monotonic())
        by_pid = sum(map(_client_bytes, self._other_ports), _client_bytes(self._port))
        for name, pid in self._pids.items():
            usage.client_bytes[name] = by_pid[pid]
            counters = psutil.Process(pid).io_counters()
            # The id that `clock_getcpuclockid` returns on Linux. The times of psutil come in steps of 10 ms.
            usage.processor_s[name] = time.clock_gettime((~pid << 3) | 2)
            usage.written_bytes[name] = counters.write_bytes
            if name == "broker":
                usage.broker_bytes = counters.read_chars
                usage.network_bytes = _tcp_bytes(self._port)
        return usage


def _tcp_bytes(port: int) -> int:
    """Return what the open connections of a server have sent and received. It needs `ss` of iproute2."""
    sockets = subprocess.check_output(["ss", "--tcp", "--info", "--numeric", f"sport = :{port}"], text=True)
    return sum(int(count) for count in re.findall(r"bytes_(?:acked|received):(\d+)", sockets))


def _client_bytes(port: int) -> Counter[int]:
    """Return the same for the clients of a server, by the id of their process."""
    command = ["ss", "--tcp", "--info", "--numeric", "--processes", "--oneline", f"dport = :{port}"]
    counts = Counter[int]()
    for line in subprocess.check_output(command, text=True).splitlines():
        for pid in re.findall(r"pid=(\d+)", line)[:1]:
            counts[int(pid)] += sum(map(int, re.findall(r"bytes_(?:acked|received):(\d+)", line)))
    return counts


def instances[T](kind: type[T]) -> list[T]:
    """Return the objects of a class in this process."""
    return [item for item in gc.get_objects() if type(item) is kind]


def free_port() -> int:
    """Return a TCP port that nobody listens on."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port: int = listener.getsockname()[1]
        return port


def events_read(pipeline: Consumer) -> int:
    """Return the events that a pipeline has read by now.

    Its `counters` follow only with its next checkpoint.
    """
    runner = pipeline.runner("main") if isinstance(pipeline, TaskConsumer) else None
    return runner.state.counters["read"] if isinstance(runner, GraphRunner) else 0


async def until(condition: Callable[[], object], seconds: float = WAIT_S) -> None:
    """Return when a condition is true.

    :raises TimeoutError: if it is not after so many seconds
    """
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110 - the condition is not ours
            await asyncio.sleep(0.01)


async def on_the_beat(hertz: float, seconds: float, step: Callable[[int], object]) -> None:
    """Call a function with 0, 1, 2 and so on, at a steady rate. It may be async."""
    loop = asyncio.get_running_loop()
    begun = loop.time()
    for number in range(round(hertz * seconds)):
        if inspect.isawaitable(result := step(number)):
            await result
        await asyncio.sleep(begun + (number + 1) / hertz - loop.time())
