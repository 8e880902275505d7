"""Requests and single events between two processes, in rounds that alternate with other libraries;
and a broker restart.
"""

import asyncio
import contextlib
import json
import os
import signal
import socket
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Final

from benchmarks.links import LINKS, SETTING, WAIT_S, Link, Setup
from benchmarks.reference import ROOT, Result
from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_mesh.member.enrolment.local_enrolment import grant_locally
from meshfold_mesh.node.local_mesh import LocalMesh

__all__ = ("run_latency",)

ROUNDS: Final = 9
REQUESTS: Final = 300
IN_FLIGHT: Final = 60
#: Events of a round, and the seconds between two.
#: The longer the pause, the colder the caches of the processor.
SINGLE_EVENTS: Final = 50
APART_S: Final = 0.01
#: The broker is away for this time, while so many events are published each second.
OUTAGE_S: Final = 20.0
OUTAGE_RATE_HZ: Final = 2000

#: Returns how long each of the next so many events took to the second process, in ns;
#: fewer if some do not arrive.
_Collect = Callable[[int], Awaitable[list[int]]]


async def _request_us(link: Link, collect: _Collect) -> float:
    took_s: list[float] = []
    for _ in range(REQUESTS):
        begun_s = time.perf_counter()
        await link.request()
        took_s.append(time.perf_counter() - begun_s)
    return median(took_s) * 1e6


async def _request_rate(link: Link, collect: _Collect) -> float:
    each = REQUESTS // 10

    async def one_after_another() -> None:
        for _ in range(each):
            await link.request()

    begun_s = time.perf_counter()
    await asyncio.gather(*(one_after_another() for _ in range(IN_FLIGHT)))
    return IN_FLIGHT * each / (time.perf_counter() - begun_s)


async def _event_us(link: Link, collect: _Collect) -> float:
    for _ in range(SINGLE_EVENTS):
        await link.publish(time.monotonic_ns())
        await asyncio.sleep(APART_S)
    took_ns = await collect(SINGLE_EVENTS)
    if len(took_ns) != SINGLE_EVENTS:
        raise AssertionError(f"{len(took_ns)} of {SINGLE_EVENTS} events arrived")
    return median(took_ns) / 1e3


_CASES: Final = (
    ("request, median time", "us", _request_us),
    (f"requests, {IN_FLIGHT} in flight", "requests/s", _request_rate),
    ("event every 10 ms, median time", "us", _event_us),
)


@contextlib.asynccontextmanager
async def _linked(mesh: LocalMesh, names: list[str]) -> AsyncGenerator[tuple[dict[str, Link], _Collect]]:
    """Start the second process, and connect to it with each library."""
    assert mesh.context is not None
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    async with mesh.node("hub") as hub, contextlib.AsyncExitStack() as stack:
        links = {name: await stack.enter_async_context(LINKS[name](Setup(hub, port))) for name in names}
        program = "from benchmarks import links; links.main()"
        pipe = asyncio.subprocess.PIPE
        arguments = ("-c", program, str(mesh.context.path), str(port), *names)
        child = await asyncio.create_subprocess_exec(
            sys.executable, *arguments, cwd=ROOT, stdin=pipe, stdout=pipe, limit=1 << 24
        )
        lines = child.stdin
        answers = child.stdout
        assert lines is not None
        assert answers is not None

        async def collect(count: int) -> list[int]:
            took_ns = list[int]()
            end_s = time.monotonic() + WAIT_S
            while True:
                lines.write(b"\n")
                took_ns += json.loads(await answers.readline())
                if len(took_ns) >= count or time.monotonic() > end_s:
                    return took_ns
                await asyncio.sleep(APART_S)

        try:
            await collect(0)
            yield links, collect
        finally:
            lines.close()
            await child.communicate()


async def _compare(mesh: LocalMesh, names: list[str], rounds: int) -> list[Result]:
    results: list[Result] = []
    async with _linked(mesh, names) as (links, collect):
        for link in links.values():
            await _request_us(link, collect)
        for case, unit, measure in _CASES:
            measured = [
                {name: await measure(link, collect) for name, link in links.items()} for _ in range(rounds)
            ]
            ours = [round(by_link["meshfold"], 1) for by_link in measured]
            ratio = {
                name: round(median(by_link["meshfold"] / by_link[name] for by_link in measured), 4)
                for name in names[1:]
            }
            peer = {name: round(median(by_link[name] for by_link in measured), 1) for name in names[1:]}
            results.append(Result(case, unit, median(ours), min(ours), max(ours), ratio, rounds, peer))
    return results


async def _outage(mesh: LocalMesh, outage_s: float) -> Result:
    """Kill the broker in the middle of a stream, start it again, and count the events that never arrive."""
    async with _linked(mesh, ["meshfold"]) as (links, collect):

        async def publish(seconds: float) -> int:
            count = int(seconds * OUTAGE_RATE_HZ)
            begun_s = time.monotonic()
            for number in range(count):
                await links["meshfold"].publish(number)
                await asyncio.sleep(begun_s + number / OUTAGE_RATE_HZ - time.monotonic())
            return count

        assert mesh.server is not None
        publishing = asyncio.ensure_future(publish(outage_s + 1))
        await asyncio.sleep(0.25)
        os.kill(mesh.server.pid, signal.SIGKILL)
        await asyncio.sleep(outage_s)
        mesh.restart_server()
        count = await publishing
        lost = count - len(await collect(count))
    return Result.at_most(f"lost while the broker is away for {outage_s:g} s", "events", [lost], 0)


def run_latency(*, quick: bool = False, peers: bool = False) -> tuple[list[Result], list[str]]:
    """Measure. Return the results, and a line for each library that is not installed.

    :param quick: one round, and an outage of a second
    :param peers: also measure nats-py and zenoh
    """
    names = list(LINKS) if peers else ["meshfold"]
    missing = list[str]()
    if peers and find_spec("zenoh") is None:
        names.remove("zenoh")
        missing.append("zenoh is not measured: the package eclipse-zenoh is not installed")
    with tempfile.TemporaryDirectory() as folder, LocalMesh(Path(folder)) as mesh:
        assert mesh.context is not None
        now_ms = time.time_ns() // 1_000_000
        grant_locally(
            mesh.context, "hub", [Capability(Action.WRITE_REQUEST, SETTING.request.address)], now_ms
        )
        results = asyncio.run(_compare(mesh, names, 1 if quick else ROUNDS))
        return [*results, asyncio.run(_outage(mesh, 1.0 if quick else OUTAGE_S))], missing
