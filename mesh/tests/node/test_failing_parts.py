"""An error in any task of a node is logged and shown, a node that has failed ends,
and its end leaves nothing behind.
"""

import asyncio
import contextlib
import itertools
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator
from contextvars import ContextVar
from typing import Any

import pytest

from mesh.tests.support.failover import LEASE_S, worker
from mesh.tests.support.node_parts import parts_of, silent_at
from mesh.tests.support.waiting import POLL_S, WAIT_S, until
from meshfold.core import Graph, Route, Schema, route
from meshfold.core.errors import WiringError
from meshfold.mesh import Bridge, Consumer, Node
from meshfold_mesh.node.cancel_scope import CancelScope
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.report import REPORT, ReportQuery

pytestmark = pytest.mark.slow

#: The name of the node in whose context a task was started.
OWNER = ContextVar("OWNER", default="")
#: A failure ends the other tasks of its bridge or consumer.
#: With several of each, the node is started less often.
COPIES = 4
MIB = 2**20
#: The caller gets the errors of the first two. nats-py logs that of its reading task,
#: and reconnects when its pings time out.
EXEMPT = ("answering a request", ": closing", "Client._read_loop")
#: These tasks make one request, so whether the test finds one depends on the speed of the machine. An error
#: is raised in the task that waits for it, or is logged and ends only its pull consumer or lease.
REQUESTS = (
    "ClockCheck._recent_offset",
    "PolicySigning._sign_next",
    "RaftLog.put",
    "Requester.ask",
    "TaskClient._watch",
    "._wait_ready",
    ": keep-alive",
    "pulling entries: pulling",
)

LEVEL = route("edge", "tank", "level", schema=Schema.float())


class Bug(Exception):
    """An error that no part expects."""


class Trap(Coroutine[Any, Any, Any]):
    """The coroutine of a task. It can replace the next cancellation by another exception."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner
        self.function: str = inner.__qualname__
        self.owner = OWNER.get()
        self.number = next(NUMBERS)
        self.bug: Bug | None = None

    def send(self, value: Any) -> Any:
        return self._inner.send(value)

    def throw(self, error: Any, *rest: Any) -> Any:
        if self.bug is not None:
            error = self.bug
            self.bug = None
        return self._inner.throw(error)

    def close(self) -> None:
        self._inner.close()

    def __await__(self) -> Generator[Any, None, Any]:
        raise AssertionError("only a task runs it")


NUMBERS = itertools.count()


@pytest.fixture(autouse=True)
async def traps() -> AsyncIterator[None]:
    loop = asyncio.get_running_loop()
    loop.set_task_factory(lambda loop, work, **options: asyncio.Task(Trap(work), loop=loop, **options))
    yield
    loop.set_task_factory(None)


@contextlib.contextmanager
def owned_by(name: str) -> Generator[None]:
    token = OWNER.set(name)
    try:
        yield
    finally:
        OWNER.reset(token)


def tasks_of(name: str) -> dict[asyncio.Task[Any], Trap]:
    """All tasks that a node has started in any way, the newest first."""
    traps = [(task, trap) for task in asyncio.all_tasks() if isinstance(trap := task.get_coro(), Trap)]
    return {
        task: trap for task, trap in sorted(traps, key=lambda pair: -pair[1].number) if trap.owner == name
    }


def kind_of(task: asyncio.Task[Any], trap: Trap) -> str:
    """The name of a task, without what tells its copies apart."""
    name = trap.function if task.get_name().startswith("Task-") else task.get_name()
    return re.sub(r"-[0-9a-f]{12}|\d+", "", name)


async def throw_into(task: asyncio.Task[Any], bug: Bug) -> bool:
    """Raise an error where a task waits. Return False if it has ended before."""
    trap = task.get_coro()
    assert isinstance(trap, Trap)
    trap.bug = bug
    task.cancel()
    await until(lambda: trap.bug is None or task.done())
    return trap.bug is None


async def status_of(node: Node) -> str:
    return repr(await node.admin.query(REPORT, ReportQuery(), node=node.name))


async def until_status_has(node: Node, text: str) -> None:
    async with asyncio.timeout(WAIT_S):
        while text not in await status_of(node):  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(10 * POLL_S)


def is_logged(bug: Bug, caplog: pytest.LogCaptureFixture) -> bool:
    return any(record.exc_info and record.exc_info[1] is bug for record in caplog.records)


async def break_each_task(
    open_node: Callable[[], Node],
    app: Callable[[Node], Awaitable[list[Bridge | Consumer]]],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> str:
    """Start a node again and again, until each kind of its tasks has had an error. Return their names."""
    monkeypatch.setattr("meshfold_mesh.node.session.LEAVE_S", 10 * WAIT_S)
    broken: list[str] = []
    before = -1
    while len(broken) > before:
        before = len(broken)
        async with contextlib.AsyncExitStack() as stack:
            node = open_node()
            with owned_by(node.name):
                with monkeypatch.context() as entering:
                    # The node is kept alive, so that one start serves for many tasks.
                    # It keeps the method that it finds now.
                    entering.setattr(CancelScope, "cancel", lambda scope, error: None)
                    await stack.enter_async_context(node)
                parts = await app(node)
            session = parts_of(node)
            # The next success of a short task would clear its problem before it is seen.
            monkeypatch.setattr(type(session.diagnostics.problems), "clear", lambda *args, **options: None)
            for task, trap in tasks_of(node.name).items():
                kind = kind_of(task, trap)
                if task.done() or task.cancelling() or kind in broken or kind.endswith(EXEMPT + REQUESTS):
                    continue
                session.presence.heartbeats.failure = ""
                bug = Bug(f"in {kind}")
                if not await throw_into(task, bug):
                    continue
                broken.append(kind)
                await until_status_has(node, str(bug))
                assert is_logged(bug, caplog), kind
                for part in parts:
                    if part.state == "failed":
                        await part.close()
                if session.voter.control is not None and session.voter.control.log.disk_trouble():
                    break
        assert not tasks_of(node.name)
    return "\n".join(broken)


async def no_app(node: Node) -> list[Bridge | Consumer]:
    return []


@pytest.mark.real_server("it injects errors into the tasks of a real event loop")
async def test_an_error_in_any_task_of_a_voter_is_in_the_log_and_in_status(
    mesh: LocalMesh, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = await break_each_task(lambda: mesh.node("hub"), no_app, caplog, monkeypatch)
    for name in (
        "log control: writing",
        "raft: sending",
        "rotating keys",
        "keeping durable",
        "renewing the login",
    ):
        assert name in broken, broken


@pytest.mark.real_server("it injects errors into the tasks of a real event loop")
async def test_an_error_in_any_task_of_a_node_is_in_the_log_and_in_status(
    mesh: LocalMesh, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def numbers(owner: str, name: str) -> Route[int]:
        return route(owner, "numbers", name, schema=Schema.int())

    def work_on(node: Node) -> Consumer:
        number = next(NUMBERS)

        def copy(graph: Graph) -> None:
            graph.pipe(stored[0]).map(abs).into(numbers("line", f"out{number}"))

        return node.pipeline(f"line/work{number}", failover=True, lease=LEASE_S, state_bytes=MIB)(copy)

    async def app(node: Node) -> list[Bridge | Consumer]:
        # The graph keeps it, or it would detach.
        vars(node.bridge.graph)["unread"] = node.bridge.graph.stream(live, capacity=8, overflow="block")
        queue = node.queue(f"line/work{next(NUMBERS)}", stored[0], lease=LEASE_S)
        consumers = [queue, *(work_on(node) for _ in range(2 * COPIES))]
        bridges = [
            node.bridge.share(LEVEL),
            node.bridge.read(live),
            node.bridge.share(numbers("edge", "last").with_options(latest=True, retention_bytes=MIB)),
            node.bridge.share(numbers("edge", "all").with_options(retention="7d", retention_bytes=MIB)),
            *(node.bridge.read(read) for read in stored),
        ]
        parts: list[Bridge | Consumer] = [*bridges, *consumers]
        for part in parts:
            await part.ready(WAIT_S)
        node.queue("line/jobs", stored[1], host=False).consumer()
        await until(lambda: any("Settlements.run" in task.get_name() for task in asyncio.all_tasks()))
        return parts

    live = numbers("hub", "live")
    stored = [
        numbers("hub", f"stored{number}").with_options(retention="7d", retention_bytes=MIB)
        for number in range(COPIES + 1)
    ]
    async with worker(mesh, "hub") as hub:
        hub.bridge.share(live)
        for shared in stored:
            await hub.bridge.share(shared).ready(WAIT_S)
        hub.queue("line/jobs", stored[1], lease=LEASE_S)
        worker(mesh, "edge")
        broken = await break_each_task(lambda: mesh.node("edge"), app, caplog, monkeypatch)
    for name in (
        "heartbeats: sending",
        "committing",
        "storing: sending",
        ": reading",
        "the roster",
        "leasing",
    ):
        assert name in broken, broken


def task_named(node: Node, name: str) -> asyncio.Task[Any]:
    (task,) = (task for task in parts_of(node).scope.tasks() if task.get_name().endswith(name))
    return task


@pytest.mark.real_server("it injects errors into the tasks of a real event loop")
async def test_a_node_that_has_failed_ends_its_block_and_the_voter_says_why(
    mesh: LocalMesh, caplog: pytest.LogCaptureFixture
) -> None:
    bug = Bug("no such\nkey")
    async with mesh.node("hub") as hub:
        with pytest.raises(Bug), owned_by("edge"):
            async with mesh.node("edge") as edge, asyncio.timeout(WAIT_S):
                await throw_into(task_named(edge, "heartbeats: sending"), bug)
                await asyncio.Event().wait()
        assert is_logged(bug, caplog)
        assert not tasks_of("edge")
        await until_status_has(hub, "edge has failed and stopped: sending: Bug: no such key")
        assert "retire" not in await status_of(hub)
        async with mesh.node("edge"):
            await until(lambda: not silent_at(hub))
            assert "has failed" not in await status_of(hub)


async def test_a_failed_node_closes_by_itself_if_its_program_does_not_leave_the_block(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> None:
        raise Bug

    monkeypatch.setattr("meshfold_mesh.node.session.LEAVE_S", 0.0)
    with pytest.raises(Bug):
        async with mesh.node("hub") as hub:
            session = parts_of(hub)
            session.scope.call_soon(fail)
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            await until(lambda: session.scope.closed)
            assert not session.connection.transport.connected


async def test_a_bridge_fails_alone_and_is_a_problem_until_it_is_closed(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*args: object) -> None:
        raise Bug("cannot seal")

    level = route("hub", "tank", "level", schema=Schema.float())
    async with mesh.node("hub") as hub:
        bridge = await hub.bridge.share(level).ready(WAIT_S)
        monkeypatch.setattr("meshfold_mesh.live.frame_writer.FrameWriter._sealed", fail)
        hub.bridge.graph.publish(level, 1.0)
        await until_status_has(hub, f"the bridge of {level.text} has failed: Bug: cannot seal")
        with pytest.raises(Bug):
            await bridge.ready()
        await bridge.close()
        assert "has failed" not in await status_of(hub)
        closed = await hub.bridge.share(level).ready(WAIT_S)
        await closed.close()
        with pytest.raises(WiringError, match="was closed"):
            await closed.ready()


async def test_a_cleanup_that_fails_leaves_no_task_no_connection_and_no_lock(mesh: LocalMesh) -> None:
    def fail() -> None:
        raise Bug

    with pytest.raises(Bug), owned_by("hub"):
        async with mesh.node("hub") as hub:
            transport = hub.diagnostics.transport
            await hub.bridge.share(route("hub", "tank", "level", schema=Schema.float())).ready(WAIT_S)
            for stage in parts_of(hub)._stages:
                stage.defer(fail)
    assert not tasks_of("hub")
    assert not transport.connected
    async with mesh.node("hub"):
        pass


async def test_a_start_that_fails_closes_what_it_has_opened(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*args: object) -> None:
        raise Bug

    with monkeypatch.context() as patched, pytest.raises(Bug), owned_by("hub"):
        patched.setattr("meshfold_mesh.member.enrolment.join_server.JoinServer.start", fail)
        async with mesh.node("hub"):
            pass
    assert not tasks_of("hub")
    async with mesh.node("hub"):
        pass
