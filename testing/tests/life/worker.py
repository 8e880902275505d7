"""The app of a worker: pipelines, handlers, a sink, a queue, and the controller of the setpoint."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

from meshfold.actors import Actor, In, Network, Out, Tick, Var
from meshfold.consensus import Lease
from meshfold.core import Graph, Retry, key
from meshfold.core.errors import MeshfoldError, Rejected
from meshfold.mesh import Consumer, Node, WorkQueue
from meshfold_core.concurrency.tasks import first_of
from testing.tests.life.database import Database
from testing.tests.life.model.history import (
    ALARMS,
    BALANCE,
    BILLING,
    QUEUE,
    RETRIES,
    STOCK,
    SUMMARIES,
    TOTALS,
    WAREHOUSE,
    Led,
)
from testing.tests.life.records import (
    COUNTS,
    COUNTS_WIDTH_NS,
    LIMITS,
    READINGS,
    SETPOINT,
    UNJOINED,
    Limit,
    NotedTotals,
    Reading,
    Result,
    Setpoint,
    Totals,
    add_up,
    results_of,
)
from testing.tests.life.window_counts import ALL
from testing.tests.life.world import CONTROL, POLL_S, World

_log = logging.getLogger("plant")

FIRST_WORKER: Final = "worker-1"
LEASE_S: Final = 5.0
JOB_LEASE_S: Final = 8.0
JOB_RETRIES: Final = 4
STATE_BYTES: Final = 1 << 20
PARTITIONS: Final = 2
#: Seconds between two setpoints.
WRITE_S: Final = 2.0
#: Seconds after which a time window that waits for a gateway publishes a provisional result.
IDLE_S: Final = 5.0


def _with_limit(result: Result, limit: Limit | None) -> Result:
    return replace(result, limit=0 if limit is None else limit.grams)


class Balance(Actor):
    """Keeps a total for each kiln. It has changed its state by the time it fails."""

    reading = In[Any](Var("T"))
    result = Out(results_of(BALANCE).schema)

    @dataclass
    class State:
        grams: dict[str, int] = field(default_factory=dict[str, int])

    def __init__(self, world: World) -> None:
        self._world = world

    def run(self, tick: Tick[State]) -> None:
        reading = tick[self.reading]
        grams = tick.state.grams[reading.kiln] = tick.state.grams.get(reading.kiln, 0) + reading.grams
        self._world.check(BALANCE, reading.number, reading)
        tick.done(result=Result(reading.number, grams))


class Worker:
    def __init__(self, world: World, node: Node) -> None:
        self._world = world
        self._node = node
        self._release = world.releases[node.name]
        self._readings = READINGS[self._release.schema]
        self._consumers: list[Consumer] = []

    async def run(self, stop: asyncio.Event) -> None:
        node = self._node
        parts = self._world.layout.parts
        loops: list[Callable[[], Awaitable[None]]] = [self._record_losses]
        for part in parts:
            failover = part not in self._release.on_disk
            if (failover or node.name == FIRST_WORKER) and (consumer := self._declare(part, failover)):
                self._consumers.append(consumer)
        if QUEUE in parts:
            queue = node.queue(
                QUEUE,
                self._readings,
                retry=Retry(JOB_RETRIES, backoff=self._release.backoff_s, factor=1),
                ordering_policy="unordered",
                job_lease=JOB_LEASE_S,
                results=results_of(QUEUE),
                lease=LEASE_S,
            )
            self._consumers.append(queue)
            loops.append(partial(self._do_jobs, queue))
        if CONTROL in parts:
            loops.append(self._control)
        await first_of(stop.wait(), *(loop() for loop in loops))

    def _declare(self, part: str, failover: bool) -> Consumer | None:
        node = self._node
        readings = self._readings
        options: dict[str, Any] = {"failover": failover, "lease": LEASE_S, "retry": Retry(RETRIES)}
        insert = partial(self._insert, part)
        if part == SUMMARIES:
            return node.pipeline(part, state_bytes=STATE_BYTES, **options)(self._summaries)
        if part == TOTALS:
            options |= {"key_by": {readings: self._key}, "partitions": PARTITIONS, "state_bytes": STATE_BYTES}
            return node.pipeline(part, **options)(self._totals)
        if part == BALANCE:
            return node.pipeline(part, **options)(self._balance)
        if part == BILLING:
            return node.on(readings, name=part, concurrency=3, **options)(insert)
        if part == STOCK:
            return node.on(readings, name=part, partitions=PARTITIONS, **options)(insert)
        if part == WAREHOUSE:
            return node.sink(part, Database(self._world, part), of=readings, **options)
        return None

    async def _insert(self, consumer: str, reading: Reading) -> None:
        await self._world.call_service(consumer, reading)
        self._world.add_row(consumer, reading)

    def _balance(self, graph: Graph) -> None:
        network = Network(graph, BALANCE)
        types = {"reading": self._readings.schema}
        network.add("add", Balance(self._world), run=self._release.actor_runs, types=types)
        network.start()
        graph.connect(self._readings, network.route("add.reading"))
        graph.connect(network.route("add.result"), results_of(BALANCE))

    def _summaries(self, graph: Graph) -> None:
        if self._world.install_s:
            time.sleep(self._world.install_s)
        windows = (
            graph.pipe(self._readings)
            .map(self._check)
            .key_by(key)
            .sliding_count_window(3, aggregate=self._summarise)
        )
        windows.lookup_join(LIMITS, _with_limit, missing="none").into(results_of(SUMMARIES), name="summaries")
        if self._release.has_alarms:
            alarms = graph.pipe(self._readings).map(lambda reading: Result(reading.number, reading.grams))
            alarms.into(results_of(ALARMS), name="alarms")
        if self._release.has_counts:
            readings = graph.pipe(self._readings).key_by(lambda _: ALL)
            counts = readings.tumbling_window(f"{COUNTS_WIDTH_NS}ns", aggregate=len, idle=IDLE_S)
            counts.into(COUNTS, name="counts")

    def _check(self, reading: Reading) -> Reading:
        if not self._world.services[SUMMARIES].is_in_window:
            self._world.check(SUMMARIES, reading.number, reading)
        return reading

    def _summarise(self, window: tuple[Reading, ...]) -> Result:
        if self._world.function_s:
            time.sleep(self._world.function_s)
        if self._world.services[SUMMARIES].is_in_window:
            self._world.check(SUMMARIES, window[-1].number)
        release = self._release
        weights = [reading.grams for reading in window]
        grams = sum(weights) if release.revision == 1 else max(weights)
        return Result(
            window[-1].number, grams, None, release.revision, release.has_alarms, "x" * release.label_bytes
        )

    def _key(self, reading: Reading) -> str:
        return self._release.key_prefix + reading.kiln

    def _totals(self, graph: Graph) -> None:
        initial = Totals({}) if self._release.revision == 1 else NotedTotals({})
        totals = graph.pipe(self._readings).scan(add_up, initial, with_result=True)
        totals = totals.map(self._world.checking(TOTALS))
        if not self._release.totals_join:
            totals.into(results_of(TOTALS), name="totals")
            return
        totals.into(UNJOINED, name="totals")
        graph.pipe(UNJOINED).lookup_join(LIMITS, _with_limit, missing="none").into(
            results_of(TOTALS), name="join"
        )

    async def _do_jobs(self, queue: WorkQueue[Reading]) -> None:
        async with queue.consumer(prefetch=self._release.prefetch) as consumer:
            async for job in consumer:
                with contextlib.suppress(ConnectionError, Rejected), job:
                    await self._world.call_service(QUEUE, job.value)
                    job.ack(Result(job.value.number, job.value.grams))

    async def _control(self) -> None:
        while True:
            try:
                async with self._node.election(CONTROL).lead(lease=LEASE_S) as lease:
                    await self._write_setpoints(lease)
            except MeshfoldError as error:
                _log.warning("it does not lead: %s", error)
            await asyncio.sleep(POLL_S)

    async def _write_setpoints(self, lease: Lease) -> None:
        world = self._world
        name = self._node.name
        while True:
            if lease.valid:
                world.history.leads.append(Led(world.now(), name, lease.token.number))
            # It writes without asking `lease.valid`, as a process does that was paused just after asking.
            world.requests += 1
            setpoint = Setpoint(name, lease.token.number, world.requests)
            try:
                await self._node.request(SETPOINT.request, setpoint, token=lease.token, timeout=3)
            except MeshfoldError as error:
                _log.warning("the setpoint is not written: %s", error)
            await asyncio.sleep(WRITE_S)

    async def _record_losses(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            for consumer in self._consumers:
                for task in consumer.tasks():
                    if task.node != self._node.name:
                        continue
                    # A task does not say why events were missing in the store.
                    missed = task.counters.get("missed", 0) - task.counters.get("recovered", 0)
                    counts = {"expired": missed, "lost_commits": task.counters.get("lost_commits", 0)}
                    self._world.history.losses[consumer.name, task.name] = {
                        reason: count for reason, count in counts.items() if count
                    }
