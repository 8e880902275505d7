"""A fleet that publishes once a minute, through `status`, a retirement, a key rotation and a lost leader."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from typing import Any, Final, NamedTuple

import meshfold as mf
from mesh.tests.support.light_devices import LightDevice, LightFleet
from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh
from meshfold_core.concurrency.tasks import Subtasks

__all__ = ("GRACE", "RULES", "VOTERS", "FleetTotals", "run_fleet")

KWH: Final = mf.route("{meter}/power/kwh", int, retention="7d")
TOTALS: Final = mf.route("office/power/totals", int, retention="7d")
VOTERS: Final = ("v1", "v2", "v3")
GRACE: Final = "30d"
RULES: Final = """
roles.meter = { publishes = ["{self}/power/kwh"], offline_max = "30d" }
roles.office = { reads = ["*/power/kwh"], reads_since = 2020-01-01 }
nodes = { meter = ["meter-*"], office = ["office"] }
"""
MINUTES: Final = 10
MINUTE_NS: Final = 60 * 10**9
#: The meters that are real nodes. The others are light devices.
NODES: Final = 4


class FleetTotals(NamedTuple):
    """The sum of each minute: of what was published, and according to the pipeline."""

    published: dict[int, int]
    computed: dict[int, int]
    taints: set[str]


async def _office(node: mf.Node, stop: asyncio.Event) -> None:
    fleet = node.pipe(KWH).key_by(lambda _: "fleet")
    fleet.tumbling_window("1m", aggregate=mf.sum_()).into(TOTALS, name="totals")


async def run_fleet(
    mesh: SimulatedMesh, devices: int, on_phase: Callable[[str, str], object] = lambda *_: None
) -> FleetTotals:
    """Run the fleet in a mesh with `RULES`, `VOTERS` and `GRACE`.

    :param on_phase: called with the name of each minute, and with that of the leader at its start
    """
    office = await mesh.start(_office)

    def leader() -> str:
        name = parts_of(office).voter.log_status().leader
        assert name is not None
        return name

    on_phase("joining", leader())
    nodes = [await mesh.start(f"meter-{number}") for number in range(NODES)]
    for node in nodes:
        node.bridge.share(KWH.of(node.name))
    fleet = LightFleet(mesh, VOTERS[0])
    await fleet.start((f"meter-{number}" for number in range(NODES, devices)), KWH)
    published = Counter[int]()

    async def publish(number: int, device: LightDevice) -> None:
        await device.beat()
        time_ns = await device.publish(number)
        published[time_ns // MINUTE_NS] += number

    async def pass_minute(step: Callable[[int, LightDevice], Coroutine[Any, Any, None]]) -> None:
        """The devices take turns, in the first 50 seconds."""
        async with Subtasks() as tasks:
            started = []
            for number, device in enumerate(fleet.devices):
                await asyncio.sleep(50 / len(fleet.devices))
                started.append(tasks.start(step(number, device)))
            for task in started:
                await task

    async def operate(phase: str) -> None:
        await mesh.advance(15)
        if phase == "status":
            status = await mesh.status()
            assert not status.problems, status.problems[:3]
            assert len(status.nodes) == devices + len(VOTERS) + 1
            assert len((await mesh.command("node ls --json")).json["nodes"]) > devices
        elif phase == "retirement":
            await mesh.stop(retired := nodes.pop(0))
            await mesh.command(f"node retire {retired.name} --nothing-unsent")
        elif phase == "key rotation":
            await mesh.command("key rotate 'read.logical.>'")
        elif phase == "loss of the leader":
            mesh.kill(leader())

    phases = {1: "status", 2: "retirement", 4: "key rotation", 6: "loss of the leader"}
    for minute in range(MINUTES):
        await mesh.advance((MINUTE_NS - time.time_ns() % MINUTE_NS) / 1e9 + 1)
        on_phase(phase := phases.get(minute, "ordinary minute"), leader())
        for node in nodes:
            event = await node.publish(KWH.of(node.name), 1, until="broker", timeout=25)
            published[event.time // MINUTE_NS] += 1
        await asyncio.gather(pass_minute(publish), operate(phase))

    async def finish(number: int, device: LightDevice) -> None:
        await device.beat()
        await device.report_progress()

    await mesh.advance((MINUTE_NS - time.time_ns() % MINUTE_NS) / 1e9 + 1)
    await pass_minute(finish)
    await mesh.advance(30)
    on_phase("end", leader())
    totals = [event for event in await office.history(TOTALS) if not event.provisional]
    computed = {event.time // MINUTE_NS: event.value for event in totals}
    # A total cannot name thousands of events as its parents.
    taints = {taint for event in totals for taint in event.taints} - {"LINEAGE_TRUNCATED"}
    return FleetTotals(dict(published), computed, taints)
