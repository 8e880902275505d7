"""The honest parties: two meters, and a centre that reads their fleet in every way."""

import asyncio
import re
import time
from collections import defaultdict
from typing import Any, Final

import meshfold as mf
from mesh.tests.support.node_parts import control_of
from meshfold.core import PayloadPolicy
from meshfold.testing import SimulatedMesh
from meshfold_core.concurrency.tasks import first_of
from meshfold_mesh.protocol.consumers import CONSUMER_LIST, ListTasks

CENTRE: Final = "centre"
METERS: Final = ("meter-1", "meter-2")
#: The names of the attacker's node, of its consumer, and of its site.
THIEF: Final = "thief"
LINE: Final = f"{THIEF}-line"
SHIP: Final = "ship"
#: An honest node, and its consumer, which the attacker may run as well if it is a runner.
RELAY: Final = "relay"
SHARED_LINE: Final = f"{THIEF}-relay"
#: The site of the meters if the attacker is another site.
FIELD: Final = "field"
CONSUMERS: Final = ("own-sums", "shared-totals", "running-sums", "recorder")
#: The handler of the lazy payloads.
PLOTTER: Final = "plotter"
WIDTH_S: Final = 4

LITRES: Final = mf.route("{meter}/flow/litres", int, retention="30d")
LEVEL: Final = mf.route("{meter}/tank/level", int, latest=True)
PULSE: Final = mf.route("{meter}/flow/pulse", int)
CURVE: Final = mf.route("{meter}/flow/curve", str, retention="30d", lazy_bytes=100)
SUMS: Final = mf.route("centre/flow/sums", int, retention="30d")
TOTALS: Final = mf.route("centre/flow/totals", int, retention="30d")
RUNNING: Final = mf.route("centre/flow/running", int, retention="30d")
DOUBLE: Final = mf.call("centre/sums/double", int, int)

RULES: Final = f"""
[roles.centre]
reads = ["*/flow/>", "*/tank/>", "*/flow/>@*", "*/tank/>@*"]
runs = ["running-sums"]
[roles.meter]
calls = ["centre/sums/double"]
[roles.line]
reads = ["meter-1/flow/>"]
publishes = ["{RELAY}/flow/litres"]
runs = ["{LINE}", "{SHARED_LINE}"]
reads_since = 2020-01-01
[nodes]
centre = ["{CENTRE}"]
meter = ["meter-*"]
"""

#: The address of an honest party's route, as a level of a key in the control log.
HONEST_ROUTE: Final = re.compile(rf"/read\.logical\.({CENTRE}|{'|'.join(METERS)})\.[\w.]+/")

#: By what was observed.
Results = dict[str, Any]


async def relay(node: mf.Node, stop: asyncio.Event) -> None:
    node.pipe(LITRES.of(METERS[0])).into(LITRES.of(RELAY), name=SHARED_LINE, failover=True)


class Plant:
    """:param field: the mesh of the meters, which may be that of the centre"""

    def __init__(self, mesh: SimulatedMesh, field: SimulatedMesh) -> None:
        self.mesh = mesh
        self._field = field
        self._litres = LITRES if field is mesh else LITRES.at_site("*")
        self._level = LEVEL if field is mesh else LEVEL.at_site("*")
        self._curve = CURVE if field is mesh else CURVE.at_site("*")
        self._seen = defaultdict[str, set[tuple[str | None, int]]](set)
        #: the start of a window, in the time of the mesh
        self._start_s = self._start_ns = 0
        #: whether the operator has rewound the shared consumer
        self.has_rewound = False

    async def start(self) -> None:
        await self.mesh.start((CENTRE, self._centre))
        await self._field.start(*METERS)

    def begin(self) -> None:
        """Make the start of the next window the time 0, so that all runs have the same windows."""
        self._start_s = int(self.mesh.elapsed_s // WIDTH_S + 1) * WIDTH_S
        self._start_ns = round(time.time_ns() / 1e9 - self.mesh.elapsed_s + self._start_s) * 10**9

    async def wait_until(self, time_s: float) -> None:
        left_s = self._start_s + time_s - self.mesh.elapsed_s
        assert left_s >= 0, f"the step before {time_s} s has taken {-left_s:.1f} s too long"
        await self.mesh.advance(left_s)

    async def measure(self, since_s: int, until_s: int) -> None:
        """Publish in the middle of each window."""
        for time_s in range(since_s + WIDTH_S // 2, until_s, WIDTH_S):
            await self.wait_until(time_s)
            for name in METERS:
                meter = self._field.node(name)
                assert meter is not None, f"{name} has ended"
                for route in (LITRES, LEVEL, PULSE):
                    await meter.publish(route.of(name), time_s)
                meter.bridge.share(CURVE.of(name))
                meter.bridge.graph.payloads.publish_value(CURVE.of(name), f"{name} {time_s}")

    async def restart(self) -> None:
        for name in ("hub", CENTRE) if self._field is self.mesh else ("hub", "link-1", CENTRE):
            await self.mesh.restart(name)
        for name in METERS:
            await self._field.restart(name)

    async def _centre(self, node: mf.Node, stop: asyncio.Event) -> None:
        litres = self._litres
        self._seen["stream"].clear()
        self._seen.pop("live", None)
        node.pipe(litres).tumbling_window(f"{WIDTH_S}s", aggregate=mf.sum_()).into(SUMS, name="own-sums")
        shared = node.pipe(litres).key_by(lambda _: "all")
        shared.tumbling_window(f"{WIDTH_S}s", idle=WIDTH_S, aggregate=mf.count()).into(
            TOTALS, name="shared-totals"
        )

        @node.pipeline("running-sums", failover=True)
        def add_up(graph: mf.Graph) -> None:
            graph.pipe(litres).scan(mf.sum_()).into(RUNNING)

        @node.on(litres, name="recorder")
        async def record(event: mf.Event[int]) -> None:
            self._note("handler", event)

        # A run is shorter than the default timeout.
        node.bridge.graph.payloads.configure(self._curve, PayloadPolicy(timeout=2))

        @node.on(self._curve, name=PLOTTER)
        async def plot(curve: str) -> None:
            name, _, time_s = curve.partition(" ")
            if name in METERS:
                self._seen["payloads"].add((name, int(time_s)))

        @node.serve(DOUBLE)
        async def double(number: int) -> int:
            return 2 * number

        async def read_stream() -> None:
            async for event in node.stream(litres, since="first"):
                self._note("stream", event)

        node.bridge.read(self._level)
        node.bridge.read(PULSE)
        node.bridge.graph.observe(PULSE, lambda event: self._note("live", event))
        await first_of(stop.wait(), read_stream())

    def _is_honest(self, event: mf.Event[int]) -> bool:
        return set((event.device or "").split("/")) <= {*METERS, FIELD}

    def _note(self, reader: str, event: mf.Event[int]) -> None:
        if self._is_honest(event):
            self._seen[reader].add((event.device, event.value))

    async def results(self, retired_s: int, until_s: int) -> Results:
        """Return the results that only depend on the honest parties, and which shared ones are complete."""
        centre = self.mesh.node(CENTRE)
        assert centre is not None, "the centre has ended"
        results: Results = {reader: sorted(seen) for reader, seen in self._seen.items()}
        # An earlier payload becomes a dead letter if its turn comes while its meter restarts.
        results["payloads"] = [seen for seen in results.get("payloads", ()) if seen[1] >= retired_s]
        for route in (self._litres, SUMS, RUNNING):
            results[route.text] = sorted(
                (event.device, self._window(event), event.value, event.provisional, _losses(event))
                for event in await centre.history(route)
                if self._is_honest(event) and self._window(event) < until_s
            )
        latest = centre.bridge.graph.latest_by_key(self._level).values()
        results["latest"] = sorted((event.device, event.value) for event in latest if self._is_honest(event))
        totals = await centre.history(TOTALS)
        final = {self._window(event) for event in totals if not event.provisional}
        complete = final - {self._window(event) for event in totals if "STATE_PARTIAL" in event.taints}
        # Before its retirement, the attacker may have dated a reading ahead, and made it late by its own
        # watermark. The total then lacks a stored reading, and its taint is right.
        readings = await centre.history(self._litres)
        for total in totals:
            window = self._window(total)
            are_honest = [self._is_honest(event) for event in readings if self._window(event) == window]
            if not total.provisional and sum(are_honest) <= total.value < len(are_honest):
                complete.add(window)
        own = {window for _, window, *_ in results[SUMS.text]}
        results["final totals"] = sorted(window for window in final & own if window >= retired_s)
        results["complete totals"] = sorted(window for window in complete & own if window >= retired_s)
        if self._field is self.mesh and (meter := self.mesh.node(METERS[0])):
            results["call"] = await meter.call(DOUBLE, 21)
        return results

    def _window(self, event: mf.Event[int]) -> int:
        return (event.time - self._start_ns) // (WIDTH_S * 10**9) * WIDTH_S

    async def follow_status(self) -> None:
        """Run the commands that `status` names for the consumers that the attacker could run."""
        status = " ".join((await self.mesh.command("status", check=False)).out.split())
        for command in (f"consumer unregister {LINE}", f"consumer rewind {SHARED_LINE}"):
            if f"`meshfold {command}`" in status:
                await self.mesh.command(f"{command} --yes")
                self.has_rewound |= "rewind" in command

    async def rewound(self) -> list[str]:
        """Return the honest consumers that have applied a command."""
        centre = self.mesh.node(CENTRE)
        assert centre is not None, "the centre has ended"
        tasks = (await centre.admin.query(CONSUMER_LIST, ListTasks())).tasks
        honest = (task for task in tasks if task.node == CENTRE or task.name == SHARED_LINE)
        return sorted({task.name for task in honest if task.progress.command.id})

    def records(self, attacker: list[str]) -> list[str]:
        """Return the keys in the control log of honest routes, and of honest objects without the attacker."""
        hub = self.mesh.node("hub")
        assert hub is not None, "the voter has ended"
        keys = [
            re.sub("[0-9a-f]{8,}", "ID", key)
            for key in control_of(hub).log.state.values
            if any(name in key for name in (CENTRE, *METERS, *CONSUMERS))
            and (HONEST_ROUTE.search(key) or not any(name in key for name in attacker))
        ]
        return sorted(set(keys))


def _losses(event: mf.Event[int]) -> list[str]:
    return sorted({"STATE_PARTIAL", "DELIVERY_DROPPED"}.intersection(event.taints))
