"""Where streams start by default, when they stop skipping earlier events, and which cursors they accept."""

import contextlib

import pytest

import meshfold as mf
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

DAYS = mf.route("meter/line/days", int, retention="1d")
LEVEL = mf.route("meter/line/level", int)


async def publish(meter: mf.Node, *times: int) -> None:
    """Store one batch, whose values are their event times."""
    bridge = meter.bridge.share(DAYS)
    meter.bridge.graph.publish_many(DAYS, list(times), times=list(times))
    await bridge.reached("broker")


async def read(node: mf.Node, cursor: str | None) -> tuple[list[int], str]:
    values: list[int] = []
    async with contextlib.aclosing(node.stream(DAYS, since=3, batches=True, cursor=cursor)) as batches:
        async for batch in batches:
            values += (event.value for event in batch.events)
            if batch.caught_up:
                break
    return values, batch.cursor


async def test_streams_start_now_and_get_late_uploads_once_caught_up(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    meter, office = await mesh.start("meter", "office")
    await publish(meter, 1, 4, 2, 8, 9, 1)
    await mesh.advance(1)
    with (
        office.stream(DAYS) as events,
        office.pipe(DAYS).stream() as piped,
        office.stream(DAYS, since=3) as later,
    ):
        values, cursor = await read(office, None)
        await mesh.advance(1)
        await publish(meter, 2)
        await mesh.advance(1)
        assert [event.value for event in events.blocking(0)] == list(piped.blocking(0)) == [2]
        values += (await read(office, cursor))[0]
        assert [event.value for event in later.blocking(0)] == values == [4, 8, 9, 2]
    await mesh.advance(3)
    assert not (await mesh.status()).problems

    with pytest.raises(WiringError, match="not a cursor"):
        await office.history(DAYS, since=3, cursor=cursor)
    with pytest.raises(WiringError, match="not a cursor"):
        await read(office, (await office.history(DAYS, since=3, limit=1)).cursor)


async def test_a_position_needs_stored_events(simulated_mesh: SimulatedMesh) -> None:
    office = await simulated_mesh.start("office")
    with pytest.raises(WiringError, match="since= does not apply"):
        office.stream(LEVEL, since="first")
    for pipeline in (office.pipe(LEVEL), office.bridge.graph.pipe(DAYS)):
        with pytest.raises(WiringError, match="since= does not apply"):
            pipeline.stream(since="first")
