"""Checks that the keys or partitions of a source have separate watermarks."""

import time
from collections.abc import Awaitable, Callable

import meshfold as mf
from meshfold.connectors import Source
from meshfold_connectors.conformance.harness import NUMBERS, WAIT_S, Harness, until

SUMS = mf.route("gateway/line/sums", float, retention="1h")


async def check_slower_origin(
    bench: Harness, source: Source, send: Callable[[int, int, int], Awaitable[None]]
) -> None:
    """Check that a total waits for it. `send` takes the origin 0 or 1, a value, and a time in ms."""
    readings = bench.collect(NUMBERS)
    sums = bench.collect(SUMS)

    async def deliver(origin: int, value: int, time_ms: int) -> None:
        await send(origin, value, time_ms)
        await until(lambda: any(event.value == value for event in readings))

    async with bench.gateway(source) as (node, run):
        node.pipe(NUMBERS).key_by(lambda _: "all").tumbling_window("1s", aggregate=mf.sum_()).into(SUMS)
        await run.ready(WAIT_S)
        # Times before the connection would be a backlog, for which windows wait anyway.
        start_ms = (int(time.time()) + 2) * 1000
        for origin, value, after_ms in ((0, 1, 100), (1, 2, 200), (0, 8, 9000), (1, 4, 300), (1, 16, 9000)):
            await deliver(origin, value, start_ms + after_ms)
        await until(lambda: any(event.value for event in sums))
    assert [(event.value, "STATE_PARTIAL" in event.taints) for event in sums if event.value] == [(7, False)]
