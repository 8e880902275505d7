"""Durable routes over a real nats-server and real files, beside nats-py on a server with the same settings.

The producer and the reader are nodes of this process, and the voter has its own.
The records are random, so nothing is compressed.
"""

import asyncio
import base64
import contextlib
import os
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from nats.aio.client import Client

from benchmarks.reference import SYNC_INTERVAL, Case, Measurement
from benchmarks.takeover import TAKEOVER_MEASUREMENTS
from meshfold.core import Schema, route
from meshfold_mesh.live import Publisher
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.node import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.transport.broker import Permissions

__all__ = ("DURABLE_MEASUREMENTS", "durable_cases")

RECORDS: Final = route("edge", "bench", "stored", schema=Schema.bytes(), retention="7d")
RECORD_BYTES: Final = 128
WAIT_S: Final = 120.0
#: Records of one `publish_many`, and such calls that may wait for the broker.
SLICE: Final = 4096
SLICES_WAITING: Final = 16
#: nats-py sends one message for each record, so it gets fewer; this many at once.
PEER_DIVISOR: Final = 50
PEER_IN_FLIGHT: Final = 256
#: While a reader catches up, 2,000 events a second are published.
LIVE_EVENTS = 20
LIVE_PAUSE_S = 0.01
_VOTER: Final = """
import pathlib, sys
from meshfold.mesh import Node
with Node.open("hub", context=pathlib.Path(sys.argv[1])):
    print(flush=True)
    sys.stdin.readline()
"""


@contextlib.asynccontextmanager
async def _voter(mesh: LocalMesh) -> AsyncGenerator[None]:
    assert mesh.context is not None
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-c", _VOTER, mesh.context.path, stdin=pipe, stdout=pipe
    )
    try:
        assert child.stdout is not None
        await child.stdout.readline()
        yield
    finally:
        await child.communicate(b"\n")


@contextlib.asynccontextmanager
async def _producer(sync_interval: str = SYNC_INTERVAL) -> AsyncGenerator[tuple[LocalMesh, Node, Publisher]]:
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalMesh(Path(folder), sync_interval=sync_interval) as mesh,
    ):
        async with _voter(mesh), mesh.node("edge") as edge:
            yield mesh, edge, await edge.bridge.share(RECORDS).ready(WAIT_S)


@contextlib.asynccontextmanager
async def _plain_stream(mesh: LocalMesh) -> AsyncGenerator[Any]:
    """The JetStream client of nats-py, with a stream for the subject `plain`."""
    assert mesh.context is not None and mesh.context.authority_dir is not None
    key = Ed25519PrivateKey.generate()
    jwt = AuthorityFolder.open(mesh.context.authority_dir).mint_login(
        key.public_key().public_bytes_raw(),
        name="peer",
        permissions=Permissions((">",), (">",)),
        expires_s=int(time.time()) + 3600,
    )

    def sign(nonce: str) -> bytes:
        return base64.b64encode(key.sign(nonce.encode()))

    client: Any = Client()
    await client.connect(mesh.context.url, user_jwt_cb=jwt.encode, signature_cb=sign)
    try:
        await client.jetstream().add_stream(name="PLAIN", subjects=["plain"])
        yield client.jetstream(timeout=WAIT_S)
    finally:
        await client.close()


async def _seconds(work: Awaitable[object]) -> float:
    begin = perf_counter()
    await work
    return perf_counter() - begin


async def _fill(edge: Node, bridge: Publisher, items: int) -> float:
    """Store records, and return how many a second were on the disk and at the broker."""
    records = [os.urandom(RECORD_BYTES) for _ in range(SLICE)]
    waiting = list[Awaitable[None]]()
    begin = perf_counter()
    for start in range(0, items, SLICE):
        edge.bridge.graph.publish_many(RECORDS, records[: items - start])
        waiting.append(bridge.reached("broker", WAIT_S))
        await (waiting.pop(0) if len(waiting) > SLICES_WAITING else asyncio.sleep(0))
    await asyncio.gather(*waiting)
    return items / (perf_counter() - begin)


async def _publish(items: int, sync_interval: str = SYNC_INTERVAL) -> float:
    async with _producer(sync_interval) as (_, edge, bridge):
        return await _fill(edge, bridge, items)


async def _publish_singly(items: int, sync_interval: str = SYNC_INTERVAL) -> float:
    """Each event is published when the broker has the one before."""
    record = os.urandom(RECORD_BYTES)
    async with _producer(sync_interval) as (_, edge, _):
        begin = perf_counter()
        for _ in range(items):
            await edge.publish(RECORDS, record, until="broker")
        return items / (perf_counter() - begin)


async def _consume(items: int, live: int = 0) -> float:
    """A reader from its start until its graph has all events,
    while `live` more are published in each pause.
    """
    async with _producer() as (mesh, edge, shared), mesh.node("reader") as reader:
        await _fill(edge, shared, items)
        begin = perf_counter()
        bridge = reader.bridge.read(RECORDS)
        async with asyncio.timeout(WAIT_S):
            while not (bridge.counters["caught_up"] and bridge.counters["delivered"] >= items):
                if live:
                    edge.bridge.graph.publish_many(RECORDS, [bytes(RECORD_BYTES)] * live)
                await asyncio.sleep(LIVE_PAUSE_S)
        return items / (perf_counter() - begin)


async def _peer(items: int, *, consume: bool) -> float:
    rounds = max(1, items // PEER_DIVISOR // PEER_IN_FLIGHT)
    record = os.urandom(RECORD_BYTES)
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalMesh(Path(folder), sync_interval=SYNC_INTERVAL) as mesh,
    ):
        async with _plain_stream(mesh) as stream:
            begin = perf_counter()
            for _ in range(rounds):
                await asyncio.gather(
                    *[await stream.publish_async("plain", record) for _ in range(PEER_IN_FLIGHT)]
                )
            if consume:
                begin = perf_counter()
                left = rounds * PEER_IN_FLIGHT
                async for _ in (await stream.subscribe("plain", ordered_consumer=True)).messages:
                    if not (left := left - 1):
                        break
            return rounds * PEER_IN_FLIGHT / (perf_counter() - begin)


async def _single(rounds: int) -> float:
    """The median time of one durable event, over that of an fsync plus that of nats-py's acknowledged
    publish, in turns.
    """
    record = os.urandom(RECORD_BYTES)
    times = list[tuple[float, float, float]]()
    async with _producer() as (mesh, edge, bridge), _plain_stream(mesh) as stream:
        with tempfile.TemporaryFile(buffering=0) as file:

            async def ours() -> None:
                edge.bridge.graph.publish(RECORDS, record)
                await bridge.reached("broker")

            async def sync() -> None:
                file.write(record)
                os.fsync(file.fileno())

            for _ in range(rounds):
                row = (
                    await _seconds(ours()),
                    await _seconds(sync()),
                    await _seconds(stream.publish("plain", record)),
                )
                times.append(row)
    ours_s, sync_s, ack_s = (median(row[column] for row in times) for column in range(3))
    return ours_s / (sync_s + ack_s)


def _run(work: Callable[..., Coroutine[Any, Any, float]], **options: object) -> Callable[[int], float]:
    return lambda items: asyncio.run(work(items, **options))


def durable_cases(*, peers: bool) -> tuple[Case, ...]:
    """The rates of durable routes; with `peers` beside nats-py, which neither batches, seals,
    nor keeps an outbox.
    """
    writing = {"nats-py": _run(_peer, consume=False)} if peers else {}
    reading = {"nats-py": _run(_peer, consume=True)} if peers else {}
    return (
        Case("durable publish, batched", "events/s", 500_000, _run(_publish), writing),
        *(
            Case(
                f"durable publish, {name}, sync always",
                "events/s",
                items,
                _run(publish, sync_interval="always"),
                {f"sync {SYNC_INTERVAL}": _run(publish)} if peers else {},
            )
            for name, items, publish in (("batched", 500_000, _publish), ("single", 1000, _publish_singly))
        ),
        Case("durable consume, into the graph", "events/s", 500_000, _run(_consume), reading),
        Case("durable catch-up under live events", "events/s", 1_000_000, _run(_consume, live=LIVE_EVENTS)),
    )


DURABLE_MEASUREMENTS = (
    *TAKEOVER_MEASUREMENTS,
    Measurement(
        "durable publish, single, median time",
        "x fsync+ack",
        1.3,
        lambda quick: asyncio.run(_single(50 if quick else 500)),
    ),
)
