"""Which versions of an event handlers and sinks get, and what `status` says about those that they skip."""

import asyncio
import re
import time
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.versions import replace, withdraw
from meshfold.core.errors import Rejected, WiringError
from meshfold.testing import SimulatedMesh, SimulatedSink

pytestmark = pytest.mark.slow

KWH = mf.route("meter/power/kwh", int, retention="30d")
HOUR = 3600 * 10**9
PLACES = [{}, {"failover": True}, {"partitions": 2}]


def handling(seen: list[Any], **options: Any) -> Any:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(KWH, **options)
        async def bill(event: mf.Event[int]) -> None:
            seen.append(event.value)

    return office_app


async def readings(mesh: SimulatedMesh, meter: mf.Node, *values: int) -> list[mf.Event[int]]:
    """Publish values with a key each, an hour apart."""
    start_ns = time.time_ns() - 24 * HOUR
    events = [
        await meter.publish(KWH, value, key=f"k{value}", time=start_ns + value * HOUR) for value in values
    ]
    await mesh.advance(5)
    return events


async def warnings(mesh: SimulatedMesh) -> list[str]:
    await mesh.advance(10)
    return [finding.line for finding in (await mesh.status()).findings if "corrections" in finding.text]


async def follow(mesh: SimulatedMesh, line: str) -> None:
    (command,) = re.findall("`meshfold (.*?)`", line)
    await mesh.command(f"{command} --yes")
    await mesh.advance(10)


@pytest.mark.parametrize("options", [*PLACES, {"partitions": 2, "key_by": lambda value: value % 2}])
async def test_a_handler_skips_corrections_until_the_rewind_that_status_names(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    mesh = simulated_mesh
    seen: list[int] = []
    meter, _ = await mesh.start("meter", handling(seen, **options))
    _, second, third, _ = await readings(mesh, meter, 1, 2, 3, 4)
    replace(meter.bridge.graph, replace(meter.bridge.graph, second, 12), 22)
    withdraw(meter.bridge.graph, third)
    await mesh.advance(5)
    await mesh.restart("office")
    (line,) = await warnings(mesh)
    assert sorted(seen) == [1, 2, 3, 4]
    assert "the handler bill has outdated values, because it skips corrections: 3" in line
    assert not (await mesh.status()).problems
    seen.clear()
    await follow(mesh, line)
    assert sorted(seen) == [4, 22]
    assert not await warnings(mesh)
    replace(meter.bridge.graph, second, 32)
    assert await warnings(mesh)
    assert sorted(seen) == [4, 22]


@pytest.mark.parametrize("asks", [True, False])
async def test_the_warning_ends_when_a_handler_asks_or_declines(
    simulated_mesh: SimulatedMesh, asks: bool
) -> None:
    mesh = simulated_mesh
    seen: list[int | None] = []
    meter, _ = await mesh.start("meter", handling(seen))
    (first,) = await readings(mesh, meter, 1)
    second = replace(meter.bridge.graph, first, 2)
    assert await warnings(mesh)
    await mesh.restart("office", handling(seen, corrections=asks))
    withdraw(meter.bridge.graph, replace(meter.bridge.graph, second, 3))
    assert not await warnings(mesh)
    assert seen == ([1, 3, None] if asks else [1])


@pytest.mark.parametrize("options", [*PLACES, {"corrections": True}])
async def test_a_new_handler_gets_the_current_content(
    simulated_mesh: SimulatedMesh, options: dict[str, Any]
) -> None:
    mesh = simulated_mesh
    seen: list[int] = []
    meter = await mesh.start("meter")
    first, second, _ = await readings(mesh, meter, 1, 2, 3)
    replace(meter.bridge.graph, first, 11)
    withdraw(meter.bridge.graph, second)
    await mesh.advance(5)
    await mesh.start(handling(seen, **options))
    assert not await warnings(mesh)
    assert sorted(seen) == [3, 11]


async def test_a_restart_within_the_backlog_sends_no_second_version(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    seen: list[int] = []

    async def stuck_app(node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(KWH)
        async def bill(value: int) -> None:
            if value != 1:
                await asyncio.Future()
            seen.append(value)

    meter = await mesh.start("meter")
    first, second = await readings(mesh, meter, 1, 2)
    replace(meter.bridge.graph, second, 12)
    await mesh.advance(5)
    await mesh.start(("office", stuck_app))
    await mesh.advance(5)
    mesh.kill("office")
    replace(meter.bridge.graph, first, 11)
    await mesh.advance(5)
    await mesh.start(handling(seen))
    assert await warnings(mesh)
    assert seen == [1, 12]


@pytest.mark.parametrize("restarts", [False, True])
async def test_no_version_follows_a_newer_one(simulated_mesh: SimulatedMesh, restarts: bool) -> None:
    mesh = simulated_mesh
    seen: list[int] = []
    meter, _ = await mesh.start("meter", handling(seen, corrections=True))
    (first,) = await readings(mesh, meter, 1)
    meter.bridge.graph.publish(KWH, 3, time=first.time, key=first.key, _replaces=(first.id, 2**62))
    await mesh.advance(5)
    if restarts:
        await mesh.restart("office")
    assert replace(meter.bridge.graph, first, 2).version < 2**62
    await readings(mesh, meter, 4)
    assert seen == [1, 3, 4]


async def test_a_correction_ends_the_dead_letter_of_its_first_version(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    handlers: list[Any] = []

    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(KWH, corrections=True)
        async def bill(event: mf.Event[int]) -> None:
            if event.value < 10:
                raise Rejected("it is too low")

        handlers.append(bill)

    meter, _ = await mesh.start("meter", office_app)
    first, _ = await readings(mesh, meter, 1, 2)
    assert handlers[0].counters["dead_letters"] == 2
    replace(meter.bridge.graph, first, 11)
    await mesh.advance(5)
    assert (handlers[0].counters["dead_letters"], handlers[0].counters["handled"]) == (1, 1)


async def test_a_sink_gets_corrections_if_it_applies_them_or_asks(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    table, topic, asking = (SimulatedSink() for _ in range(3))

    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.sink("table", table.connector(), of=KWH)
        node.sink("topic", topic.connector(applies_corrections=False), of=KWH)
        node.sink("asking", asking.connector(applies_corrections=False), of=KWH, corrections=True)

    meter, _ = await mesh.start("meter", office_app)
    first, second, _ = await readings(mesh, meter, 1, 2, 3)
    replace(meter.bridge.graph, first, 11)
    withdraw(meter.bridge.graph, second)
    await mesh.advance(1)
    await readings(mesh, meter, 4)
    mesh.kill("office")
    await mesh.start("office")
    (line,) = await warnings(mesh)
    assert "the sink topic" in line
    assert (table.values, topic.values, asking.values) == ([11, 3, 4], [1, 2, 3, 4], [1, 2, 3, 11, None, 4])
    await follow(mesh, line)
    await mesh.command("consumer rewind table --yes")
    assert not await warnings(mesh)
    assert (table.values, topic.values[4:]) == ([11, 3, 4], [3, 11, None, 4])


async def test_a_handler_that_could_not_apply_corrections_cannot_ask(simulated_mesh: SimulatedMesh) -> None:
    def of_values(value: int) -> None: ...

    def of_events(event: mf.Event[int]) -> None: ...

    node = await simulated_mesh.start("meter")
    with pytest.raises(WiringError, match="takes values"):
        node.on(KWH, corrections=True)(of_values)
    with pytest.raises(WiringError, match="another partition"):
        node.on(KWH, corrections=True, partitions=2, key_by=str)(of_events)
    with pytest.raises(WiringError, match="does not store"):
        node.on(mf.route("meter/power/live", int), corrections=True)(of_events)
    with pytest.raises(WiringError, match="True or False"):
        node.on(KWH, corrections="yes")(of_events)
