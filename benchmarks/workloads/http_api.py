"""Publishing and reading through the HTTP API, beside Starlette endpoints that use nats-py.

The CPU time never includes that of the client.
"""

import asyncio
import json
import socket
from typing import Final

import httpx
import nats
import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, Usage
from benchmarks.workloads.history import BATCH, Plant
from benchmarks.workloads.history import READINGS as STORED
from benchmarks.workloads.kiln import Reading, reading
from meshfold.connectors import HttpApi

__all__ = ("measure", "measure_pages")

RECORDS: Final = 100
WARM_UP: Final = 5
#: The events of a small page, and of a large one.
PAGES: Final = (1, 1000)
READINGS: Final = mf.route("api/kiln/readings", Reading, retention="1d")


class Ours(Member):
    """An API node."""

    async def serve(self, route: str = READINGS.text) -> str:
        await self.node.bridge.append(READINGS, [])
        self._serving = HttpApi("127.0.0.1:0").serving(self.node)
        return f"{await self._serving.__aenter__()}/v1/routes/{route}/events"


class Peer:
    """Publishes without authentication, validation or encryption, and waits for the acknowledgements."""

    async def serve(self, url: str) -> str:
        stream = (await nats.connect(url)).jetstream(timeout=WAIT_S)
        await stream.add_stream(name="readings", subjects=["readings"])

        async def publish(request: Request) -> JSONResponse:
            events = (await request.json())["events"]
            messages = events if request.path_params["unit"] == "record" else [events]
            pending = [
                await stream.publish_async("readings", json.dumps(message).encode()) for message in messages
            ]
            return JSONResponse([(await ack).seq for ack in pending])

        async def read(request: Request) -> JSONResponse:
            message = await stream.get_last_msg("readings", "readings")
            events = json.loads(message.data or b"[]")
            return JSONResponse({"events": events[: int(request.query_params["limit"])]})

        app = Starlette(routes=[Route("/{unit}", publish, methods=["POST"]), Route("/{unit}", read)])
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._task = asyncio.create_task(
            uvicorn.Server(uvicorn.Config(app, log_level="error")).serve([listener])
        )
        return f"http://127.0.0.1:{listener.getsockname()[1]}"


def _events(count: int) -> list[dict[str, object]]:
    return [{"key": value.machine, "value": vars(value)} for value in map(reading, range(count))]


def _client(token: str) -> httpx.Client:
    return httpx.Client(headers={"Authorization": f"Bearer {token}"}, trust_env=False, timeout=WAIT_S)


def _token(bench: Bench) -> str:
    with bench.mesh().node("operator") as operator:
        return operator.tokens.create("kiln").result()


def _publish(bench: Bench, name: str, url: str, token: str, batches: int) -> Usage:
    events = _events(RECORDS)
    with _client(token) as client:

        def send(numbers: range) -> None:
            for number in numbers:
                body = {"events": events, "producer": "kiln", "sequence": 1 + number * RECORDS}
                client.post(url, json=body).raise_for_status()

        send(range(WARM_UP))
        with bench.measuring(f"http-api-{name}") as usage:
            send(range(WARM_UP, WARM_UP + batches))
    return usage


def measure(*, quick: bool) -> list[Comparison]:
    """Measure all processes. The peer sends one message for each record, or one for the batch."""
    batches = 2 if quick else 200
    with Bench() as bench:
        url = bench.member("api", Ours).call("serve")
        token = _token(bench)
        ours = _publish(bench, "meshfold", url, token, batches)
    with Bench() as bench:
        url = bench.role("api", Peer).call("serve", bench.plain_broker())
        each, whole = (_publish(bench, unit, f"{url}/{unit}", token, batches) for unit in ("record", "batch"))
    peer = "Starlette + nats-py"
    ours_us = ours.us_each(batches)
    return [
        Comparison("HTTP publish, 100 records: CPU", "µs/batch", ours_us, peer, each.us_each(batches)),
        Comparison(
            "the same, but the peer sends one message: CPU", "µs/batch", ours_us, peer, whole.us_each(batches)
        ),
        Comparison(
            "the same: a sequential client waits",
            "ms/batch",
            1e3 * ours.seconds / batches,
            peer,
            1e3 * whole.seconds / batches,
        ),
    ]


def _page_us(bench: Bench, url: str, token: str, limit: int, pages: int) -> float:
    with _client(token) as client:

        def read(count: int) -> None:
            for _ in range(count):
                assert len(client.get(url, params={"limit": limit}).json()["events"]) == limit

        read(WARM_UP)
        with bench.measuring(f"http-page-{limit}") as usage:
            read(pages)
    return usage.processor_s["api"] / pages * 1e6


def measure_pages(*, quick: bool) -> list[Comparison]:
    """Measure the server for the first page of a route. The peer reads one message of 1,000 records."""
    pages = 2 if quick else 30
    with Bench() as bench:
        bench.member("plant", Plant).call("fill", 0, BATCH if quick else 12 * BATCH)
        url = bench.member("api", Ours).call("serve", STORED.text)
        token = _token(bench)
        ours = [_page_us(bench, url, token, limit, pages) for limit in PAGES]
    with Bench() as bench:
        url = f"{bench.role('api', Peer).call('serve', bench.plain_broker())}/batch"
        with _client(token) as client:
            client.post(url, json={"events": _events(max(PAGES))}).raise_for_status()
        theirs = [_page_us(bench, url, token, limit, pages) for limit in PAGES]
    return [
        Comparison(f"HTTP page of {limit:,}: the server", "µs", our_us, "Starlette + nats-py", their_us)
        for limit, our_us, their_us in zip(PAGES, ours, theirs, strict=True)
    ]
