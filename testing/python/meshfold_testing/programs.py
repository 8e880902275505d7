"""The programs that the machines of a simulated mesh run: a broker, or a node with its app.

A `Program` outlives its processes, so it carries what a restart needs.
"""

import asyncio
import math
import signal
import traceback
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Final

from meshfold_mesh.member.config.find_mesh import find_mesh
from meshfold_mesh.member.enrolment.join_client import join
from meshfold_mesh.node import Node
from meshfold_mesh.node.apps.runner import App, load_app, run_node
from meshfold_mesh.transport.broker import BrokerAccounts
from meshfold_testing.broker import Broker, BrokerStore
from meshfold_testing.gateway_app import GatewayApp
from meshfold_testing.machine.scheduler import Machine, Process
from meshfold_testing.machine.threads import start_program
from meshfold_testing.timeline import Timeline

__all__ = ("BrokerProgram", "NodeProgram", "Program")

PORT: Final = 4222


class Program(ABC):
    """What one machine runs. Each start is a new process."""

    def __init__(self, machine: Machine, timeline: Timeline) -> None:
        self.machine = machine
        self.process: Process | None = None
        #: whether the newest process has finished starting
        self.has_started = False
        #: the exception that has ended the newest process
        self.error: BaseException | None = None
        #: whether the test waits for the start, and so gets its error
        self.is_awaited = False
        #: whether the newest process was connected when it was asked to stop
        self.has_stopped_online = False
        self._timeline = timeline

    @property
    def is_running(self) -> bool:
        """Whether it has a process. That may be paused, or still starting."""
        return self.process is not None and self.process.is_alive

    def launch(self) -> None:
        """Start a process."""
        self.process = Process(self.machine)
        self.has_started = False
        self.error = None
        self.has_stopped_online = False
        self._timeline.add(self.machine.name, "starts")
        start_program(self.process, self._run)

    def _run(self) -> None:
        process = self.process
        assert process is not None
        try:
            asyncio.run(self._main())
        except BaseException as error:  # noqa: BLE001 - it fails the test
            if process.is_alive and not (isinstance(error, SystemExit) and error.code in (None, 0)):
                self.error = error
                if not self.is_awaited:
                    process.fail(f"has ended with {error!r}\n{traceback.format_exc()}")
        if process.is_alive:
            self._timeline.add(self.machine.name, "has ended")

    @abstractmethod
    async def _main(self) -> None:
        """Run until SIGTERM."""


class BrokerProgram(Program):
    """A NATS server.

    :param accounts: the accounts whose logins it accepts. None accepts any client
    """

    def __init__(self, machine: Machine, timeline: Timeline, accounts: BrokerAccounts | None) -> None:
        super().__init__(machine, timeline)
        self.store = BrokerStore()
        self.accounts = accounts

    @staticmethod
    def url_of(machine: Machine) -> str:
        """Return where the broker of a machine is reached."""
        return f"nats://{machine.name}:{PORT}"

    async def _main(self) -> None:
        loop = asyncio.get_running_loop()
        broker = Broker(self.accounts, self.store)
        self.has_started = True
        serving = asyncio.current_task()
        assert serving is not None
        loop.add_signal_handler(signal.SIGTERM, serving.cancel)
        try:
            await broker.serve(self.machine.name, PORT)
        except asyncio.CancelledError:
            # Its sockets close in the next turn.
            await asyncio.sleep(0)


class NodeProgram(Program):
    """A node and its app, as `meshfold node run` runs them."""

    def __init__(self, machine: Machine, timeline: Timeline, name: str, folder: Path) -> None:
        super().__init__(machine, timeline)
        self.name = name
        self.folder = folder
        self.app: App = load_app(None, [])
        #: the token with which it joins, if its folder has no identity
        self.token = ""
        #: whether it runs as one of several replicas
        self.is_replica = False
        #: the nodes of all its processes. A gateway can open several in one process
        self.nodes: list[Node] = []

    @property
    def node(self) -> Node | None:
        """The node, if it runs and has started."""
        return self.nodes[-1] if self.is_running and self.has_started else None

    @property
    def is_connected(self) -> bool:
        """Whether its node has a connection to the broker."""
        node = self.node
        session = None if node is None else node._lifecycle.connected()  # pyright: ignore[reportPrivateUsage] - not public API
        return session is not None and session.connection.transport.connected

    def set_app(self, app: App | Path | None) -> None:
        """Choose the app of the next start. None keeps it. A gateway keeps its options for another file."""
        if isinstance(app, Path):
            self.app = self.app.with_file(app) if isinstance(self.app, GatewayApp) else GatewayApp(app)
        elif app is not None:
            self.app = app

    async def _main(self) -> None:
        if not isinstance(self.app, GatewayApp):
            await self._run_node(self.app)
            return
        gateway = self.app.load()
        await self._run_node(gateway.run)
        while gateway.pop_restart_request():
            self.has_started = False
            self._timeline.add(self.machine.name, "restarts its node for a change of the gateway file")
            await self._run_node(gateway.run)

    async def _run_node(self, app: App) -> None:
        if not (self.folder / "context.json").exists() and not (self.folder / "member.json").exists():
            await join(self.token, self.folder, wait_s=math.inf)
        context, _ = find_mesh(None, None, {"state_dir": str(self.folder)})
        node = Node(self.name, context, wait_s=math.inf, replicas=self.is_replica)
        self.nodes.append(node)
        await run_node(node, app, on_ready=self._on_ready)

    async def _on_ready(self, node: Node) -> None:
        self.has_started = True
