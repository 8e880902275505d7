"""The app of a gateway: it publishes what its sensor weighs.

The first one also has the device with the setpoint, and a pipeline and a sink for the readings of all
gateways, including its own.
"""

import asyncio
from pathlib import Path
from typing import Any, Final, Literal

from meshfold.consensus import Fence
from meshfold.core import Retry, Route
from meshfold.core.errors import MeshfoldError
from meshfold.mesh import Node, Publisher
from meshfold_core.concurrency.tasks import first_of
from testing.tests.life.database import Database
from testing.tests.life.model.history import (
    ARCHIVE,
    FIRST_GATEWAY,
    PIPELINE,
    RETRIES,
    SUMMARIES,
    Reading,
    Written,
)
from testing.tests.life.records import READINGS, SETPOINT, Setpoint, Totals, add_up, reading_of, results_of
from testing.tests.life.window_counts import ALL
from testing.tests.life.world import CONTROL, KILNS, POLL_S, World

#: Seconds between two readings.
TICK_S: Final = 2.0
RETENTION_BYTES: Final = 16 << 20
#: A consumer may refuse a reading with a larger photo.
PHOTO_BYTES_MAX: Final = 200_000


class Gateway:
    """:param name: that of its machine, which a copy of a node does not share with the original"""

    def __init__(self, world: World, name: str, folder: Path, node: Node) -> None:
        self._world = world
        self._name = name
        self._folder = folder
        self._node = node
        self._release = world.releases[name]
        self._route = READINGS[self._release.schema]
        self._published: list[Reading] = []
        self._more = {"local": asyncio.Event(), "broker": asyncio.Event()}

    async def run(self, stop: asyncio.Event) -> None:
        bridge = self._node.bridge.share(
            self._route.with_options(
                retention=self._release.retention,
                retention_bytes=RETENTION_BYTES,
                retention_events=self._release.retention_events,
            )
        )
        parts = self._world.layout.parts if self._name == FIRST_GATEWAY else ()
        readings = self._durable(self._route)
        if CONTROL in parts:
            self._node.bridge.graph.writes.bind(SETPOINT).device(self._apply)
            self._node.bridge.share(SETPOINT.request, fence=Fence(self._folder / "fence", election=CONTROL))
        if PIPELINE in parts:
            totals = self._node.pipe(readings).scan(add_up, Totals({}), with_result=True)
            totals.map(self._world.checking(PIPELINE)).into(
                self._durable(results_of(PIPELINE)), name=PIPELINE
            )
        if ARCHIVE in parts:
            self._node.sink(ARCHIVE, Database(self._world, ARCHIVE), of=readings, retry=Retry(RETRIES))
        await first_of(
            stop.wait(), self._weigh(), self._confirm(bridge, "local"), self._confirm(bridge, "broker")
        )

    def _durable(self, route: Route[Any]) -> Route[Any]:
        return route.with_options(retention=self._release.retention)

    def _apply(self, setpoint: Setpoint) -> Setpoint:
        world = self._world
        world.history.writes.append(Written(world.now(), setpoint.writer, setpoint.token, setpoint.request))
        return setpoint

    async def _weigh(self) -> None:
        world = self._world
        while True:
            sensor = world.history.sensors.get(self._name)
            if sensor is not None and world.now() < sensor.end:
                for photo_bytes in [*world.bursts.pop(self._name, ()), 0]:
                    self._publish(photo_bytes)
            await asyncio.sleep(TICK_S)

    def _publish(self, photo_bytes: int) -> None:
        world = self._world
        number = len(world.history.readings) + 1
        reading = Reading(
            world.now(),
            self._name,
            world.random.choice(KILNS),
            world.random.randint(1, 999),
            usable=photo_bytes <= PHOTO_BYTES_MAX,
        )
        world.history.readings[number] = reading
        photo = world.random.randbytes(photo_bytes // 2).hex()
        record = reading_of(self._release.schema, number, reading.kiln, reading.grams, photo)
        event = self._node.bridge.graph.publish(self._route, record, key=reading.kiln)
        world.numbers[event.id] = number
        if SUMMARIES in world.history.windows:
            world.history.windows[SUMMARIES].events.append((ALL, event.time))
        self._published.append(reading)
        for more in self._more.values():
            more.set()

    async def _confirm(self, bridge: Publisher, level: Literal["local", "broker"]) -> None:
        confirmed = 0
        while True:
            await self._more[level].wait()
            self._more[level].clear()
            waiting = self._published[confirmed:]
            try:
                await bridge.reached(level, None)
            except MeshfoldError:
                self._more[level].set()
                await asyncio.sleep(POLL_S)
                continue
            confirmed += len(waiting)
            for reading in waiting:
                if reading.queued_at is None:
                    reading.queued_at = self._world.now()
                if level == "broker":
                    reading.durable_at = self._world.now()
