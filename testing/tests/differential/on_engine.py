"""Runs a plan on the engine alone: graphs in the place of devices and consumers, and a list as the store."""

import hashlib
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import compress, groupby
from operator import not_
from random import Random
from typing import Any, Final, NamedTuple

import meshfold as mf
from meshfold_core.kernel.determinism import LogClock
from meshfold_core.operators.graph_state import GraphState, capture_state, restore_state
from meshfold_mesh.consumers.pipelines.analysis.lookback import lookahead_ns
from meshfold_mesh.protocol.supersessions import ALL_TIMES, NEVER
from meshfold_native import (
    STORE_PRODUCER,
    Batch,
    Gap,
    Report,
    batch_events,
    events_report,
    install_announcer,
    limit_report,
    progress_interval,
    push_events,
    push_progress,
    report_gaps,
    set_batch_origins,
    set_storage_time,
    shed_state,
    split_key,
    take_gaps,
    take_progress,
)
from testing.tests.differential.oracle import SECOND, Row
from testing.tests.differential.outcome import Outcome, ReportedGap
from testing.tests.differential.outputs import PROMPT, REPLAY, consumer_name
from testing.tests.differential.plan import (
    DAY_S,
    OFFLINE_MAX_S,
    QUIET_S,
    STEP_S,
    UNDECLARED,
    VICTIM,
    Consumer,
    Fault,
    Plan,
    Reading,
    Rewind,
)
from testing.tests.differential.stages import build, input_route, output_route

#: Each task draws the probabilities that it reads in a second, and that it takes a checkpoint after an entry.
READS: Final = (0.1, 0.7, 1.0)
COMMITS: Final = (0.0, 0.05, 0.3, 1.0)
#: A task that stored nothing for more than eight days would stop counting for its readers.
COMMIT_NS_MAX: Final = DAY_S * SECOND
#: A writer reports this long after an event, and then at doubling intervals up to the maximum.
QUIET_NS: Final = QUIET_S * SECOND
INTERVAL_NS_MAX: Final = 180 * SECOND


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
        #: These are repeated, so that the time of storage advances without writers.
        self.retirements: list[Entry] = []
        #: by the tag of a route
        self.devices: dict[bytes, str] = {}

    def refill(self, time_ns: int) -> None:
        """Let the inputs up to a time be stored again at that time, one producer after the other."""
        is_lost = [ns <= time_ns and "/meter/" in entry.route.text for ns, entry in self.entries]
        lost = sorted(compress(self.entries, is_lost), key=lambda row: (row[1].producer, row[1].route.text))
        self.entries = [*((time_ns, entry) for _, entry in lost), *compress(self.entries, map(not_, is_lost))]

    def add(self, entries: list[Entry]) -> None:
        self.entries += [(self.clock.wall_ns, entry) for entry in entries]
        self.devices |= {entry.route.addr.tag: entry.device for entry in entries if entry.device}


def _superseded_ns(entry: Entry, rewinds: dict[bytes, tuple[int, ...]]) -> int:
    return min(rewinds.get(entry.producer, ())[entry.state :], default=NEVER)


def _tag(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()[:8]


def _events(route: mf.Route[float], batch: Batch, meta: bytes, device: str | None) -> list[mf.Event[float]]:
    return batch_events(route, meta, batch.payload, batch.producer, batch.incarnation, (), device)


def _reported(gap: Gap) -> ReportedGap:
    return ReportedGap(gap.cause, *split_key(gap.key), gap.since_ns, gap.until_ns)


def _in_batches(entries: list[Entry]) -> Iterator[Entry]:
    """Join consecutive events of a route, as the upload of a backlog does."""
    for _, run in groupby(entries, lambda entry: (entry.route, entry.report)):
        batch = list(run)
        yield batch[0]._replace(events=[event for entry in batch for event in entry.events])


class Writer:
    """A producer with an outbox, which reports its clock and announces its backlog."""

    def __init__(self, plan: Plan, name: str, store: Store) -> None:
        self._plan = plan
        self._name = name
        self._store = store
        self.producer = _tag(name)
        self._outbox: list[Entry] = []
        self._runs = 0
        #: by route: an empty entry, the maximum age, and the times of the last event and the next report
        self._reports: dict[mf.Route[float], tuple[Entry, int | None, int, int]] = {}
        #: by route: the gap of its predecessor, which readers add to its first events
        self._inherited: dict[mf.Route[float], Gap] = {}
        #: an empty entry for each route that it has declared
        self._declared = [
            Entry(input_route(plan, side), input_route(plan, side, name), name, self.producer, [])
            for side in plan.declared_sides(name)
        ]
        self.is_online = True
        self._was_offline = False
        self.skew_ns = 0
        self._start()

    def _start(self) -> None:
        self._runs += 1
        incarnation = _tag(f"{self._name} {self._runs}")
        self._graph = mf.Graph(producer=self.producer, incarnation=incarnation, clock=self._store.clock)

    def kill(self) -> None:
        self.close()
        self._start()

    def close(self) -> None:
        self._graph.close()

    @property
    def now_ns(self) -> int:
        return self._store.clock.wall_ns + self.skew_ns

    def publish(self, entry: Entry, row: Row, age: int | str, *, is_lost: bool = False) -> None:
        """:param age: as in `Plan.ages`"""
        with self._graph.links.tap(entry.route) as tap:
            self._graph.publish(entry.route, row.value, device=row.device, key=row.key, time=row.time)
            batch = tap.drain()
        assert batch is not None
        meta = batch.meta
        if age != 0:
            kind: Any = "key" if self._plan.layout == "source" else "device"
            meta = set_batch_origins(meta, kind, published_ns=self.now_ns, bounded=isinstance(age, int))
        if entry.route not in self._reports and self._plan.loss == "long outage":
            self._outbox.append(entry._replace(report=Report().waits(OFFLINE_MAX_S * SECOND).encode()))
        if gap := self._inherited.pop(entry.route, None):
            self._outbox.append(entry._replace(report=Report().gap(gap).encode()))
        if is_lost:
            cause = "source" if self._plan.loss == "reject" else "lost"
            self._outbox.append(entry._replace(report=Report().gap(Gap(cause, None, self.now_ns)).encode()))
        else:
            self._outbox.append(entry._replace(events=_events(entry.route, batch, meta, entry.device)))
        now_ns = self._store.clock.wall_ns
        next_ns = min(
            now_ns + QUIET_NS, self._reports[entry.route][3] if entry.route in self._reports else NEVER
        )
        age_ns = age * SECOND if isinstance(age, int) else None if age == UNDECLARED else 2**63 - 1
        self._reports[entry.route] = entry, age_ns, now_ns, next_ns

    def state(self, report: Report) -> None:
        """Add a report to each route that it writes."""
        self._outbox += [entry._replace(report=report.encode()) for entry, *_ in self._reports.values()]

    def lose_disk(self) -> None:
        self._outbox = []
        self.kill()

    def retire(self) -> None:
        """Store the end of its origins, and continue as a successor."""
        self._outbox = []
        now_ns = self._store.clock.wall_ns
        stored = [(ns, entry) for ns, entry in self._store.entries if entry.producer == self.producer]
        routes = {entry.route for _, entry in stored if entry.events}
        self._inherited = {e.route: Gap("retired", ns, now_ns) for ns, e in stored if e.route in routes}
        self.state(Report().resumed().retired(now_ns))
        self._store.add(self._outbox)
        self._store.retirements += self._outbox
        self._reports = {}
        self.producer = _tag(self.producer.hex())
        self.lose_disk()

    def upload(self, dice: Random) -> None:
        """Store the outbox. Routes have no common order, so one may be uploaded before the other."""
        was_offline, self._was_offline = self._was_offline, not self.is_online
        if not self.is_online:
            return
        now_ns = self._store.clock.wall_ns
        for entry in (entry for entry in self._declared if entry.route not in self._reports):
            report = Report().waits(OFFLINE_MAX_S * SECOND).declared(self.now_ns, OFFLINE_MAX_S * SECOND)
            self._outbox.append(entry._replace(report=report.encode()))
        for route, (entry, age_ns, last_ns, next_ns) in self._reports.items():
            if was_offline and any(own.route == route for own in self._outbox):
                self._store.add([entry._replace(report=Report().backlog(self.now_ns).encode())])
            if was_offline or now_ns >= next_ns:
                self._outbox.append(entry._replace(report=Report().clock(self.now_ns, age_ns).encode()))
                pause_ns = min(max(QUIET_NS, now_ns - last_ns), INTERVAL_NS_MAX)
                self._reports[route] = entry, age_ns, last_ns, now_ns + pause_ns
        if self._outbox and dice.random() < 0.5:
            first = dice.choice(self._outbox).route
            self._outbox.sort(key=lambda entry: entry.route != first)
        self._store.add(list(_in_batches(self._outbox)))
        self._outbox = []


class Handler(Writer):
    """Publishes the readings of a fleet again, with their devices, keys and times."""

    _offset = 0

    def upload(self, dice: Random) -> None:
        output = output_route(consumer_name(0))
        for _, entry in self._store.entries[self._offset :]:
            for event in entry.events if entry.given == input_route(self._plan, 0) else ():
                row = Row(event.device, event.key, event.time, event.value)
                self.publish(Entry(output, output, None, self.producer, []), row, "unbounded")
        self._offset = len(self._store.entries)
        super().upload(dice)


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
        self.name = name
        dice = Random(f"{outcome.plan.seed} {name} {partition}")
        self.reads = 1.0 if name == PROMPT else dice.choice(READS)
        self._commits = 0.0 if name == PROMPT else dice.choice(COMMITS)
        self._partition = partition
        self._producers = [_tag(f"{name} {number}") for number in range(consumer.partitions or 1)]
        self._consumer = consumer
        self._store = store
        self._outcome = outcome
        self._further = input_route(outcome.plan, 1), input_route(outcome.plan, 2)
        self._source = source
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
        self._inputs = [self._source, *(self._further[side - 1] for side in self._consumer.further_sides)]
        producer = self._producers[self._partition]
        self._graph = graph = mf.Graph(
            producer=producer, incarnation=self._runs.to_bytes(8), clock=self._store.clock
        )
        build(graph.pipe(self._source), self._consumer.stages, *self._further).into(
            self.output, name="stages"
        )
        self._announcer = install_announcer(graph, self.output, 1, self._epoch)
        self._tap = graph.links.tap(self.output)
        self._offset, state = self._saved
        restore_state(graph, state)

    def kill(self) -> None:
        self.close()
        self._start()

    def close(self) -> None:
        count, failures = self._graph.failures()
        if count and self._outcome.plan.loss != "dead letter":
            self._outcome.problems.append(f"{self.name}: {count} failures, such as {failures[0]}")
        if any(gap.cause == "late" for *_, gap in take_gaps(self._graph)):
            self._outcome.late.add(self.name)
        self._graph.close()

    def shed(self) -> None:
        shed_state(self._graph)

    def replay(self, dice: Random, end: int | None = None) -> None:
        """Read the store, with the knowledge of its writers that a new consumer has."""
        entries = [entry for _, entry in self._store.entries if entry.given in self._inputs and entry.events]
        routes = {entry.route: entry for entry in entries}.values()
        set_storage_time(self._graph, self._store.entries[0][0] if entries else 1)
        is_edited = self._outcome.plan.edit is not None
        for entry in routes:
            self._push(entry, Report().unread(0, entry.device is None or is_edited).encode(), STORE_PRODUCER)
        last = {
            (entry.route, entry.producer): (ns, entry)
            for ns, entry in self._store.entries
            if entry.given in self._inputs and entry.events
        }
        for stored_ns, entry in last.values():
            self._push(entry, Report().stored(stored_ns).encode(), entry.producer)
        end = len(self._store.entries) if end is None else end
        for place in sorted(dice.choices(range(end + 1), k=4)) if is_edited else ():
            self.read(dice, place)
            for entry in routes:
                has_union = self._consumer.stages[0].kind == "union"
                group = [own.route for own in routes if has_union and own.device == entry.device] or [
                    entry.route
                ]
                ahead = (own for _, own in self._store.entries[place:end] if own.route in group)
                since_ns = min((event.time for own in ahead for event in own.events), default=None)
                self._push(entry, Report().unread(since_ns, True).encode(), STORE_PRODUCER)
        self.read(dice, end)
        for entry in routes:
            self._push(entry, Report().unread(None, False).encode(), STORE_PRODUCER)
        self.commit()

    def _push(self, entry: Entry, report: bytes, producer: bytes) -> None:
        push_progress(self._graph, entry.given, report, producer, entry.route.addr.tag, entry.device)

    def rewind(self, dice: Random, consumer: Consumer | None = None, since_ns: int = NEVER) -> None:
        """Deploy a version, and correct the results from a time on, and those of superseded inputs."""
        store = self._store
        producers = {entry.producer for _, entry in store.entries if entry.given in self._inputs}
        times = [ns for p in producers for ns in store.rewinds.get(p, ())[len(self._applied.get(p, ())) :]]
        if times or self._outcome.plan.edit:
            self.read(dice)
            self.commit()
        if times:
            since_ns = max(ALL_TIMES, min(since_ns, min(times) - lookahead_ns(self._graph)))
        if since_ns == NEVER:
            return
        self._applied = dict(store.rewinds)
        store.rewinds[self._graph.producer] = (*store.rewinds.get(self._graph.producer, ()), since_ns)
        passed, self._saved = self._saved[0], (0, {})
        self._consumer = consumer or self._consumer
        self._since_ns = since_ns
        self.kill()
        (self.replay if self._outcome.plan.edit else self.read)(dice, passed)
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
                    report = limit_report(report, until_ns, stored_ns)
                self._push(entry, report, entry.producer)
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

    def _take_progress(self, siblings: list[bytes]) -> tuple[list[bytes], list[bytes]]:
        keeps_devices = all(stage.keeps_device for info in self._graph.operators() for stage in info.stages)
        devices = self._store.devices if keeps_devices else None
        return take_progress(self._graph, self._announcer, siblings, False, devices)

    def commit(self) -> None:
        producer = self._graph.producer
        state = len(self._store.rewinds.get(producer, ()))
        entry = Entry(self.output, self.output, None, producer, [], b"", state, self._since_ns is not None)
        siblings = [producer for producer in self._producers if producer != entry.producer]
        has_news = progress_interval(self._graph, self._announcer) is not None
        before, after = self._take_progress(siblings) if has_news else ([], [])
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
        self._devices = {name: Writer(plan, name, self._store) for name in plan.clocks}
        self._handlers = [Handler(plan, "handler", self._store)] if plan.consumers[0].is_handler else []
        for writer in (*self._devices.values(), *self._handlers):
            stack.callback(writer.close)
        if plan.layout == "source":
            self._devices = dict.fromkeys(plan.clocks, self._devices[VICTIM])
        #: the readings of the devices that cannot reach their source
        self._buffers: dict[str, list[Reading]] = {}
        self._loses_next = False
        self._refilled_ns = 0
        self._workers: dict[str, list[Task]] = {}
        source = input_route(plan, 0)
        #: the rewinds that wait for their consumer, and the first consumer that may have to follow one
        self._rewinds: list[Rewind] = []
        self._outdated = len(plan.consumers)
        for number in range(len(plan.consumers)):
            consumer = plan.first_version(number)
            if not consumer.is_handler:
                self._workers[f"worker-{number}"] = self._tasks_of(consumer_name(number), consumer, source)
            source = output_route(consumer_name(number))
        self._tasks = [task for tasks in self._workers.values() for task in tasks]
        self._tasks += self._tasks_of(PROMPT, Consumer(plan.stages), input_route(plan, 0))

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
        steps = {at_s: list(own) for at_s, own in groupby(plan.steps, lambda step: step.at_s)}
        ends = (plan.close_s + more for more in (0, 200))
        for at_s in sorted({*steps, *plan.watched, *range(DAY_S, plan.close_s, DAY_S), *ends}):
            self._clock.wall_ns = plan.time_ns(at_s)
            for step in steps.get(at_s, ()):
                self._do(step)
            # A seed for each second keeps the rest of a run as it is when steps are removed.
            self._pass_second(Random(f"{plan.seed} {at_s}"), is_quiet=at_s not in plan.watched)
        dice = Random(plan.seed)
        while self._rewinds or self._outdated < len(plan.consumers):
            self._continue_rewinds(dice)
        for task in self._tasks:
            task.read(dice)
            task.commit()
        self._store.refill(self._refilled_ns)
        self._tasks_of(REPLAY, Consumer(plan.stages), input_route(plan, 0))[0].replay(dice)
        for name in (*map(consumer_name, range(len(plan.consumers))), PROMPT, REPLAY):
            self._collect(name)
        return self._outcome

    def _collect(self, name: str) -> None:
        route = output_route(name)
        entries = [(ns, entry) for ns, entry in self._store.entries if entry.given == route]
        self._outcome.stored[name] = [
            event
            for _, entry in entries
            for event in entry.events
            if event.time < _superseded_ns(entry, self._store.rewinds)
        ]
        gaps: dict[tuple[bytes, int], Gap] = {}
        for stored_ns, entry in (pair for pair in entries if pair[1].report):
            until_ns = _superseded_ns(entry, self._store.rewinds)
            report = entry.report if until_ns == NEVER else limit_report(entry.report, until_ns, stored_ns)
            gaps |= {(entry.producer, gap.id): gap for gap in report_gaps(report)}
        self._outcome.gaps[name] = [_reported(gap) for gap in gaps.values() if not gap.is_filled]
        for stored_ns, entry in entries if name == PROMPT else ():
            for event in entry.events:
                self._outcome.record_result(event, stored_ns)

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
            self._publish(step)
        elif step.what == "deploy" and (edit := self._plan.edit):
            self._rewinds.append(Rewind(step.at_s, edit.consumer, edit.old_stages, step.at_s))
        elif step.what == "refill":
            self._refilled_ns = self._clock.wall_ns
        elif tasks := self._workers.get(step.who):
            if step.what in ("kill", "shed"):
                getattr(tasks[step.at_s % len(tasks)], step.what)()
            for task in tasks if step.what in ("disconnect", "reconnect") else ():
                task.is_online = step.what == "reconnect"
        elif step.who in self._devices:
            self._inject(step.what, step.who)

    def _publish(self, reading: Reading) -> None:
        plan = self._plan
        if reading.device in self._buffers and not self._loses_next:
            self._buffers[reading.device].append(reading)
            return
        writer = self._devices[reading.device]
        time_ns = writer.now_ns if reading.time_s is None else plan.time_ns(reading.time_s)
        side = plan.route_side(reading)
        routes = input_route(plan, side), input_route(plan, side, reading.device)
        entry = Entry(*routes, reading.device if plan.layout == "fleet" else None, writer.producer, [])
        age = plan.ages[reading.device] if reading.side < 2 else "unbounded"
        writer.publish(
            entry, Row(None, reading.key, time_ns, float(reading.value)), age, is_lost=self._loses_next
        )
        self._loses_next = False
        self._outcome.record(reading, time_ns)

    def _inject(self, what: str, device: str) -> None:
        writer = self._devices[device]
        match what:
            case "disconnect" if self._plan.layout == "source":
                self._buffers[device] = []
            case "disconnect" | "reconnect":
                writer.is_online = what == "reconnect"
                for reading in self._buffers.pop(device, ()):
                    self._publish(reading)
            case "kill":
                writer.kill()
            case "lose" | "reject":
                self._loses_next = True
            case "retire" | "replace":
                writer.retire()
            case "restore":
                writer.lose_disk()
                writer.state(Report().gap(Gap("lost", None, writer.now_ns)))
            case "step clock":
                writer.state(Report().gap(Gap("clock_step", writer.now_ns - STEP_S * SECOND, writer.now_ns)))
                writer.skew_ns -= STEP_S * SECOND
            case _:
                pass

    def _pass_second(self, dice: Random, *, is_quiet: bool) -> None:
        """:param is_quiet: whether it stands for a long time, in which every task catches up"""
        writers = list(dict.fromkeys(self._devices.values()))
        for writer in (*dice.sample(writers, len(writers)), *self._handlers):
            writer.upload(dice)
        self._store.add(self._store.retirements if is_quiet else [])
        if self._plan.rewinds and dice.random() < 0.3:
            self._continue_rewinds(dice)
        for task in self._tasks:
            if task.is_online and (dice.random() < task.reads or is_quiet):
                task.read(dice)
                if is_quiet or task.name == PROMPT:
                    task.commit()
