"""The same requests and events over Meshfold, nats-py and zenoh, between the benchmark and a second process.

The second process answers each request with its value, and notes how long each event took.
Both read the same monotonic clock.
"""

import asyncio
import contextlib
import importlib
import json
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from nats.aio.client import Client

from meshfold.core import Schema, route
from meshfold.core.writes import WriteBinding
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.node import Node
from meshfold_mesh.transport import Login
from meshfold_mesh.transport.broker import Permissions

__all__ = ("EVENTS", "LINKS", "SETTING", "Link", "Setup", "main")

SETTING: Final = WriteBinding.logical("edge", "bench", "setting", schema=Schema.float())
EVENTS: Final = route("hub", "bench", "sent", schema=Schema.int())
WAIT_S: Final = 60.0


class Setup(NamedTuple):
    """What one side of a link needs."""

    node: Node
    zenoh_port: int
    #: in the second process: gets the time at which an event was published, in ns
    arrived: Callable[[int], None] | None = None


class Link(NamedTuple):
    """The benchmark's side of a link."""

    request: Callable[[], Awaitable[object]]
    publish: Callable[[int], Awaitable[None]]


async def _apply(value: float) -> float:
    return value


@contextlib.asynccontextmanager
async def _meshfold(setup: Setup) -> AsyncGenerator[Link]:
    node = setup.node
    arrived = setup.arrived
    if arrived is None:
        await node.bridge.share(EVENTS).ready(WAIT_S)
    else:
        node.bridge.graph.writes.bind(SETTING).device(_apply)
        node.bridge.graph.observe(EVENTS, lambda event: arrived(event.value))
        await node.bridge.share(SETTING.request).ready(WAIT_S)
        await node.bridge.read(EVENTS).ready(WAIT_S)

    async def publish(at_ns: int) -> None:
        node.bridge.graph.publish(EVENTS, at_ns)

    yield Link(lambda: node.request(SETTING.request, 0.5, timeout=WAIT_S), publish)


@contextlib.asynccontextmanager
async def _nats(setup: Setup) -> AsyncGenerator[Link]:
    """Plain nats-py over the same server."""
    context = setup.node.admin.context
    key = Ed25519PrivateKey.generate()
    arrived = setup.arrived
    assert context.authority_dir is not None
    subjects = ("bench.*", "_INBOX.>")
    jwt = AuthorityFolder.open(context.authority_dir).mint_login(
        key.public_key().public_bytes_raw(),
        name="nats-py",
        permissions=Permissions(pub=subjects, sub=subjects),
        expires_s=int(time.time()) + 3600,
    )
    client = Client()
    await client.connect(context.url, **Login(jwt=lambda: jwt, sign=key.sign).options())
    if arrived is not None:

        async def answer(message: Any) -> None:
            await message.respond(message.data)

        async def note(message: Any) -> None:
            arrived(int(message.data))

        await client.subscribe("bench.ask", cb=answer)
        await client.subscribe("bench.event", cb=note)
        await client.flush()
    try:
        yield Link(
            lambda: client.request("bench.ask", b"0.5", WAIT_S),
            lambda at_ns: client.publish("bench.event", b"%d" % at_ns),
        )
    finally:
        await client.close()


@contextlib.asynccontextmanager
async def _zenoh(setup: Setup) -> AsyncGenerator[Link]:
    """Two zenoh peers with one TCP connection, and no broker."""
    zenoh = importlib.import_module("zenoh")
    loop = asyncio.get_running_loop()
    arrived = setup.arrived
    config = zenoh.Config()
    here = json.dumps([f"tcp/127.0.0.1:{setup.zenoh_port}"])
    config.insert_json5("scouting/multicast/enabled", "false")
    config.insert_json5("listen/endpoints", here if arrived is None else "[]")
    config.insert_json5("connect/endpoints", "[]" if arrived is None else here)
    with zenoh.open(config) as session:

        def answer(query: Any) -> None:
            # The asker gets its answer when the query is closed.
            with query:
                query.reply("bench/ask", query.payload)

        def note(sample: Any) -> None:
            assert arrived is not None
            arrived(int(sample.payload.to_bytes()))

        async def answered() -> bool:
            replies = list[Any]()
            ended = asyncio.Event()
            end = partial(loop.call_soon_threadsafe, ended.set)
            # By default each query would start a thread for its callback.
            session.get(
                "bench/ask", zenoh.handlers.Callback(replies.append, end, indirect=False), payload=b"0.5"
            )
            await ended.wait()
            return bool(replies)

        async def request() -> None:
            async with asyncio.timeout(WAIT_S):
                # A query ends without an answer until the peers have found each other.
                while not await answered():
                    pass

        async def publish(at_ns: int) -> None:
            session.put("bench/event", b"%d" % at_ns)

        if arrived is not None:
            session.declare_queryable("bench/ask", answer)
            session.declare_subscriber("bench/event", note)
        yield Link(request, publish)


LINKS: Final = {"meshfold": _meshfold, "nats-py": _nats, "zenoh": _zenoh}


async def _serve(context: Path, zenoh_port: int, names: list[str]) -> None:
    took_ns: list[int] = []
    async with Node.open("edge", context=context) as node, contextlib.AsyncExitStack() as stack:
        setup = Setup(node, zenoh_port, lambda at_ns: took_ns.append(time.monotonic_ns() - at_ns))
        for name in names:
            await stack.enter_async_context(LINKS[name](setup))
        while await asyncio.to_thread(sys.stdin.readline):
            count = len(took_ns)
            sys.stdout.write(json.dumps(took_ns[:count]) + "\n")
            sys.stdout.flush()
            del took_ns[:count]


def main() -> None:
    """Run the second process.

    It answers each line on its standard input with the times of the events since the last.
    """
    context, zenoh_port, *names = sys.argv[1:]
    asyncio.run(_serve(Path(context), int(zenoh_port), names))
