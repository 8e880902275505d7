"""`NodeProcess`: a node of `up` as a child process."""

import asyncio
import contextlib
import json
import signal
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.errors import ConfigError
from meshfold_mesh.transport.broker import guarded

__all__ = ("NodeProcess",)

STOP_S = 10.0
#: A small or busy machine needs most of this time to start Python.
READY_S = 120.0


class NodeProcess:
    """One node process. `on_message` gets its messages. Its environment has only the given variables.

    :param marks: the file with the marks of the demo; None for a node that only votes
    """

    def __init__(
        self,
        name: str,
        context: Path,
        marks: Path | None,
        folder: Path,
        on_message: Callable[[dict[str, Any]], None],
        environment: Mapping[str, str],
    ) -> None:
        self.name = name
        self._environment = dict(environment)
        arguments = [name, str(context), *([] if marks is None else [str(marks)])]
        self._command = guarded(sys.executable, "-P", "-m", "meshfold_ops.demo.node_main", *arguments)
        self._log_path = folder / f"{name}.log"
        self._on_message = on_message
        self._process: asyncio.subprocess.Process | None = None
        self._scope: Scope | None = None
        self._reader: asyncio.Task[object] | None = None
        self.ready = asyncio.Event()
        self.identity: dict[str, str] = {}

    async def start(self) -> None:
        """Start the process. `ready` is set when its node is ready."""
        self.ready.clear()
        with self._log_path.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self._command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env=self._environment,
                process_group=0,
            )
        self._scope = self._scope or Scope(self.name)
        self._reader = self._scope.spawn("reading its messages", self._read(self._process))

    async def _read(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        while line := await process.stdout.readline():
            with contextlib.suppress(json.JSONDecodeError):
                message = json.loads(line)
                if message["event"] == "identity":
                    self.identity = {key: message[key] for key in ("name", "id", "incarnation")}
                elif message["event"] == "ready":
                    self.ready.set()
                self._on_message(message)
        await process.wait()

    @property
    def pid(self) -> int:
        """The process id; 0 before the start."""
        return self._process.pid if self._process is not None else 0

    @property
    def alive(self) -> bool:
        """Whether the process runs."""
        return self._process is not None and self._process.returncode is None

    async def wait_ready(self) -> None:
        """Wait until the node is ready.

        :raises ConfigError: if the process ends before that, or takes too long, with the last line of its log
        """
        assert self._reader is not None
        async with Subtasks() as subtasks:
            ready = subtasks.start(self.ready.wait())
            await asyncio.wait({ready, self._reader}, timeout=READY_S, return_when=asyncio.FIRST_COMPLETED)
        if self.ready.is_set():
            return
        what = "ended before it was ready" if self._reader.done() else f"is not ready after {READY_S:g} s"
        last = self._log_path.read_text(errors="replace").strip().splitlines()[-1:]
        raise ConfigError(": ".join([f"node {self.name} {what}", *last]), item=self.name)

    async def kill(self) -> None:
        """Send SIGKILL. Return when the process has exited."""
        assert self._process is not None
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._process.wait()

    async def stop(self) -> None:
        """Send SIGTERM, and SIGKILL after 10 s. Return when the process has exited. Idempotent."""
        process = self._process
        if process is None:
            return
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(signal.SIGTERM)
            try:
                await asyncio.wait_for(process.wait(), STOP_S)
            except TimeoutError:
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.wait()
        if self._reader is not None and self._scope is not None:
            await asyncio.wait([self._reader])
            await self._scope.close()
            self._scope = None
