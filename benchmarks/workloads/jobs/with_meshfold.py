"""The processes of the two jobs in Meshfold, with the code that the guides teach."""

import asyncio
from collections import deque
from collections.abc import Awaitable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Member, Role
from benchmarks.workloads.jobs.model import LIMIT, Case, Checker, Margin, Producer, Summary
from benchmarks.workloads.kiln import Reading
from meshfold.core import struct
from meshfold_mesh.protocol.store import DURABLE_STATE, RouteStateQuery
from meshfold_mesh.route_lookup.declarations import ask_voters

__all__ = ("Worker", "start")

#: A producer waits for its oldest publish when it has this many in progress.
PENDING_MAX: Final = 2000


@dataclass
class Limit:
    machine: str
    celsius: float


LIMITS: Final = mf.route("plant/kiln/limits", Limit, retention="7d")


def _readings(case: Case) -> mf.Route[Reading]:
    return mf.route(f"{'{machine}' if case.is_fleet else 'plant'}/kiln/readings", Reading, retention="7d")


def _results(case: Case) -> mf.Route[Any]:
    return mf.route("shared/kiln/results", Summary if case.job == "window" else Margin, retention="7d")


class _Producer(Member, Producer):
    async def open(self, case: Case, start_ms: int, context: Path) -> None:
        self.case = case
        self.start_ms = start_ms
        self._route = _readings(case)
        self._pending = deque[Awaitable[object]]()
        names = [f"m-{number}" for number in range(case.machines)]
        if case.job == "join":
            shared = await self.node.bridge.share(LIMITS).ready(WAIT_S)
            times = [(start_ms - 1) * 10**6] * len(names)
            self.node.bridge.graph.publish_many(
                LIMITS, [Limit(name, LIMIT) for name in names], keys=names, times=times
            )
            await shared.reached("broker", WAIT_S)
        self._devices: dict[str, tuple[mf.Node, mf.Route[Reading]]] = {}
        for name in names if case.is_fleet else ():
            node = await mf.Node.open(name, context=context).__aenter__()
            self._devices[name] = node, self._route.of(name)
            await node.bridge.share(self._route.of(name)).ready(WAIT_S)
        if not case.is_fleet:
            self._shared = await self.node.bridge.share(self._route).ready(WAIT_S)

    async def send_part(self, part: slice, rate: int) -> None:
        times = [time_ms * 10**6 for time_ms in self.times_ms[part]]
        if not (rate or self.case.is_fleet):
            self.node.bridge.graph.publish_many(
                self._route, self.records[part], keys=self.keys[part], times=times
            )
            await self._shared.reached("broker", WAIT_S)
            return
        for reading, key, time in zip(self.records[part], self.keys[part], times, strict=True):
            node, route = self._devices.get(key) or (self.node, self._route)
            self._pending.append(node.publish(route, reading, key=key, time=time))
        while len(self._pending) > PENDING_MAX:
            await self._pending.popleft()

    async def send_singly(self) -> None:
        """Store each record in an entry of its own."""
        for reading, key, time_ms in zip(self.records, self.keys, self.times_ms, strict=True):
            await self.node.publish(self._route, reading, key=key, time=time_ms * 10**6, until="broker")

    async def flush(self) -> None:
        while self._pending:
            await self._pending.popleft()


class Worker(Member):
    """Runs the job."""

    def open(self, case: Case) -> None:
        readings = _readings(case)
        options: dict[str, Any] = {"partitions": case.partitions} if case.partitions else {"failover": True}
        if case.job == "window":
            aggregate = {"count": mf.count(), "mean": mf.mean(of=mf.field("celsius"))}
            results = self.node.pipe(readings).tumbling_window("10s", aggregate=aggregate)
        else:
            reading = mf.value[0]
            limit = mf.value[1]
            celsius = reading["celsius"]
            margin = struct(machine=reading["machine"], celsius=celsius, margin=limit["celsius"] - celsius)
            results = self.node.pipe(readings).lookup_join(LIMITS, margin)
            options |= {"key_by": dict.fromkeys((readings, LIMITS))} if case.partitions else {}
        # The lease must outlast the start of a fleet on the same two cores.
        options |= {} if case.is_strict else {"lease": "20s"}
        results.into(_results(case), name="job", **options)


class _Checker(Member, Checker):
    def open(self, case: Case) -> None:
        @self.node.on(_results(case), name="checker", batch=1024)
        async def add(results: list[Any]) -> None:
            for result in results:
                self.add(vars(result))

    async def counted(self, case: Case, events: int) -> None:
        """Wait until the voter has counted so many readings."""
        query = RouteStateQuery(_readings(case).address)
        while True:
            state = (await ask_voters(self.node, DURABLE_STATE, query)).state
            if state is not None and state.events >= events:
                return
            await asyncio.sleep(0.1)


def start(bench: Bench, case: Case, start_ms: int) -> tuple[Role, Role]:
    """Start all processes. Return the producer and the checker."""
    context = bench.mesh(is_strict=case.is_strict).context
    assert context is not None
    producer = bench.member("plant", _Producer)
    producer.call("open", case, start_ms, context.path)
    workers = [bench.member(f"worker-{number}", Worker) for number in range(case.workers)]
    for worker in workers:
        worker.call("open", case)
    checker = bench.member("checker", _Checker)
    checker.call("open", case)
    return producer, checker
