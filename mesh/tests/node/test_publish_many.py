"""`Node.publish_many` stores any number of values, with the guarantees of `publish`."""

import asyncio
from collections.abc import Awaitable
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import meshfold as mf
from meshfold.core.errors import EncodeError, TransportTimeout, WiringError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.writing import sealing_queue
from meshfold_mesh.live import send_queue
from meshfold_mesh.node.value_batch import PART_EVENTS

pytestmark = pytest.mark.slow

STORED = mf.route("depot/taxi/stored", int, retention="7d")
COPIES = mf.route("depot/taxi/copies", int, retention="7d")
LIVE = mf.route("depot/taxi/live", int)
NOON = datetime(2026, 1, 7, 12, tzinfo=UTC)
NOON_NS = int(NOON.timestamp()) * 10**9


async def test_columns_are_stored_in_call_order_with_times_and_keys(simulated_mesh: SimulatedMesh) -> None:
    depot = await simulated_mesh.start("depot")
    table = pd.DataFrame({"value": [1, 2], "key": ["a", "b"], "time": [NOON, NOON]}, index=[9, 4])
    local = table["time"].dt.tz_convert("Europe/Oslo")
    calls: list[Awaitable[object]] = [
        depot.publish_many(STORED, table["value"], times=local, keys=table["key"]),
        depot.publish_many(STORED, np.array([3]), times=np.array([NOON_NS]), keys=np.array(["c"])),
        depot.publish(STORED, 4, time=NOON),
        depot.publish_many(STORED, iter([5, 6]), times=[NOON, pd.Timestamp(NOON)], keys=[None, UUID(int=0)]),
        depot.publish_many(STORED, pa.array([7]), times=pa.array([NOON]), until="broker"),
        depot.publish_many(STORED, [], times=[], keys=[]),
    ]
    results = [await call for call in calls]
    assert results[:2] + results[3:] == [2, 1, 2, 1, 0]
    events = await depot.history(STORED)
    assert [(event.seq, event.value, event.time) for event in events] == [
        (n, n, NOON_NS) for n in range(1, 8)
    ]
    assert [event.key for event in events] == ["a", "b", "c", None, None, str(UUID(int=0)), None]


async def test_the_rows_of_an_array_and_the_batches_of_a_table_are_values(
    simulated_mesh: SimulatedMesh,
) -> None:
    depot = await simulated_mesh.start("depot")
    batch = pa.record_batch({"id": [1, 2, 3]})
    tables = mf.route("depot/taxi/tables", mf.Schema.arrow(batch.schema))
    points = mf.route("depot/taxi/points", mf.Schema.numpy("float64", (3,)))
    assert await depot.publish_many(tables, pa.Table.from_batches([batch, batch])) == 2
    assert await depot.publish_many(points, np.zeros((4, 3))) == 4


async def test_a_batch_that_exceeds_the_queue_survives_an_outage_and_a_crash(
    simulated_mesh: SimulatedMesh,
) -> None:
    depot = await simulated_mesh.start("depot")
    count = sealing_queue.TAP_EVENTS_MAX + 1
    await depot.publish_many(STORED, [-1], until="broker")
    with simulated_mesh.disconnect(depot):
        assert await depot.publish_many(STORED, np.arange(count)) == count
        simulated_mesh.kill(depot)
    depot = await simulated_mesh.start("depot")
    await simulated_mesh.advance(30)
    assert [event.value for event in await depot.history(STORED)] == list(range(-1, count))


async def test_a_large_batch_on_a_live_route_waits_until_its_parts_are_sent(
    simulated_mesh: SimulatedMesh,
) -> None:
    depot, office = await simulated_mesh.start("depot", "office")
    await depot.bridge.share(LIVE).ready()
    subscriber = await office.bridge.read(LIVE).ready()
    count = 2 * send_queue.TAP_EVENTS_MAX
    await depot.publish_many(LIVE, range(count))
    await simulated_mesh.until(lambda: subscriber.counters["delivered"] == count)
    with simulated_mesh.disconnect(depot):
        await simulated_mesh.advance(30)
        with pytest.raises(TransportTimeout, match=f"the first {PART_EVENTS} of {count} values"):
            await depot.publish_many(LIVE, range(count), timeout=2)


async def test_it_waits_for_a_full_queue_without_blocking_the_event_loop(
    simulated_mesh: SimulatedMesh,
) -> None:
    depot = await simulated_mesh.start("depot")
    with depot.bridge.graph.stream(STORED, capacity=4, overflow="block") as stream:
        reply = asyncio.ensure_future(depot.publish_many(STORED, range(50)))
        await simulated_mesh.advance(1)
        assert not reply.done()
        assert [(await anext(stream)).value for _ in range(50)] == list(range(50))
        assert await reply == 50


async def test_the_events_inherit_from_the_input_of_a_handler(simulated_mesh: SimulatedMesh) -> None:
    depot = await simulated_mesh.start("depot")

    @depot.on(STORED)
    async def in_the_loop(value: int) -> None:
        await depot.publish_many(COPIES, [1, 2], keys=["a", "b"])

    @depot.on(STORED)
    def in_a_thread(value: int) -> None:
        depot.publish_many(COPIES, [3]).result()

    cause = await depot.publish(
        STORED, 0, taints=["TRUST_UNVERIFIED"], labels=["personal"], correlation="trip"
    )
    await simulated_mesh.advance(5)
    events = await depot.history(COPIES)
    assert sorted((event.value, event.key) for event in events) == [(1, "a"), (2, "b"), (3, None)]
    for event in events:
        assert (event.parents, event.taints) == ([cause.id], ["TRUST_UNVERIFIED"])
        assert (event.labels, event.correlation) == (["personal"], "trip")


async def test_an_invalid_argument_publishes_nothing(simulated_mesh: SimulatedMesh) -> None:
    depot = await simulated_mesh.start("depot")
    naive = pd.to_datetime(["2026-01-07"])
    cases: list[tuple[Any, dict[str, Any], str]] = [
        ([*range(PART_EVENTS), "last"], {}, "last|str"),
        ([1, "last"], {"keys": [None, "a"]}, "last|str"),
        ([1], {"times": naive}, "no time zone"),
        ([1], {"times": naive.to_numpy()}, "no time zone"),
        ([1], {"times": pd.to_datetime([None], utc=True)}, "missing"),
        ([1], {"times": [1.5]}, "time zone"),
        ([1, 2], {"keys": ["a"]}, "2 values, but 1 keys"),
        ([1], {"keys": [7]}, "not a string"),
        ([1], {"keys": "a"}, "keys cannot be"),
        (pd.DataFrame({0: [1]}), {}, "one column"),
        (1, {}, "values cannot be"),
    ]
    for values, options, message in cases:
        with pytest.raises((EncodeError, WiringError), match=message):
            await depot.publish_many(STORED, values, **options)
    assert depot.bridge.graph.flow.published(STORED) == 0
