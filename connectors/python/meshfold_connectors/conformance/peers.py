"""The interface through which the conformance tests control the external system, called the peer.

Implement `SourcePeer` or `SinkPeer` for your system. `ServerProcess` is a base class for peers that run as a
local server process.
"""

import asyncio
import contextlib
import itertools
import os
import signal
import socket
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

import psutil

from meshfold_core.ports.connectors import Sink, Source

__all__ = ("ServerProcess", "SinkPeer", "SourcePeer")

START_S: Final = 120.0
#: Each process has a block of ports, by its id. All are below those that Linux and macOS give to
#: other sockets.
BLOCK_PORTS: Final = 100
BLOCK_STARTS: Final = range(10_000, 30_000, BLOCK_PORTS)

_port_offsets = itertools.cycle(range(BLOCK_PORTS))


class _Peer(Protocol):
    """A test is skipped if the peer lacks the optional member that it needs.

    - `port`: its TCP port on this machine.
    - `async def recreate(self) -> None` deletes its topic, stream or table, and creates an empty one.
    - `def use_smallest_limits(self) -> None` is called before `start`.
    """

    async def start(self) -> None:
        """Start the peer at the same address and with its previous data. Return when it is ready."""
        ...

    def kill(self) -> None:
        """Kill the peer without a graceful shutdown. This must be idempotent."""
        ...

    def pause(self) -> None:
        """Make the peer unresponsive while its connections stay open."""
        ...

    def resume(self) -> None:
        """Undo `pause`."""
        ...


class SourcePeer(_Peer, Protocol):
    """The external system that a source reads. The `peer` fixture yields it before it is started.

    Set `is_polled = True` if the source reads its current value again and again, each time as a new reading.

    If its messages vary in size, also give it `async def send_costly(self) -> None`. That sends an invalid
    message which expands as much as the protocol allows, for example by compression or by repeated names.

    If its messages have text, give it `async def send_text(self, text: str) -> None`. That puts the text into
    each part of a message that the source or its library parses, such as the payload and the headers. It
    must give no new value, and reach the source before the next numbers.
    """

    def connector(self) -> Callable[[], Source]:
        """Return a factory that creates the source for a route of floats.

        The factory is pickled, so use `functools.partial` instead of a lambda.
        """
        ...

    async def send(self, numbers: Sequence[int]) -> None:
        """Send the numbers as messages, or set a tag to each of them in turn.

        If the source can replay, each message must have an id. In a table, each is a row with its own key.
        """
        ...

    async def send_bad(self) -> None:
        """Send a message that is not a float, or set a tag to bad quality."""
        ...


class SinkPeer(_Peer, Protocol):
    """The external system that a sink writes to. The `peer` fixture yields it before it is started.

    If it can deny single keys, give it `def deny(self, key: str) -> None`, which is called before `start`.
    """

    @property
    def is_exactly_once(self) -> bool:
        """Whether the sink guarantees that the peer never receives an event twice."""
        ...

    def connector(self) -> Callable[[], Sink]:
        """Return a factory that creates the sink for a route of floats.

        The factory is pickled, so use `functools.partial` instead of a lambda.
        """
        ...

    async def received(self) -> list[float]:
        """Return the values that have arrived."""
        ...

    async def rejected_event(self) -> tuple[float, str] | None:
        """Return the value and key of an event that the sink rejects, or None if it accepts every float."""
        ...


class ServerProcess:
    """A base class for peers that run as a server process on a loopback port.

    Set `command` to the program and its arguments. The process runs in `folder`, and its output goes to the
    file `log` there.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.port = self.free_port()
        #: the program with its arguments, and further options of `subprocess.Popen`
        self.command: list[str] = []
        self.options: dict[str, Any] = {}
        self._process: subprocess.Popen[Any] | None = None

    @property
    def pid(self) -> int:
        """The id of the process that was started last."""
        assert self._process is not None
        return self._process.pid

    @staticmethod
    def free_port() -> int:
        """Return an unused port that the operating system does not reassign while the peer is down.

        :raises RuntimeError: if all ports of this process are in use
        """
        first = BLOCK_STARTS[os.getpid() % len(BLOCK_STARTS)]
        for offset in itertools.islice(_port_offsets, BLOCK_PORTS):
            with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", first + offset)):
                return first + offset
        raise RuntimeError(f"the ports {first} to {first + BLOCK_PORTS - 1} are all in use")

    async def start(self) -> None:
        """Run `command`, and wait until `answers` returns True.

        :raises RuntimeError: if the process exits first. The message includes the end of its output
        :raises TimeoutError: if the server is not ready within two minutes
        """
        process = self._process = self._spawn()
        async with asyncio.timeout(START_S):
            while not await self.answers():
                if process.poll() is not None:
                    raise RuntimeError(
                        f"{self.command[0]} has ended: {(self.folder / 'log').read_text()[-2000:]}"
                    )
                await asyncio.sleep(0.05)

    def _spawn(self) -> subprocess.Popen[Any]:
        with (self.folder / "log").open("ab") as log:
            return subprocess.Popen(self.command, cwd=self.folder, stdout=log, stderr=log, **self.options)

    async def answers(self) -> bool:
        """Return whether the server is ready. By default, this checks that its port accepts a connection."""
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def _signal(self, number: int) -> list[psutil.Process]:
        """Send a signal to the process and to those that it has started."""
        if self._process is None or self._process.poll() is not None:
            return []
        first = psutil.Process(self._process.pid)
        first.suspend()
        family = [*first.children(recursive=True), first]
        for process in family:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)
        return family

    def kill(self) -> None:
        """Kill the process and its children with SIGKILL."""
        self._signal(signal.SIGKILL)
        if self._process is not None:
            self._process.wait()

    def terminate(self) -> None:
        """Stop the process with SIGTERM, and wait for it to exit."""
        if self._process is not None:
            self.resume()
            self._process.terminate()
            self._process.wait()

    def pause(self) -> None:
        """Suspend the process and its children with SIGSTOP."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resume the process and its children with SIGCONT."""
        self._signal(signal.SIGCONT)
