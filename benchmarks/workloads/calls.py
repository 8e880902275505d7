"""`Node.call` with a record in each direction, beside `request` of nats-py."""

import asyncio
import json
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Final

import nats
from nats.aio.msg import Msg

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, Role, Usage
from benchmarks.workloads.kiln import Reading, reading

__all__ = ("measure",)

IN_FLIGHT: Final = 60


@dataclass
class Verdict:
    """The response."""

    machine: str
    batch: int
    passed: bool
    margin: float
    grade: str
    advice: str


CHECK: Final = mf.call("quality/kiln/check", Reading, Verdict)


async def _check(value: Reading) -> Verdict:
    margin = 900 - value.celsius
    return Verdict(value.machine, value.batch, margin > 0, margin, "A", "hold")


class _Caller(ABC):
    @abstractmethod
    async def check(self, value: Reading) -> Verdict:
        """Make one call."""

    async def run(self, rounds: int) -> None:
        async def repeat(value: Reading) -> None:
            for _ in range(rounds):
                assert (await self.check(value)).machine == value.machine

        await asyncio.gather(*(repeat(reading(number)) for number in range(IN_FLIGHT)))


class Ours(Member, _Caller):
    """Serves or calls."""

    async def serve(self) -> None:
        await self.node.serve(CHECK)(_check).ready(WAIT_S)

    async def check(self, value: Reading) -> Verdict:
        return await self.node.call(CHECK, value)


class Peer(_Caller):
    """Serves or calls, with JSON and without encryption."""

    async def connect(self, url: str) -> None:
        self._client = await nats.connect(url)

    async def serve(self) -> None:
        async def respond(message: Msg) -> None:
            verdict = await _check(Reading(**json.loads(message.data)))
            await message.respond(json.dumps(vars(verdict)).encode())

        await self._client.subscribe("check", cb=respond)
        await self._client.flush()

    async def check(self, value: Reading) -> Verdict:
        response = await self._client.request("check", json.dumps(vars(value)).encode(), WAIT_S)
        return Verdict(**json.loads(response.data))


def _run(bench: Bench, name: str, server: Role, caller: Role, rounds: int) -> Usage:
    server.call("serve")
    caller.call("run", 5)
    with bench.measuring(f"calls-{name}") as usage:
        caller.call("run", rounds)
    return usage


def measure(*, quick: bool) -> list[Comparison]:
    """Measure the cost of a call in all processes."""
    rounds = 1 if quick else 1000
    with Bench() as bench:
        ours = _run(bench, "meshfold", bench.member("quality", Ours), bench.member("kiln", Ours), rounds)
    with Bench() as bench:
        url = bench.plain_broker()
        server, caller = (bench.role(name, Peer) for name in ("quality", "kiln"))
        for role in (server, caller):
            role.call("connect", url)
        theirs = _run(bench, "nats-py", server, caller, rounds)
    calls = rounds * IN_FLIGHT
    return [
        Comparison(
            "call: network", "B/call", ours.network_bytes / calls, "nats-py", theirs.network_bytes / calls
        ),
        Comparison(
            "call, 60 in flight: CPU", "µs/call", ours.us_each(calls), "nats-py", theirs.us_each(calls)
        ),
    ]
