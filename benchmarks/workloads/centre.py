"""What a fleet costs its centre: the leading voter for each device, and the broker for each delivery."""

import asyncio
import resource
import time
from pathlib import Path
from typing import Any, Final

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, instances, on_the_beat
from benchmarks.workloads.kiln import Reading, reading
from meshfold_mesh.durable import DurableLog

__all__ = ("measure_joined_table", "measure_leader")

READINGS: Final = mf.route("{machine}/kiln/readings", Reading, retention="7d")
#: A thousand nodes do not fit on a small machine, so one node writes these for all.
SHARED_READINGS: Final = mf.route("plant/{machine}/readings", Reading, retention="7d")
LIMITS: Final = mf.route("plant/kiln/limits", float, retention="30d")


class Devices:
    """Nodes in one process. Each publishes one event a second, and they take turns."""

    def __init__(self) -> None:
        self._nodes: list[mf.Node] = []
        self._publishing: asyncio.Task[None] | None = None

    async def grow_to(self, devices: int, context: Path) -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
        if self._publishing is not None:
            self._publishing.cancel()
        while len(self._nodes) < devices:
            node = await mf.Node.open(f"m-{len(self._nodes)}", context=context).__aenter__()
            await node.publish(READINGS.of(node.name), reading(0), until="broker", timeout=WAIT_S)
            self._nodes.append(node)
        self._publishing = asyncio.create_task(on_the_beat(devices, 3600, self._publish))

    def _publish(self, turn: int) -> None:
        node = self._nodes[turn % len(self._nodes)]
        node.publish(READINGS.of(node.name), reading(turn))


def measure_leader(*, quick: bool) -> list[Comparison]:
    """Measure the voter with 50 and with 200 devices."""
    # A new ledger saves more often at first, and then twice a minute.
    sizes, warm_s, seconds = ((2, 4), 0, 2) if quick else ((50, 200), 35, 60)
    rates: list[float] = []
    resident_bytes: list[int] = []
    with Bench() as bench:
        context = bench.mesh().context
        assert context is not None
        devices = bench.role("devices", Devices)
        for size in sizes:
            devices.call("grow_to", size, context.path)
            time.sleep(warm_s)
            with bench.measuring(f"leader-{size}") as usage:
                time.sleep(seconds)
            rates.append(usage.processor_s["hub"] / usage.seconds * 1e6)
            resident_bytes.append(bench.resident_bytes("hub"))
    further_us = (rates[1] - rates[0]) / (sizes[1] - sizes[0])
    further_kb = (resident_bytes[1] - resident_bytes[0]) / (sizes[1] - sizes[0]) / 1e3
    return [
        *(
            Comparison(f"the leader with {size} devices", "us/s", us)
            for size, us in zip(sizes, rates, strict=True)
        ),
        Comparison("the leader, for each further device", "us/s", further_us),
        Comparison("its memory, for each further device", "kB", further_kb),
    ]


class Plant(Member):
    """Writes the table, and the routes of all devices."""

    async def send(self, devices: int, rounds: int) -> None:
        await self.node.publish(LIMITS, 900.0, until="broker", timeout=WAIT_S)
        routes = [SHARED_READINGS.of(f"m-{number}") for number in range(devices)]
        for turn in range(rounds):
            await asyncio.gather(
                *(self.node.publish(route, reading(turn), until="broker", timeout=WAIT_S) for route in routes)
            )


class Reader(Member):
    """Fetches entries as the task of a consumer does, and does not open them."""

    async def open(self, *, is_joined: bool = False) -> None:
        routes: list[mf.Route[Any]] = [SHARED_READINGS, LIMITS] if is_joined else [SHARED_READINGS]
        await self.node.history(LIMITS)
        (log,) = instances(DurableLog)
        self._entries = log.readers.entries(routes)
        await self._entries.open()

    async def open_joined(self) -> None:
        await self.open(is_joined=True)

    async def read(self, count: int) -> int:
        """Read at least so many entries and all that are stored, and return their number."""
        taken = 0
        while taken < count or not self._entries.caught_up:
            taken += await self._entries.poll() is not None
        return taken

    async def close(self) -> None:
        await self._entries.close()


def measure_joined_table(*, quick: bool) -> list[Comparison]:
    """Measure the broker while it delivers the backlog of a fleet, with and without a second route."""
    devices, rounds = (20, 2) if quick else (1000, 10)
    delivery_us: dict[str, float] = {}
    with Bench() as bench:
        plant = bench.member("plant", Plant)
        reader = bench.member("office", Reader)
        plant.call("send", devices, rounds)
        bench.kill("plant", plant)
        for method in ("open", "open_joined"):
            reader.call(method)
            with bench.measuring(f"joined-table-{method}") as usage:
                entries = reader.call("read", devices * rounds)
            reader.call("close")
            delivery_us[method] = usage.processor_s["broker"] / entries * 1e6
    case = "the broker delivers an entry, with a joined table"
    return [Comparison(case, "us", delivery_us["open_joined"], "without", delivery_us["open"])]
