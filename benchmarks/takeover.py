"""The time of a takeover: from the end of a frozen node's leases until a reader has outputs of all
its tasks again.

The nodes are threads of this process, with a real server. The state is a window for each of 1,000 keys. On a
cluster, the server that leads the stream is killed as well, and the time counts from the first write that the
stream accepts again.
"""

import asyncio
import contextlib
import os
import signal
import tempfile
import threading
import time
from contextlib import ExitStack
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from benchmarks.cluster import clustered, stream_info
from benchmarks.reference import SYNC_INTERVAL, Measurement
from meshfold.core import Action, Graph, Schema, mean, route
from meshfold.core.errors import MeshfoldError
from meshfold.security import Capability
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.consumers.failover.broker_checkpoints import BrokerCheckpoints
from meshfold_mesh.node import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.transport.broker.server import EmbeddedServer

if TYPE_CHECKING:
    from meshfold_mesh.consumers.consumer import Consumer

__all__ = ("TAKEOVER_MEASUREMENTS", "takeover")

READINGS: Final = route("hub", "bench", "readings", schema=Schema.float(), retention="7d")
MEANS: Final = route("line", "bench", "means", schema=Schema.float(), retention="7d")
KEYS: Final = [str(number) for number in range(1000)]
WAIT_S: Final = 60.0


def _means(graph: Graph) -> None:
    graph.pipe(READINGS).sliding_count_window(10, aggregate=mean()).into(MEANS)


def _round(hub: Node, value: float, expected: float) -> None:
    """Publish a value for each key, and wait for all means."""
    with hub.bridge.graph.stream(MEANS, replay_latest=False) as means:
        hub.bridge.graph.publish_many(READINGS, [value] * len(KEYS), keys=KEYS)
        if [event.value for event in islice(means.blocking(WAIT_S), len(KEYS))] != [expected] * len(KEYS):
            raise AssertionError("means are missing or wrong")


def _freeze(node: Node, stack: ExitStack) -> float:
    """Stop the event loop of a node until the stack is closed. Return when the last of its leases ends."""
    frozen = threading.Event()
    thawed = threading.Event()
    stack.callback(thawed.set)
    node._running().scope.loop.call_soon_threadsafe(frozen.set)
    node._running().scope.loop.call_soon_threadsafe(thawed.wait)
    frozen.wait()
    held = (runner.checkpoints for runner in node._running().consumer_runtime.runners())
    return time.monotonic() + max(
        checkpoints.lease.remaining_s for checkpoints in held if isinstance(checkpoints, BrokerCheckpoints)
    )


async def _leader(hub: Node) -> str:
    return str((await stream_info(hub))["cluster"]["leader"])


async def _first_write(hub: Node) -> float:
    """Try a write every 20 ms, and return when the first one was accepted. The voter removes it again."""
    subject = hub._running().connection.subjects.entries(READINGS.address)
    accepted = list[float]()

    async def write() -> None:
        with contextlib.suppress(MeshfoldError):
            await hub._running().store.routes.log.jetstream.request(subject, b"probe", object, 1.0)
            accepted.append(time.monotonic())

    async with asyncio.timeout(WAIT_S), asyncio.TaskGroup() as writes:
        while not accepted:
            writes.create_task(write())
            await asyncio.sleep(0.02)
    return accepted[0]


def _kill(server: EmbeddedServer) -> None:
    os.killpg(server.pid, signal.SIGKILL)
    server.stop()


def takeover(partitions: int, quick: bool, *, cluster: bool = False) -> float:
    """Return the milliseconds of one takeover: of a pipeline,
    or of one of two nodes with so many partitions.
    """
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalMesh(Path(folder), sync_interval=SYNC_INTERVAL) as mesh,
        ExitStack() as stack,
    ):
        servers = stack.enter_context(clustered(mesh)) if cluster else {}
        hub = stack.enter_context(mesh.node("hub"))
        hub.bridge.share(READINGS)
        hub.bridge.read(MEANS, since="first")
        works: dict[Node, Consumer] = {}
        for name in ("a", "b"):
            mesh.grant(
                name,
                *(
                    Capability(Action.OWN, pattern)
                    for pattern in ("state.internal.consumers.>", MEANS.address)
                ),
            )
            node = stack.enter_context(mesh.node(name))
            declare = (
                node.pipeline("means", partitions=partitions)
                if partitions
                else node.pipeline("means", failover=True)
            )
            works[node] = declare(_means).ready(WAIT_S).result()
        end = time.monotonic() + WAIT_S
        while min(len(work.running) for work in works.values()) < partitions // 2 and time.monotonic() < end:
            time.sleep(0.05)
        _round(hub, 1.0, 1.0)
        victim = max(works, key=lambda node: len(works[node].running))
        lease_end = _freeze(victim, stack)
        writable = None
        if cluster:
            _kill(servers[Reply(_leader(hub), hub._running().scope.loop).result()])
            writable = Reply(_first_write(hub), hub._running().scope.loop)
        _round(hub, 3.0, 2.0)
        return (time.monotonic() - max(lease_end, writable.result() if writable else 0.0)) * 1000


TAKEOVER_MEASUREMENTS: Final = (
    Measurement("takeover of a pipeline", "ms", 1000, partial(takeover, 0)),
    Measurement("takeover, 16 partitions", "ms", 1000, partial(takeover, 16)),
    Measurement("takeover, stream leader killed", "ms", 1000, partial(takeover, 0, cluster=True)),
)
