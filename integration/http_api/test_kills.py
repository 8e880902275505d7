"""Two API nodes are killed again and again, and lose their folders each time."""

import asyncio
import contextlib
import itertools
import random
import shutil
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import httpx
import pytest

import meshfold as mf
from connectors.tests.support.api_client import ApiClient, values_of
from mesh.tests.support.separate_folders import Machines, founded
from meshfold_connectors.conformance.harness import until
from meshfold_connectors.conformance.peers import ServerProcess
from meshfold_mesh.member.enrolment.join_client import join

pytestmark = pytest.mark.slow
#: The pause between the requests of a client. No assertion depends on it.
PACE_S = 0.05
NUMBERS = mf.route("shared/line/numbers", int, retention="1d")
PATH = f"routes/{NUMBERS.text}"


class Clients:
    """A producer, a follower and a consumer, which send each request to a random node."""

    def __init__(self, nodes: list[ApiClient]) -> None:
        self._nodes = nodes
        self.is_publishing = True
        self.acknowledged: list[int] = []
        self.followed: list[int] = []
        #: by value and attempt
        self.fetched: Counter[tuple[int, int]] = Counter()
        self.interrupted = 0

    async def _retry(self, path: str, **body: Any) -> Any:
        while True:
            try:
                response = await random.choice(self._nodes).post(path, json=body)
                if response.is_success:
                    return response.json()
                assert response.json()["retryable"], response.text
            except httpx.TransportError as error:
                self.interrupted += not isinstance(error, httpx.ConnectError)
            await asyncio.sleep(PACE_S)

    async def publish(self) -> None:
        while self.is_publishing:
            first = len(self.acknowledged) + 1
            values = range(first, first + random.randint(1, 5))
            # Few kills fall between storing a batch and responding, so some responses are also discarded.
            for _ in range(random.choice((1, 1, 1, 2))):
                await self._retry(
                    f"{PATH}/events",
                    events=[{"value": value} for value in values],
                    producer="p",
                    sequence=first,
                )
            self.acknowledged += values
            await asyncio.sleep(PACE_S)

    async def follow(self) -> None:
        cursor = ""
        while True:
            with contextlib.suppress(httpx.TransportError):
                async with random.choice(self._nodes).follow(NUMBERS.text, cursor, since="first") as messages:
                    async for message in messages:
                        if not message.get("retryable"):
                            assert message["missed"] == 0
                            self.followed += values_of(message)
                            cursor = message["id"]
            await asyncio.sleep(PACE_S)

    async def consume(self) -> None:
        while True:
            jobs = (await self._retry(f"{PATH}/consumers/counter/fetch", limit=1000, lease=10))["deliveries"]
            self.fetched.update((job["event"]["value"], job["attempt"]) for job in jobs)
            if jobs:
                await self._retry(f"{PATH}/consumers/counter/ack", receipts=[job["receipt"] for job in jobs])
            await asyncio.sleep(PACE_S)


async def replace(machines: Machines, server: ServerProcess, name: str) -> None:
    """Kill a node, and start one with a new identity on its port, as a Deployment does."""
    server.kill()
    folder = server.folder / str(server.port)
    shutil.rmtree(folder, ignore_errors=True)
    await join(machines.invite(name).encode(), folder)
    server.command = [
        sys.executable,
        "-m",
        "meshfold",
        "node",
        "api",
        f"--context={folder}/context.json",
        f"--listen=127.0.0.1:{server.port}",
    ]
    await server.start()


@pytest.mark.parametrize("kills", [2, pytest.param(50, marks=[pytest.mark.soak, pytest.mark.timeout(2400)])])
async def test_no_acknowledged_event_is_lost_or_repeated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kills: int
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    names = (f"api-{number}" for number in itertools.count())
    servers = [ServerProcess(tmp_path) for _ in range(2)]
    async with founded(tmp_path, "hub") as machines, contextlib.AsyncExitStack() as stack:
        async with machines.operator() as operator:
            token = await operator.tokens.create("client")
        for server in servers:
            stack.callback(server.kill)
            await replace(machines, server, next(names))
        nodes = [
            await stack.enter_async_context(ApiClient(f"http://127.0.0.1:{server.port}", token))
            for server in servers
        ]
        await nodes[0].submit(PATH, method="PUT", schema="int", retention="1d")
        await machines.join("office")
        handled: list[int] = []
        machines.nodes["office"].on(NUMBERS, name="handler", batch=1000)(
            lambda values: handled.extend(values)
        )
        clients = Clients(nodes)
        async with asyncio.TaskGroup() as tasks:
            publishing, *readers = (
                tasks.create_task(work()) for work in (clients.publish, clients.follow, clients.consume)
            )
            for _ in range(kills):
                goal = len(clients.acknowledged) + 20
                await until(lambda goal=goal: len(clients.acknowledged) > goal)
                await replace(machines, random.choice(servers), next(names))
            clients.is_publishing = False
            await publishing
            expected = clients.acknowledged
            await until(lambda: handled[-1] == clients.followed[-1] == expected[-1])
            await until(lambda: len({value for value, _ in clients.fetched}) == len(expected))
            for reader in readers:
                reader.cancel()
        stored = [event.value for event in await machines.nodes["office"].history(NUMBERS)]
        sys.stdout.write(f"{len(expected)} events, {clients.interrupted} interrupted requests\n")
        assert stored == handled == clients.followed == expected
        assert set(clients.fetched.values()) == {1}
