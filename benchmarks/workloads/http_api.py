"""Batches of 100 records through the HTTP API, beside a Starlette endpoint that publishes with nats-py.

The CPU time is that of the servers, the broker and the voter, without the client.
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
from benchmarks.workloads.kiln import Reading, reading
from meshfold.connectors import HttpApi

__all__ = ("measure",)

RECORDS: Final = 100
WARM_UP: Final = 5
READINGS: Final = mf.route("api/kiln/readings", Reading, retention="1d")


class Ours(Member):
    """An API node."""

    async def serve(self) -> str:
        await self.node.bridge.append(READINGS, [])
        self._serving = HttpApi("127.0.0.1:0").serving(self.node)
        return f"{await self._serving.__aenter__()}/v1/routes/{READINGS.text}/events"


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

        app = Starlette(routes=[Route("/{unit}", publish, methods=["POST"])])
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._task = asyncio.create_task(
            uvicorn.Server(uvicorn.Config(app, log_level="error")).serve([listener])
        )
        return f"http://127.0.0.1:{listener.getsockname()[1]}"


def _publish(bench: Bench, name: str, url: str, token: str, batches: int) -> Usage:
    events = [{"key": value.machine, "value": vars(value)} for value in map(reading, range(RECORDS))]
    with httpx.Client(
        headers={"Authorization": f"Bearer {token}"}, trust_env=False, timeout=WAIT_S
    ) as client:

        def send(numbers: range) -> None:
            for number in numbers:
                body = {"events": events, "producer": "kiln", "sequence": 1 + number * RECORDS}
                client.post(url, json=body).raise_for_status()

        send(range(WARM_UP))
        with bench.measuring(f"http-api-{name}") as usage:
            send(range(WARM_UP, WARM_UP + batches))
    return usage


def measure(*, quick: bool) -> list[Comparison]:
    """Measure the cost of a batch. The peer sends one message for each record, or one for the batch."""
    batches = 2 if quick else 200
    with Bench() as bench:
        url = bench.member("api", Ours).call("serve")
        with bench.mesh().node("operator") as operator:
            token = operator.tokens.create("kiln").result()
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
