"""Runs a plan on the engine alone: graphs in the place of devices and consumers, and a list as the store."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import groupby
from random import Random
from typing import Any, Final, NamedTuple

import meshfold as mf
from meshfold_core.kernel.determinism import LogClock
from meshfold_core.operators.graph_state import GraphState, capture_state, restore_state
from meshfold_mesh.consumers.pipelines.lookback import lookahead_ns
from meshfold_mesh.log.supersessions import KEEP_ORIGINS_NS
from meshfold_mesh.protocol.supersessions import ALL_TIMES, NEVER
from meshfold_native import (
    Batch,
    Report,
    batch_events,
    end_report,
    events_report,
    install_announcer,
    keep_origins,
    limit_report,
    progress_interval,
    push_events,
    push_progress,
    set_batch_origins,
    set_storage_time,
    take_progress,
)
from testing.tests.differential.oracle import SECOND
from testing.tests.differential.outcome import REPLAY, Outcome, consumer_name
from testing.tests.differential.plan import DAY_S, Consumer, Fault, Plan, Reading, Rewind
from testing.tests.differential.stages import build, input_route, output_route

#: Each task draws the probabilities that it reads in a second, and that it takes a checkpoint after an entry.
READS: Final = (0.1, 0.7, 1.0)
COMMITS: Final = (0.0, 0.05, 0.3, 1.0)
#: A task that stored nothing for more than eight days would stop counting for its readers.
COMMIT_NS_MAX: Final = DAY_S * SECOND


class Entry(NamedTuple):
    """Events, or else a progress report."""

    #: the route as its readers name it, and as it was written
    given: mf.Route[float]
    route: mf.Route[float]
    device: str | None
    producer: bytes
    events: list[mf.Event[float]]
    report: bytes = b""
    #: for a task: the number of its rewinds so far, and whether this is from the replay of the last one
    state: int = 0
    is_recomputed: bool = False


class Store:
    def __init__(self, clock: LogClock) -> None:
        self.clock = clock
        self.entries: list[tuple[int, Entry]] = []
        #: by producer: the event time of each of its rewinds
        self.rewinds: dict[bytes, tuple[int, ...]] = {}

    def add(self, entries: list[Entry]) -> None:
        self.entries += [(self.clock.wall_ns, entry) for entry in entries]


def _superseded_ns(entry: Entry, rewinds: dict[bytes, tuple[int, ...]]) -> int:
    return min(rewinds.get(entry.producer, ())[entry.state :], default=NEVER)


def _tag(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()[:8]


def _events(route: mf.Route[float], batch: Batch, meta: bytes, device: str | None) -> list[mf.Event[float]]:
    return batch_events(route, meta, batch.payload, batch.producer, batch.incarnation, (), device)


def _in_batches(entries: list[Entry]) -> Iterator[Entry]:
    """Join consecutive events of a route, as the upload of a backlog does."""
    for _, run in groupby(entries, lambda entry: (entry.route, entry.report)):
        batch = list(run)
        yield batch[0]._replace(events=[event for entry in batch for event in entry.events])


class Device:
    """A producer with an outbox."""

    def __init__(self, plan: Plan, name: str, store: Store) -> None:
        self._plan = plan
        self._name = name
        self._store = store
        self._producer = _tag("source" if plan.layout == "source" else name)
        self._outbox: list[Entry] = []
        self._runs = 0
        self._is_retired = False
        self.is_online = True
        self._start()

    def _start(self) -> None:
        self._runs += 1
        incarnation = _tag(f"{self._name} {self._runs}")
        self._graph = mf.Graph(producer=self._producer, incarnation=incarnation, clock=self._store.clock)
        self._routes = [input_route(self._plan, side, self._name) for side in self._plan.sides]
        self._taps = [self._graph.links.tap(route) for route in self._routes]

    def kill(self) -> None:
        self.close()
        self._start()

    def close(self) -> None:
        self._graph.close()

    def _entry(self, side: int) -> Entry:
        device = self._name if self._plan.layout == "fleet" else None
        return Entry(input_route(self._plan, side), self._routes[side], device, self._producer, [])

    def publish(self, reading: Reading) -> int:
        entry = self._entry(reading.side)
        time_ns = None if reading.time_s is None else self._plan.time_ns(reading.time_s)
        event = self._graph.publish(entry.route, float(reading.value), key=reading.key, time=time_ns)
        batch = self._taps[reading.side].drain()
        assert batch is not None
        meta = set_batch_origins(batch.meta, "key") if self._plan.layout == "source" else batch.meta
        self._outbox.append(entry._replace(events=_events(entry.route, batch, meta, entry.device)))
        return event.time

    def report_progress(self) -> None:
        if self._plan.clocks[self._name] == "stamped" and not self._is_retired:
            report = Report().clock(self._store.clock.wall_ns, 0).encode()
            self._outbox = [entry for entry in self._outbox if entry.events]
            self._outbox += [self._entry(side)._replace(report=report) for side in self._plan.sides]

    def retire(self) -> None:
        self._is_retired = True
        self._store.add([self._entry(side)._replace(report=end_report()) for side in self._plan.sides])

    def upload(self, dice: Random) -> None:
        """Store the outbox. Routes have no common order, so one may be uploaded before the other."""
        if self.is_online:
            if dice.random() < 0.5:
                first = dice.choice(self._routes)
                self._outbox.sort(key=lambda entry: entry.route != first)
            self._store.add(list(_in_batches(self._outbox)))
            self._outbox = []


class Task:
    """A consumer or one of its partitions, whose outputs are stored with its checkpoints."""

    def __init__(
        self,
        name: str,
        partition: int,
        consumer: Consumer,
        source: mf.Route[float],
        *,
        store: Store,
        outcome: Outcome,
    ) -> None:
        self._name = name
        dice = Random(f"{outcome.plan.seed} {name} {partition}")
        self.reads = dice.choice(READS)
        self._commits = dice.choice(COMMITS)
        self._partition = partition
        self._producers = [_tag(f"{name} {number}") for number in range(consumer.partitions or 1)]
        self._consumer = consumer
        self._store = store
        self._outcome = outcome
        self._right = input_route(outcome.plan, 1)
        self._source = source
        has_join = any(stage.kind == "join" for stage in consumer.stages)
        self._inputs = [source, self._right] if has_join else [source]
        self.output = output_route(name)
        #: the rewinds upstream that it has applied
        self._applied: dict[bytes, tuple[int, ...]] = {}
        #: during a replay: the time of its first result
        self._since_ns: int | None = None
        self._epoch = 1
        self._saved: tuple[int, GraphState] = (0, {})
        self._committed_ns = store.clock.wall_ns
        self._runs = 0
        self.is_online = True
        self._start()

    def _start(self) -> None:
        self._runs += 1
        producer = self._producers[self._partition]
        self._graph = graph = mf.Graph(
            producer=producer, incarnation=self._runs.to_bytes(8), clock=self._store.clock
        )
        build(graph.pipe(self._source), self._consumer.stages, self._right).into(self.output, name="stages")
        self._announcer = install_announcer(graph, self.output, 1, self._epoch)
        self._tap = graph.links.tap(self.output)
        self._offset, state = self._saved
        restore_state(graph, state)

    def kill(self) -> None:
        self.close()
        self._start()

    def close(self) -> None:
        count, failures = self._graph.failures()
        if count:
            self._outcome.problems.append(f"{self._name}: {count} failures, such as {failures[0]}")
        for operator in self._graph.operators():
            lost = {
                why: number for why, number in operator.dropped.items() if why in ("late", "ahead") and number
            }
            if lost:
                self._outcome.problems.append(f"{self._name}: dropped {lost}")
        self._graph.close()

    def rewind(self, dice: Random, consumer: Consumer | None = None, since_ns: int = NEVER) -> None:
        """Deploy a version, and correct the results from a time on, and those of superseded inputs."""
        store = self._store
        producers = {entry.producer for _, entry in store.entries if entry.given in self._inputs}
        times = [ns for p in producers for ns in store.rewinds.get(p, ())[len(self._applied.get(p, ())) :]]
        if times:
            self.read(dice)
            self.commit()
            since_ns = max(ALL_TIMES, min(since_ns, min(times) - lookahead_ns(self._graph)))
        if since_ns == NEVER:
            return
        self._applied = dict(store.rewinds)
        store.rewinds[self._graph.producer] = (*store.rewinds.get(self._graph.producer, ()), since_ns)
        passed, self._saved = self._saved[0], (0, {})
        self._consumer = consumer or self._consumer
        self._since_ns = since_ns
        self.kill()
        self.read(dice, passed)
        self.commit()
        self._since_ns = None
        self._epoch += 1
        self.kill()
        self.commit()

    def read(self, dice: Random, end: int | None = None) -> None:
        """Process the stored entries. The last ones may not be in a checkpoint afterwards."""
        graph = self._graph
        for stored_ns, entry in self._unread(len(self._store.entries) if end is None else end):
            set_storage_time(graph, stored_ns)
            until_ns = _superseded_ns(entry, self._applied)
            is_skipped = entry.is_recomputed and entry.state > len(self._applied.get(entry.producer, ()))
            own = [event for event in entry.events if self._is_own(event)]
            if taken := [event for event in own if event.time < until_ns and not is_skipped]:
                push_events(graph, entry.route, taken)
            if len(own) < len(entry.events) or entry.report:
                report = entry.report or events_report(entry.events, stored_ns)
                if until_ns < NEVER:
                    report = limit_report(report, until_ns)
                    keep_origins(graph, stored_ns + KEEP_ORIGINS_NS)
                push_progress(graph, entry.given, report, entry.producer, entry.route.addr.tag, entry.device)
            if dice.random() < self._commits or stored_ns > self._committed_ns + COMMIT_NS_MAX:
                self.commit()
        graph.advance()

    def _is_own(self, event: mf.Event[float]) -> bool:
        return _tag(event.device or event.key or "")[0] % len(self._producers) == self._partition

    def _unread(self, end: int) -> Iterator[tuple[int, Entry]]:
        while self._offset < end:
            stored_ns, entry = self._store.entries[self._offset]
            self._offset += 1
            if entry.given in self._inputs:
                yield stored_ns, entry

    def commit(self) -> None:
        producer = self._graph.producer
        state = len(self._store.rewinds.get(producer, ()))
        entry = Entry(self.output, self.output, None, producer, [], b"", state, self._since_ns is not None)
        siblings = [producer for producer in self._producers if producer != entry.producer]
        has_news = progress_interval(self._graph, self._announcer) is not None
        before, after = take_progress(self._graph, self._announcer, siblings) if has_news else ([], [])
        entries = [entry._replace(report=report) for report in before]
        while (batch := self._tap.drain()) is not None:
            events = _events(self.output, batch, batch.meta, None)
            if published := [e for e in events if self._since_ns is None or e.time >= self._since_ns]:
                entries.append(entry._replace(events=published))
        self._store.add(entries + [entry._replace(report=report) for report in after])
        self._saved = (self._offset, capture_state(self._graph))
        self._committed_ns = self._store.clock.wall_ns


def run_on_engine(plan: Plan) -> Outcome:
    with ExitStack() as stack:
        return _Run(plan, stack).run()


class _Run:
    def __init__(self, plan: Plan, stack: ExitStack) -> None:
        self._plan = plan
        self._stack = stack
        self._outcome = Outcome(plan)
        self._clock = LogClock()
        self._clock.wall_ns = plan.start_ns
        self._store = Store(self._clock)
        self._devices = {name: Device(plan, name, self._store) for name in plan.clocks}
        for device in self._devices.values():
            stack.callback(device.close)
        self._workers: dict[str, list[Task]] = {}
        source = input_route(plan, 0)
        #: the rewinds that wait for their consumer, and the first consumer that may have to follow one
        self._rewinds: list[Rewind] = []
        self._outdated = len(plan.consumers)
        for number in range(len(plan.consumers)):
            consumer = plan.first_version(number)
            self._workers[f"worker-{number}"] = self._tasks_of(consumer_name(number), consumer, source)
            source = output_route(consumer_name(number))
        self._tasks = [task for tasks in self._workers.values() for task in tasks]

    def _tasks_of(self, name: str, consumer: Consumer, source: mf.Route[Any]) -> list[Task]:
        tasks = [
            Task(name, partition, consumer, source, store=self._store, outcome=self._outcome)
            for partition in range(consumer.partitions or 1)
        ]
        for task in tasks:
            self._stack.callback(task.close)
        return tasks

    def run(self) -> Outcome:
        plan = self._plan
        for at_s, steps in groupby(plan.steps, lambda step: step.at_s):
            self._clock.wall_ns = plan.time_ns(at_s)
            for step in steps:
                self._do(step)
            # A seed for each second keeps the rest of a run as it is when steps are removed.
            self._pass_second(Random(f"{plan.seed} {at_s}"))
        self._clock.wall_ns = max(self._clock.wall_ns + SECOND, plan.time_ns(plan.close_s))
        dice = Random(plan.seed)
        for device in self._devices.values():
            device.report_progress()
            device.upload(dice)
        while self._rewinds or self._outdated < len(plan.consumers):
            self._continue_rewinds(dice)
        for task in (*self._tasks, *self._tasks_of(REPLAY, Consumer(plan.stages), input_route(plan, 0))):
            task.read(dice)
            task.commit()
        for name in (*map(consumer_name, range(len(plan.consumers))), REPLAY):
            entries = (entry for _, entry in self._store.entries if entry.given == output_route(name))
            self._outcome.stored[name] = [
                event
                for entry in entries
                for event in entry.events
                if event.time < _superseded_ns(entry, self._store.rewinds)
            ]
        return self._outcome

    def _continue_rewinds(self, dice: Random) -> None:
        """Let one consumer apply its command."""
        plan = self._plan
        number = self._rewinds[0].consumer if self._rewinds else self._outdated
        tasks = self._workers.get(f"worker-{number}")
        if not tasks or not tasks[0].is_online:
            return
        if self._rewinds:
            since_s = self._rewinds.pop(0).since_s
            for task in tasks:
                task.rewind(
                    dice, plan.consumers[number], ALL_TIMES if since_s is None else plan.time_ns(since_s)
                )
            self._outdated = min(self._outdated, number + 1)
        else:
            for task in tasks:
                task.rewind(dice)
            self._outdated += 1

    def _do(self, step: Reading | Fault | Rewind) -> None:
        if isinstance(step, Rewind):
            self._rewinds.append(step)
        elif isinstance(step, Reading):
            self._outcome.record(step, self._devices[step.device].publish(step))
        elif step.what == "retire":
            self._devices[step.who].retire()
        else:
            targets: Sequence[Device | Task] = self._workers.get(step.who) or [self._devices[step.who]]
            if step.what == "kill":
                targets[step.at_s % len(targets)].kill()
            else:
                for target in targets:
                    target.is_online = step.what == "reconnect"

    def _pass_second(self, dice: Random) -> None:
        for device in dice.sample(list(self._devices.values()), len(self._devices)):
            if dice.random() < 0.2:
                device.report_progress()
            device.upload(dice)
        if self._plan.rewinds and dice.random() < 0.3:
            self._continue_rewinds(dice)
        for task in self._tasks:
            if task.is_online and dice.random() < task.reads:
                task.read(dice)
