"""`NodeLifecycle`: connects and closes a node, and gives its other parts access to the running `Session`.

A node is created without network access, is entered once, and is then closed permanently. It cannot be
entered again, because its keys and sequence numbers belong to a single run.
"""

import asyncio
import dataclasses
import os
import weakref
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from meshfold_core.concurrency.scope import error_text
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.graph import Graph
from meshfold_core.imports import without_collections
from meshfold_core.kernel.kernel import set_device_host
from meshfold_core.model.clocks import SystemClock
from meshfold_mesh.base.files import as_store_error
from meshfold_mesh.base.forks import check_process, register_after_fork
from meshfold_mesh.base.pending import is_transient_error
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.shutdown import current_caller
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment.find_enrolment import find_enrolment
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold_mesh.node.cancel_scope import CancelScope, is_requested_end
from meshfold_mesh.node.declarations import Declaration, DeclaredConsumer
from meshfold_mesh.node.devices.node_devices import NodeDevices
from meshfold_mesh.node.devices.parts import DeviceParts
from meshfold_mesh.node.loop_thread import LoopThread
from meshfold_mesh.rpc.election import Election
from meshfold_mesh.telemetry import TelemetrySettings
from meshfold_native import end_in_child

if TYPE_CHECKING:
    from meshfold_mesh.node.replica import ReplicaProcess
    from meshfold_mesh.node.replica_consumers import CompanionNode
    from meshfold_mesh.node.session import Session
    from meshfold_mesh.protocol.report import Report

    RunCompanion = Callable[..., AbstractAsyncContextManager[CompanionNode]]

__all__ = ("NodeLifecycle",)


class NodeLifecycle:
    """The state of one `Node`, from its creation to its shutdown.

    :param quiet: whether the node sends no heartbeats and serves no queries, because another process may be
        running under its name
    :param stays: whether the mesh should report the node as failed if an exception stops it
    :param needs_keys: False for a node that only sends queries, and can therefore start without a voter
    :param run_companion: runs an additional node in the same event loop. Passing it makes this node a replica
    """

    def __init__(
        self,
        name: str,
        context: Context,
        *,
        telemetry: TelemetrySettings | None,
        quiet: bool,
        stays: bool,
        needs_keys: bool,
        wait_s: float | None,
        health_listen: str | None,
        run_companion: RunCompanion | None,
    ) -> None:
        self._name = name
        self._context = context
        self._pid = os.getpid()
        self._quiet = quiet
        self._stays = stays and name != OPERATOR
        self._needs_keys = needs_keys
        self._wait_s = wait_s
        self._health_listen = health_listen
        if telemetry is None:
            # The operator's nodes run commands, which are too short and too many to be worth tracing.
            telemetry = (
                TelemetrySettings() if name == OPERATOR else TelemetrySettings.from_environ(os.environ)
            )
        self._telemetry = telemetry
        #: None once the node has been entered
        self._declarations: list[Declaration] | None = []
        self._started = False
        self._session: Session | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._scope: CancelScope | None = None
        self._thread: LoopThread | None = None
        self._leave_health: Callable[[], None] | None = None
        self._enrolment = find_enrolment(context, name)
        #: None unless the node is one of several replicas
        self.replica = None if run_companion is None else self._claim_replica(run_companion)
        keys = self._enrolment.keys if self.replica is None else self.replica.folder.keys
        self.graph = Graph(name=name, producer=keys.tag, incarnation=os.urandom(8))
        self.devices = NodeDevices(weakref.ref(self.graph))
        set_device_host(self.graph, self.devices)
        folder = (
            self._enrolment.store.restart_state.folder if self.replica is None else self.replica.folder.path
        )
        self.graph.payloads.use_folder(folder / "payloads")
        register_after_fork(self)

    def _claim_replica(self, run_companion: RunCompanion) -> ReplicaProcess:
        """Become a replica of the member. The replica enrols later, when the node is entered."""
        from meshfold_mesh.node.replica import ReplicaProcess

        telemetry = self._telemetry
        self._telemetry = dataclasses.replace(telemetry, service=telemetry.service or self._name)
        run_node = partial(run_companion, telemetry=self._telemetry, wait_s=self._wait_s)
        replica = ReplicaProcess(self._enrolment, self._context, run_node)
        weakref.finalize(self, replica.folder.claim.release)
        self._name = replica.name
        self._context = replica.context
        return replica

    def after_fork_in_child(self) -> None:
        """Disable the graph, because the child process has no thread that could run it."""
        end_in_child(self.graph)

    # Access to the running node

    @property
    def member_name(self) -> str:
        """The name of the node, without the suffix of a replica."""
        return self._name if self.replica is None else self.replica.member

    @property
    def has_failed(self) -> bool:
        """Whether a component failed after startup, and thereby stopped the node."""
        return self._started and self._scope is not None and self._scope.has_failed

    def connected(self) -> Session | None:
        """Return the session, or None if the node is not connected."""
        check_process(self._pid)
        session = self._session
        return session if session is not None and session.is_usable else None

    def running(self) -> Session:
        """Return the session.

        :raises WiringError: if the node is not connected
        """
        check_process(self._pid)
        session = self._session
        if session is None or not session.is_usable:
            raise WiringError(
                f"node {self._name} is not connected",
                fix="enter it: `with Node.open(...) as node:`",
                item="node",
            )
        return session

    def reply[T](self, work: Coroutine[Any, Any, T] | asyncio.Future[T]) -> Reply[T]:
        """Start a coroutine in the node's event loop, or wrap a future of it. This method is thread-safe."""
        if isinstance(work, asyncio.Future):
            return Reply(work, work.get_loop())
        check_process(self._pid, work)
        if self._loop is None or self._loop.is_closed():
            work.close()
            self.running()
        assert self._loop is not None
        return Reply(work, self._loop)

    def election(self, name: str) -> Election:
        """Return an election, which looks up the session whenever it is used. See `Node.election`."""
        return Election(name, lambda: self.running().consumer_runtime.electorate, SystemClock(), self.reply)

    def declare[T](self, what: str, start: Callable[[Session], T], *, consumer: str | None = None) -> T:
        """Call `start` and return its result. Before the node is entered, defer the call and return a proxy.

        :param what: the name of the result in error messages
        :param consumer: the consumer's name, if `start` returns a `Consumer`
        :raises WiringError: if the node has been closed
        """
        if self._declarations is None:
            session = self.running()
            session.me.reporting.check_soon()
            return start(session)
        self._declarations.append(
            Declaration(what, start) if consumer is None else DeclaredConsumer(consumer, what, start)
        )
        return cast("T", self._declarations[-1])

    # Startup

    async def start(self) -> None:
        """Connect in the current event loop, and run the deferred declarations in order."""
        check_process(self._pid)
        if self._declarations is None:
            raise WiringError(
                f"node {self._name} was entered before", fix="open a new one with `Node.open`", item="node"
            )
        with without_collections():
            from meshfold_mesh.node.session import Session

        self._loop = asyncio.get_running_loop()
        scope = self._scope = CancelScope()
        self._serve_health(self._loop)
        try:
            if self.replica is not None:
                with as_store_error(f"start {self._name}", self._context.state_dir):
                    self._enrolment = await self.replica.prepare()
            session = Session(
                self._name,
                self._context,
                self._enrolment,
                self.graph,
                self._telemetry,
                quiet=self._quiet,
                fail=scope.cancel,
            )
            self._session = session
            session.me.shutdown.owner = current_caller()
            with as_store_error(f"start {self._name}", self._context.state_dir):
                await session.start(self._wait_s, needs_keys=self._needs_keys, is_command=self._is_command)
            if self.replica is not None:
                self.replica.start(session)
            self._start_devices(session)
            self._start_declarations(session)
        except BaseException as error:
            try:
                await self._check_login(error)
            finally:
                await self._close(type(error))
            raise
        if self._thread is not None:
            scope.continue_in_main_thread()
        self._started = True

    @property
    def _is_command(self) -> bool:
        """Whether the node is useless without its mesh."""
        return self._quiet or not self._stays

    async def _check_login(self, error: BaseException | None) -> None:
        """Raise `GrantDenied` if a command got no response because its login was revoked."""
        is_transient = isinstance(error, MeshfoldError) and is_transient_error(error)
        if is_transient and self._is_command and self._session is not None:
            await self._session.connection.transport.check_login()

    def start_in_thread(self) -> None:
        """Run `start` in the event loop of a new thread, and wait for it."""
        check_process(self._pid)
        self._thread = LoopThread(f"meshfold-{self._name}")
        self._thread.begin(self.start())
        self.running().me.shutdown.owner = current_caller()

    def _start_devices(self, session: Session) -> None:
        parts = DeviceParts(session.me, session.trust, session.policy_sync, session.bridges, session.store)
        self.devices.start(parts, session.handler_scope)

    def _start_declarations(self, session: Session) -> None:
        deferred = self._declarations or []
        self._declarations = None
        for declaration in deferred:
            declaration.start_declared(session)

    def _serve_health(self, loop: asyncio.AbstractEventLoop) -> None:
        async def reports(sections: tuple[str, ...]) -> dict[str, Report | None]:
            session = self.connected()
            return {self._name: None if session is None else await session.reporter.own(sections)}

        if self._health_listen is not None:
            # Imported here, because the HTTP server and the metrics take 2 MiB.
            from meshfold_mesh.telemetry.health_pages import HealthSource, share_health

            source = HealthSource(loop, reports, lambda: self._started)
            self._leave_health = share_health(self._health_listen, source, self.graph.problems)

    # Shutdown

    async def stop(self, kind: type[BaseException] | None, error: BaseException | None) -> None:
        """Shut down at the end of an `async with` block. A forked child leaves the parent's node alone."""
        if os.getpid() == self._pid:
            try:
                await self._check_login(error)
            finally:
                await self._leave(kind, self._failure_of(error))

    def stop_in_thread(self, kind: type[BaseException] | None, error: BaseException | None) -> None:
        """Shut down at the end of a plain `with` block, and wait for the node's thread."""
        if os.getpid() == self._pid and self._session is not None:
            assert self._thread is not None
            leaving = self._leave(kind, self._failure_of(error))
            self._thread.end(leaving, self._session.hurry, self._context.shutdown_timeout_s)

    def _failure_of(self, error: BaseException | None) -> str:
        """Return the failure to report to the voters, if any. Call it in the task or thread of the block."""
        if error is None or not self._stays or is_requested_end(error):
            return ""
        return f"its app: {error_text(error)}"

    async def _leave(self, kind: type[BaseException] | None, failure: str) -> None:
        if self._session is not None:
            heartbeats = self._session.presence.heartbeats
            heartbeats.failure = heartbeats.failure or failure
            await self._close(kind)

    async def _close(self, kind: type[BaseException] | None) -> None:
        assert self._scope is not None
        self._scope.leave()
        session = self._session
        try:
            if session is not None:
                await session.close()
        finally:
            self._session = None
            if self.replica is not None and self._declarations is None:
                self.replica.folder.claim.release()
            leave = self._leave_health
            self._leave_health = None
            if leave is not None:
                # In a thread, because it waits for HTTP requests that this event loop has to serve.
                await asyncio.to_thread(leave)
            self._scope.exit(kind)
