"""The apps that read: the office, which writes the table and collects all results, the other site,
and a visitor.
"""

import asyncio
import contextlib
from typing import Any

from meshfold.core import Event, Taint
from meshfold.core.errors import MeshfoldError
from meshfold.mesh import Node, Publisher
from meshfold_core.concurrency.tasks import first_of
from testing.tests.life import records
from testing.tests.life.gateway import RETENTION_BYTES
from testing.tests.life.model.history import (
    ALARMS,
    BALANCE,
    PIPELINE,
    QUEUE,
    SITE,
    SUMMARIES,
    TABLE,
    TOTALS,
    Handled,
    Limit,
    Read,
)
from testing.tests.life.records import COUNTS, LIMITS, READINGS, Reading, Result, results_of
from testing.tests.life.window_counts import record_update
from testing.tests.life.world import POLL_S, World


async def office(world: World, node: Node, stop: asyncio.Event) -> None:
    parts = world.layout.parts
    loops = []
    for consumer in (SUMMARIES, ALARMS, TOTALS, QUEUE, PIPELINE, BALANCE):
        if consumer in parts:
            _record_results(world, node, consumer)
    if (counts := world.history.windows.get(SUMMARIES)) is not None:

        @node.on(COUNTS, name="results/counts", provisional=True)
        async def record(event: Event[int]) -> None:
            record_update(counts, event)

    if TABLE in parts:
        loops.append(_write_rows(world, node, TABLE, None))
    if SUMMARIES in parts or TOTALS in parts:
        loops.append(_publish_limits(world, node))
    await first_of(stop.wait(), *loops)


async def head_office(world: World, site: str, node: Node, stop: asyncio.Event) -> None:
    """Read the readings of the plant at the other site."""
    await first_of(stop.wait(), _write_rows(world, node, SITE, site))


async def visitor(world: World, node: Node, stop: asyncio.Event) -> None:
    """Look at the readings, for as long as that works."""

    def look(event: Event[Reading]) -> None:
        world.history.reads.append(Read(world.now(), node.name, event.value.number))

    readings = READINGS[world.releases[node.name].schema]
    node.bridge.graph.observe(readings, look)
    node.bridge.read(readings, since="last")
    await stop.wait()


def _record_results(world: World, node: Node, consumer: str) -> None:
    @node.on(results_of(consumer), name=f"results/{consumer}")
    async def record(event: Event[Any]) -> None:
        _record_result(world, consumer, event)


def _record_result(world: World, consumer: str, event: Event[Result]) -> None:
    result = event.value
    world.history.handled.append(
        Handled(
            world.now(),
            consumer,
            result.reading,
            result.grams,
            _source_of(event),
            event.seq,
            result.limit,
            result.revision,
            result.has_alarms,
            event.time,
            Taint.STATE_RECOMPUTED in event.taints,
        )
    )


def _source_of(event: Event[Any]) -> str:
    return f"{event.producer!r} {event.incarnation!r}"


async def _write_rows(world: World, node: Node, consumer: str, site: str | None) -> None:
    async def insert(event: Event[Reading]) -> None:
        reading = event.value
        world.history.reads.append(Read(world.now(), node.name, reading.number))
        await world.call_service(consumer, reading)
        world.add_row(consumer, reading)

    readings = READINGS[world.releases[node.name].schema]
    handler = node.on(readings if site is None else readings.at_site(site), name=consumer)(insert)

    def record_losses() -> None:
        counters = handler.counters
        letters = {"dead_letters": count} if (count := counters.get("dead_letters")) else {}
        world.history.losses[consumer, node.incarnation] = counters["dropped"] | letters

    try:
        while True:
            await asyncio.sleep(POLL_S)
            record_losses()
    finally:
        record_losses()


async def _publish_limits(world: World, node: Node) -> None:
    bridge: Publisher = node.bridge.share(
        LIMITS.with_options(retention="forever", retention_bytes=RETENTION_BYTES)
    )
    limits = world.history.limits
    while True:
        if len(limits) < world.limits:
            limit = Limit(world.now(), 100 * (len(limits) + 1))
            limits.append(limit)
            limit.time_ns = node.bridge.graph.publish(LIMITS, records.Limit(limit.grams)).time
            with contextlib.suppress(MeshfoldError):
                await bridge.reached("broker")
                limit.durable_at = world.now()
        await asyncio.sleep(POLL_S)
