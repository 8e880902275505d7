"""What the conformance tests need of the other system."""

from __future__ import annotations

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
    async def start(self) -> None:
        """Start it, at the same address and with the data that it had. Return when it answers."""
        ...

    def kill(self) -> None:
        """End it without warning. Idempotent."""
        ...

    def pause(self) -> None:
        """Let it answer nothing, while its connections stay open."""
        ...

    def resume(self) -> None:
        """Undo `pause`."""
        ...


class SourcePeer(_Peer, Protocol):
    """The system that a source reads. The fixture yields it before it is started."""

    def connector(self) -> Callable[[], Source]:
        """Return what makes the source, for a route of floats. It is pickled, so use `functools.partial`."""
        ...

    async def send(self, numbers: Sequence[int]) -> None:
        """Send numbers, or let a tag have them one after the other.

        If the source replays, each must have an id.
        """
        ...

    async def send_bad(self) -> None:
        """Send something that is no float, or let a tag be bad."""
        ...


class SinkPeer(_Peer, Protocol):
    """The system that a sink writes to. The fixture yields it before it is started."""

    @property
    def is_exactly_once(self) -> bool:
        """Whether it never has an event twice."""
        ...

    def connector(self) -> Callable[[], Sink]:
        """Return what makes the sink, for a route of floats. It is pickled, so use `functools.partial`."""
        ...

    async def received(self) -> list[float]:
        """Return the values that have arrived."""
        ...

    async def rejected_event(self) -> tuple[float, str] | None:
        """Return the value and the key of an event that the sink rejects. None if it takes every float."""
        ...


class ServerProcess:
    """A base for peers that are a program which listens on a port of the loopback.

    Its output goes to `log` in its folder.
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
        """Return a port that nothing listens on, and that the system does not give away while
        the peer is down.

        :raises RuntimeError: if all ports of this process are in use
        """
        first = BLOCK_STARTS[os.getpid() % len(BLOCK_STARTS)]
        for offset in itertools.islice(_port_offsets, BLOCK_PORTS):
            with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", first + offset)):
                return first + offset
        raise RuntimeError(f"the ports {first} to {first + BLOCK_PORTS - 1} are all in use")

    async def start(self) -> None:
        """Run the command, and wait until `answers`.

        Raises `RuntimeError` with its output if it ends before.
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
        """Return whether it is ready. By default, whether its port takes a connection."""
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
        """End it with SIGKILL."""
        self._signal(signal.SIGKILL)
        if self._process is not None:
            self._process.wait()

    def terminate(self) -> None:
        """End it with SIGTERM."""
        if self._process is not None:
            self.resume()
            self._process.terminate()
            self._process.wait()

    def pause(self) -> None:
        """Stop it with SIGSTOP."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Let it continue."""
        self._signal(signal.SIGCONT)
