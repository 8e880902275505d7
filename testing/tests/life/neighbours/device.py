"""A device of a fleet that draws its values, times and schemas, and may invent keys and origins.

The honest party is the node `tracker`. It publishes on two routes of the fleet: at once for its `gps`, and
after long outages for its `trailer`. It reads the whole fleet with a handler, a stream and two pipelines.
One counts the events of each device in windows. The other counts the honest events of all devices, so the bad
device may delay its final results, and taint them with its dead letters, but must not change their values.
"""

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold_core.concurrency.tasks import first_of
from meshfold_mesh.durable.entry import ProducerId, Sections
from meshfold_native import set_batch_origins
from testing.tests.life.model.history import Expectation, WindowCounts
from testing.tests.life.model.isolation import is_waiting
from testing.tests.life.neighbours.neighbour import Neighbour
from testing.tests.life.plant import Plant
from testing.tests.life.window_counts import ALL, await_windows, late_events, record_update

TRACKER: Final = "tracker"
OWN_DEVICE: Final = f"{TRACKER}/gps"
TRAILER: Final = f"{TRACKER}/trailer"
HONEST_DEVICES: Final = (OWN_DEVICE, TRAILER)
DEVICE: Final = "truck"
HANDLER: Final = "fleet-handler"
WINDOWS: Final = "fleet-windows"
TOTAL: Final = "fleet-total"
#: The handlers that record the results of the pipelines.
RECORDERS: Final = {name: f"{name}-results" for name in (WINDOWS, TOTAL)}
STREAM: Final = "fleet-stream"
S: Final = 10**9
TICK_S: Final = 3.0
IDLE_S: Final = 4.0
WIDTH_NS: Final = 5 * S
OUT_OF_ORDER_NS: Final = S
#: Seconds within which a value is read, or a window that it closes.
READ_S: Final = 5.0
#: The probabilities, in each tick, that the device changes its clock, that it invents keys, that the tracker
#: parks, and that the trailer uploads its events.
CHANGES: Final = 0.04
INVENTS: Final = 0.15
PARKS: Final = 0.1
UPLOADS: Final = 0.08
INVENTED_KEYS: Final = 10


@dataclass
class Position:
    km: int

    def __post_init__(self) -> None:
        assert self.km >= 0
        if self.km == 13**13:
            raise StopIteration


@dataclass
class WiderPosition:
    km: int
    fuel: int = 0


FLEET: Final = mf.route("{vehicle}/{unit}/position", Position, retention="7d")
COUNTS: Final = mf.route(f"{TRACKER}/gps/counts", int, retention="7d")
TOTALS: Final = mf.route(f"{TRACKER}/gps/totals", int, retention="7d")
#: The reader's schema, one that it converts, and one that it cannot read. None of them checks its values.
SCHEMAS: Final = tuple(
    mf.Schema.from_descriptor(schema.descriptor())
    for schema in (mf.Schema.of(Position), mf.Schema.of(WiderPosition), mf.Schema.of(list[str], version=2))
)
KILOMETRES: Final[tuple[object, ...]] = (-1, 13**13, 2**63 - 1, 0.5, "?" * 500, None, [[[]]])
VALUES: Final[tuple[Any, ...]] = (*({"km": km} for km in KILOMETRES), {}, [], 7)
#: The time that a clock shows, from the time at which it broke and the nanoseconds since.
CLOCKS: Final[dict[str, Callable[[int, int], int]]] = {
    "stands still": lambda start, elapsed: start,
    "crawls": lambda start, elapsed: start + elapsed // S,
    "runs backwards": lambda start, elapsed: start - elapsed,
    "starts in 1970": lambda start, elapsed: elapsed,
    "runs too fast": lambda start, elapsed: start + 5 * elapsed,
    "is a year ahead": lambda start, elapsed: start + elapsed + 365 * 86_400 * S,
    "shows one wrong date": lambda start, elapsed: start + elapsed + 365 * 86_400 * S * (elapsed < S),
    "shows the extremes": lambda start, elapsed: 2**63 - 1 if elapsed // S % 2 else 1 - 2**63,
}
SILENT: Final = "is silent"


class BadDevice(Neighbour):
    roles = '[roles.tracker]\nreads = ["*/*/position"]'
    nodes = f'tracker = ["{TRACKER}"]'

    def __init__(self, plant: Plant) -> None:
        super().__init__(plant)
        #: by reader, and by the number of a value or the last ns of a window
        self._expected: dict[tuple[str, int], Expectation] = {}
        #: the results so far, with their times. A window may close before the tracker expects it to
        self._results: dict[tuple[str, int], tuple[float, int]] = {}
        self._open_windows = Counter[int]()
        self._invents_origins = self.dice.random() < 0.5
        self._by_device = self.history.windows[WINDOWS] = WindowCounts(WIDTH_NS)
        # An invented origin never advances again, so it counts for eight days.
        self._total = self.history.windows[TOTAL] = WindowCounts(
            WIDTH_NS, may_wait=self._invents_origins, may_be_partial=True
        )
        self._is_finishing = False
        self._is_repaired = False
        self._has_finished = False

    async def start(self) -> None:
        self.plant.consumers.ignored |= {HANDLER, WINDOWS, TOTAL, *RECORDERS.values()}
        # An origin that first writes after a result is final would be late.
        await self.mesh.start((TRACKER, self._tracker))
        await self.mesh.start((DEVICE, self._device))

    async def finish(self) -> None:
        """The device's clock is corrected only once the results that must not depend on it are there."""
        self._is_finishing = True
        due_ns = time.time_ns()
        while is_waiting(self.history):
            await self.mesh.advance(1)
            self.history.now = self.mesh.elapsed_s
        await await_windows(self.mesh, self.history, self._by_device, due_ns)
        self._is_repaired = True
        await await_windows(self.mesh, self.history, self._total, due_ns)
        self._total.late = await late_events(self.mesh, TOTAL)
        self._has_finished = True

    async def _device(self, node: mf.Node, stop: asyncio.Event) -> None:
        dice = self.dice
        schemas = (dice.choice(SCHEMAS[:2]), dice.choice(SCHEMAS))
        routes = [
            mf.route(f"{DEVICE}/unit-{unit}/position", schema, retention="7d")
            for unit, schema in enumerate(schemas)
        ]
        clock, broke_ns = "", 0
        while not self._has_finished and not stop.is_set():
            if not clock or (dice.random() < CHANGES and not self._is_finishing):
                clock, broke_ns = dice.choice([*CLOCKS, SILENT]), time.time_ns()
                self.mesh.record(f"the clock of {DEVICE} {clock}")
            with contextlib.suppress(mf.MeshfoldError):
                if self._is_repaired:
                    for route in routes:
                        await node.publish(route, {"km": 1}, time=time.time_ns())
                    # Each device that it has named is an origin.
                    await node.publish(routes[0], {"km": 1}, time=time.time_ns(), device=OWN_DEVICE)
                elif clock != SILENT:
                    await self._misbehave(node, routes, CLOCKS[clock](broke_ns, time.time_ns() - broke_ns))
            await asyncio.sleep(TICK_S)

    async def _misbehave(self, node: mf.Node, routes: list[mf.Route[Any]], time_ns: int) -> None:
        dice = self.dice
        await node.publish(routes[0], {"km": 1}, time=time_ns, device=OWN_DEVICE)
        if dice.random() < INVENTS:
            keys = [f"{dice.random()}" for _ in range(INVENTED_KEYS)]
            values = [{"km": 1}] * len(keys)
            node.bridge.graph.publish_many(routes[0], values, times=[time_ns] * len(keys), keys=keys)
            if self._invents_origins:
                await self._invent_origins(node, routes[0], keys, time_ns)
        route = dice.choice(routes)
        for value in dice.sample(VALUES, dice.choice((0, 0, 4))):
            await node.publish(route, value, time=time_ns)

    async def _invent_origins(
        self, node: mf.Node, route: mf.Route[Any], keys: list[str], time_ns: int
    ) -> None:
        """Store events as a new producer that makes each key an origin."""
        with mf.Graph() as graph, graph.links.tap(route) as tap:
            graph.publish_many(route, [{"km": 1}] * len(keys), times=[time_ns] * len(keys), keys=keys)
            batch = tap.drain()
        assert batch is not None
        sections = Sections(1, len(keys), set_batch_origins(batch.meta, "key"), batch.payload)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(TICK_S):
                log = parts_of(node).store.routes.log
                await log.append(route, sections, producer_id=ProducerId.named(keys[0], bytes(8)))

    async def _tracker(self, node: mf.Node, stop: asyncio.Event) -> None:
        def note_position(reader: str, event: mf.Event[Position]) -> None:
            km = event.value.km
            if event.device == OWN_DEVICE:
                self._note(reader, km, km)

        @node.on(FLEET, name=HANDLER)
        async def handle(event: mf.Event[Position]) -> None:
            note_position(HANDLER, event)

        @node.on(COUNTS, name=RECORDERS[WINDOWS], provisional=True)
        async def note_count(event: mf.Event[int]) -> None:
            if event.device in HONEST_DEVICES:
                record_update(self._by_device, event)
            if event.device == OWN_DEVICE and not event.provisional:
                self._note(WINDOWS, event.time, event.value)

        @node.on(TOTALS, name=RECORDERS[TOTAL], provisional=True)
        async def note_total(event: mf.Event[int]) -> None:
            record_update(self._total, event)
            self._note(TOTAL, event.time, 0)

        async def read_stream() -> None:
            async for event in stream:
                note_position(STREAM, event)

        stream = node.stream(FLEET)
        honest = node.pipe(FLEET).filter((mf.device == OWN_DEVICE) | (mf.device == TRAILER))
        for pipe, output, name in (
            (node.pipe(FLEET), COUNTS, WINDOWS),
            (honest.key_by(lambda _: ALL), TOTALS, TOTAL),
        ):
            pipe.tumbling_window(
                f"{WIDTH_NS}ns",
                aggregate=mf.count(),
                out_of_orderness=f"{OUT_OF_ORDER_NS}ns",
                idle=IDLE_S,
            ).into(output, name=name)
        await first_of(stop.wait(), read_stream(), self._drive(node))

    async def _drive(self, node: mf.Node) -> None:
        buffered: list[int] = []
        for km in itertools.count():
            if not self._has_finished:
                time_ns = time.time_ns()
                await self._publish(node, OWN_DEVICE, km, time_ns)
                buffered.append(time_ns)
                if km == 0 or self._is_finishing or self.dice.random() < UPLOADS:
                    while buffered:
                        await self._publish(node, TRAILER, km, buffered.pop(0))
                if not self._is_finishing:
                    self._expect_results(km, time_ns)
            is_parked = not self._is_finishing and self.dice.random() < PARKS
            await asyncio.sleep(TICK_S * (4 if is_parked else 1))

    async def _publish(self, node: mf.Node, device: str, km: int, time_ns: int) -> None:
        self._by_device.events.append((device, time_ns))
        self._total.events.append((ALL, time_ns))
        await node.publish(FLEET.of(*device.split("/")), Position(km), time=time_ns)

    def _expect_results(self, km: int, time_ns: int) -> None:
        self._expect(HANDLER, km, km, READ_S)
        self._expect(STREAM, km, km, READ_S)
        self._open_windows[time_ns - time_ns % WIDTH_NS + WIDTH_NS - 1] += 1
        for end_ns in [end_ns for end_ns in self._open_windows if end_ns < time_ns - OUT_OF_ORDER_NS]:
            self._expect(WINDOWS, end_ns, self._open_windows.pop(end_ns), READ_S)
            # Its first result counts, whatever the value is.
            self._expect(TOTAL, end_ns, 0, IDLE_S + READ_S)

    def _expect(self, reader: str, number: int, value: int, within_s: float) -> None:
        expectation = Expectation(self.mesh.elapsed_s, reader, f"the result {number}", value, within_s)
        expectation.met_at, expectation.result = self._results.get((reader, number), (None, None))
        self._expected[reader, number] = expectation
        self.history.expectations.append(expectation)

    def _note(self, reader: str, number: int, value: int) -> None:
        result = self._results.setdefault((reader, number), (self.mesh.elapsed_s, value))
        if (expectation := self._expected.get((reader, number))) is not None:
            expectation.met_at, expectation.result = result
