"""How the block of a node ends decides what the voters hear, and its end always releases everything."""

import asyncio
import contextlib
import os
import signal
import threading

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import Schema, route
from meshfold.mesh import Node
from meshfold_mesh.node.local_mesh import LocalMesh

pytestmark = pytest.mark.slow


async def heard(hub: Node, node: Node) -> None:
    """Wait until the hub has a heartbeat of this run of the node."""
    directory = parts_of(hub).trust.directory
    await until(lambda: directory.incarnation(bytes.fromhex(node.id)) == node.bridge.graph.incarnation)


async def last_words(hub: Node, node: Node) -> str:
    """Wait for the last heartbeat of a node. Return its failure, which is empty after a clean stop."""
    directory = parts_of(hub).trust.directory
    tag = bytes.fromhex(node.id)
    await until(lambda: (last := directory.last(tag)) is not None and (last.closing or last.failure))
    return directory.failure(tag)


async def test_an_error_that_leaves_the_block_is_a_failure_and_a_requested_end_is_not(
    mesh: LocalMesh,
) -> None:
    async def cancelled_from_outside(node: Node) -> None:
        async with node:
            await heard(hub, node)
            task.cancel()
            await asyncio.Event().wait()

    def blocking(node: Node) -> None:
        with pytest.raises(RuntimeError), node:
            asyncio.run(heard(hub, node))
            raise RuntimeError("no driver")

    async with mesh.node("hub") as hub:
        for error, failure in (
            (RuntimeError("no driver"), "its app: RuntimeError: no driver"),
            (SystemExit("no bus"), "its app: SystemExit: no bus"),
            (asyncio.CancelledError(), "its app: CancelledError"),
            (SystemExit(0), ""),
            (KeyboardInterrupt(), ""),
        ):
            edge = mesh.node("edge")
            with pytest.raises(type(error)):
                async with edge:
                    await heard(hub, edge)
                    raise error
            assert await last_words(hub, edge) == failure

        edge = mesh.node("edge")
        await asyncio.to_thread(blocking, edge)
        assert await last_words(hub, edge) == "its app: RuntimeError: no driver"

        edge = mesh.node("edge")
        task = asyncio.create_task(cancelled_from_outside(edge))
        await asyncio.wait((task,))
        assert await last_words(hub, edge) == ""


async def test_the_error_of_a_command_is_no_failure_of_its_node(mesh: LocalMesh) -> None:
    assert mesh.context is not None
    async with mesh.node("hub") as hub:
        for node in (mesh.node("operator"), Node("edge", mesh.context, stays=False)):
            with contextlib.suppress(RuntimeError):
                async with node:
                    await heard(hub, node)
                    raise RuntimeError("no such route")
            assert await last_words(hub, node) == ""


@pytest.mark.parametrize("durable", [True, False], ids=["flushing", "draining"])
@pytest.mark.real_server("blocking calls in real threads")
def test_ctrl_c_hurries_a_close_that_waits_for_the_broker(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, durable: bool
) -> None:
    def interrupted_wait(*args: object) -> None:
        # With a bridge, the interrupt comes before the flush. Without one, it comes during the drain.
        asyncio.run(until(lambda: durable or transport.closed))
        raise KeyboardInterrupt

    assert mesh.server is not None
    level = route("hub", "tank", "level", schema=Schema.int(), retention="7d")
    try:
        with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt), mesh.node("hub") as hub:
            transport = hub.diagnostics.transport
            scope = parts_of(hub).scope
            if durable:
                hub.bridge.share(level.with_options(retention_bytes=2**20)).ready(WAIT_S).result()
                parts_of(hub)._stages.work.defer(lambda: until(lambda: transport.closed))
            os.kill(mesh.server.pid, signal.SIGSTOP)
            hub.bridge.graph.publish(level, 1)
            patched.setattr("meshfold_mesh.transport.connection.DRAIN_S", 10 * WAIT_S)
            patched.setattr("meshfold_mesh.node.loop_thread.STOP_S", WAIT_S)
            patched.setattr("concurrent.futures.wait", interrupted_wait)
            if durable:
                patched.setattr("meshfold_mesh.durable.writing.outgoing.CLOSE_S", 10 * WAIT_S)
    finally:
        os.kill(mesh.server.pid, signal.SIGCONT)
    assert scope.closed
    assert not asyncio.all_tasks(scope.loop)
    assert "meshfold-hub" not in [thread.name for thread in threading.enumerate()]
    with mesh.node("hub"):
        pass
