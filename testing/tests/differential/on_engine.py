"""Runs a plan on the engine alone: graphs in the place of devices and consumers, and a list as the store."""

import asyncio
import hashlib
import math
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import groupby
from random import Random
from typing import Any, Final

import meshfold as mf
from meshfold_core.kernel.determinism import LogClock
from meshfold_core.model.versions import WITHDRAWN, CurrentVersions, publish_version
from meshfold_core.operators.graph_state import GraphState, capture_state, restore_state
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.gap_records import is_unstored
from meshfold_mesh.consumers.pipelines.analysis.lookback import lookahead_ns
from meshfold_mesh.consumers.pipelines.corrections.repair import RepairPlan, repair
from meshfold_mesh.consumers.pipelines.corrections.repairs import Repairs
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring
from meshfold_mesh.consumers.ranges import Keys, Range, key_text
from meshfold_mesh.protocol.supersessions import ALL_TIMES, NEVER
from meshfold_native import (
    STORE_PRODUCER,
    Gap,
    Report,
    batch_events,
    batch_times,
    correct_table,
    correction_indices,
    event_gap,
    events_report,
    install_announcer,
    limit_report,
    progress_interval,
    push_events,
    push_progress,
    set_batch_origins,
    set_storage_time,
    shed_state,
    split_key,
    take_gaps,
    take_progress,
    without_revisions,
)
from testing.tests.differential.engine_store import Entry, Rewinds, Snapshot, Store, open_gaps
from testing.tests.differential.oracle import INVALID, SECOND, Row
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
    Correction,
    Plan,
    Reading,
    Rewind,
    Step,
)
from testing.tests.differential.stages import Check, build, input_route, output_route

#: Each task draws the probabilities that it reads in a second, and that it takes a checkpoint after an entry.
READS: Final = (0.1, 0.7, 1.0)
COMMITS: Final = (0.0, 0.05, 0.3, 1.0)
#: A task that stored nothing for more than eight days would stop counting for its readers.
COMMIT_NS_MAX: Final = DAY_S * SECOND
#: A writer reports this long after an event, and then at doubling intervals up to the maximum.
QUIET_NS: Final = QUIET_S * SECOND
INTERVAL_NS_MAX: Final = 180 * SECOND
#: After so many checkpoints without new input, repairs must have ended.
COMMITS_MAX: Final = 2000


def _tag(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()[:8]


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
        #: by the id of a first version: the last one
        self._versions: dict[str, mf.Event[float]] = {}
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

    def correct(self, entry: Entry, first: mf.Event[float], value: float | None, age: int | str) -> None:
        """:param entry: that of the first version"""
        envelope = {"key": first.key, "time": first.time, "_replaces": self._versions.get(first.id, first)}
        event = self._event(entry, WITHDRAWN if value is None else float(value), envelope, age)
        self._outbox.append(entry._replace(events=[event]))
        self._versions[first.id] = event

    def _event(
        self, entry: Entry, value: object, envelope: dict[str, Any], age: int | str
    ) -> mf.Event[float]:
        with self._graph.links.tap(entry.route) as tap:
            publish_version(self._graph, entry.route, value, envelope)
            batch = tap.drain()
        assert batch is not None
        meta = batch.meta
        if age != 0:
            kind: Any = "key" if self._plan.layout == "source" else "device"
            meta = set_batch_origins(meta, kind, published_ns=self.now_ns, bounded=isinstance(age, int))
        return batch_events(
            entry.route, meta, batch.payload, batch.producer, batch.incarnation, (), entry.device
        )[0]

    def publish(self, entry: Entry, row: Row, age: int | str, *, is_lost: bool = False) -> mf.Event[float]:
        """:param age: as in `Plan.ages`"""
        event = self._event(entry, row.value, {"device": row.device, "key": row.key, "time": row.time}, age)
        if entry.route not in self._reports and self._plan.loss == "long outage":
            self._outbox.append(entry._replace(report=Report().waits(OFFLINE_MAX_S * SECOND).encode()))
        if gap := self._inherited.pop(entry.route, None):
            self._outbox.append(entry._replace(report=Report().gap(gap).encode()))
        if is_lost:
            cause = "source" if self._plan.loss == "reject" else "lost"
            self._outbox.append(entry._replace(report=Report().gap(Gap(cause, None, self.now_ns)).encode()))
        else:
            self._outbox.append(entry._replace(events=[event]))
        now_ns = self._store.clock.wall_ns
        next_ns = min(
            now_ns + QUIET_NS, self._reports[entry.route][3] if entry.route in self._reports else NEVER
        )
        age_ns = age * SECOND if isinstance(age, int) else None if age == UNDECLARED else 2**63 - 1
        self._reports[entry.route] = entry, age_ns, now_ns, next_ns
        return event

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
        check: Check,
    ) -> None:
        self.name = name
        self._check = check
        dice = Random(f"{outcome.plan.seed} {name} {partition}")
        self.reads = 1.0 if name == PROMPT else dice.choice(READS)
        self._commits = 0.0 if name == PROMPT else dice.choice(COMMITS)
        self._partition = partition
        self._producers = [_tag(f"{name} {number}") for number in range(consumer.partitions or 1)]
        self._store = store
        self._outcome = outcome
        self._further = input_route(outcome.plan, 1), input_route(outcome.plan, 2)
        self._source = source
        self.output = output_route(name)
        #: the rewinds upstream that it has applied
        self._applied: Rewinds = {}
        #: during a replay: the time of its first result
        self._since_ns: int | None = None
        self._epoch = 1
        self._saved: tuple[int, GraphState] = (0, {})
        self._saved_repairs: dict[str, bytes] = {}
        #: the last state of each gap that its stages have found
        self._gaps: dict[tuple[bytes, bytes, int], Gap] = {}
        #: by how much the clock of its repairs is ahead, because it has skipped their waits
        self._skipped_ns = 0
        #: while it reads a backlog from the first event: the corrections in it
        self._backlog: CurrentVersions | None = None
        self._committed_ns = store.clock.wall_ns
        self._runs = 0
        self.is_online = True
        self._deploy(consumer)
        self._start()

    def _start(self) -> None:
        self._runs += 1
        self._inputs = [self._source, *(self._further[side - 1] for side in self._consumer.further_sides)]
        producer = self._producers[self._partition]
        self._graph = graph = mf.Graph(
            producer=producer, incarnation=self._runs.to_bytes(8), clock=self._store.clock
        )
        self._build(graph)
        self._announcer = install_announcer(graph, self.output, 1, self._epoch)
        self._tap = graph.links.tap(self.output)
        self._offset, state = self._saved
        restore_state(graph, state)
        if self._offset:
            set_storage_time(graph, self._store.entries[self._offset - 1][0])
        self._repairs = Repairs(
            graph, self._saved_repairs, Counter(), lambda: self._store.clock.wall_ns + self._skipped_ns
        )
        self._repairs.start(self._wiring, has_side_effects=False)
        #: the repair that the last checkpoint has begun
        self._begun: tuple[RepairPlan, Snapshot] | None = None

    def _build(self, graph: mf.Graph) -> None:
        pipe = build(graph.pipe(self._source), self._consumer.stages, *self._further, self._check.value)
        pipe.into(self.output, name="stages")

    def _deploy(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._wiring = OperatorWiring.of(self.name, self._build, None)

    def kill(self) -> None:
        self.close()
        self._start()

    def close(self) -> None:
        count, failures = self._graph.failures()
        if count and self._outcome.plan.loss != "dead letter":
            self._outcome.problems.append(f"{self.name}: {count} failures, such as {failures[0]}")
        self._take_gaps()
        self._repairs.close()
        self._graph.close()

    def _take_gaps(self) -> dict[tuple[bytes, bytes, int], Gap]:
        gaps = {(tag, producer, gap.id): gap for tag, producer, gap in take_gaps(self._graph)}
        if any(gap.cause == "late" for gap in gaps.values()):
            self._outcome.late.add(self.name)
        if any(gap.is_filled and is_unstored(gap.cause, gap.since_ns) for gap in gaps.values()):
            self._repairs.lift_doubts()
        return gaps

    def redrive(self) -> None:
        """Process its dead letters again. It has read all entries."""
        for _, entry in self._store.of(self._source):
            for event in (own for own in entry.events if own.value == INVALID and self._is_own(own)):
                push_events(self._graph, entry.route, [event])
                self._push_gap(entry, event, "dead_letter", is_filled=True)
                if not self._repairs.invalidate_redriven(entry.given, event):
                    self._push_gap(entry, event, "late")
        self.commit()

    def _push_gap(self, entry: Entry, event: mf.Event[float], cause: str, *, is_filled: bool = False) -> None:
        if not event.provisional:
            self._push(entry, event_gap(event, cause, is_filled), event.producer)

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
        self._backlog = CurrentVersions(event for entry in entries for event in entry.taken(self._applied))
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
        self._backlog = None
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
        self._deploy(consumer or self._consumer)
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
            until_ns = entry.superseded_ns(self._applied)
            self._take(entry, list(filter(self._is_own, entry.taken(self._applied))))
            if entry.report or not all(map(self._is_own, entry.events)):
                report = entry.report or events_report(entry.events, stored_ns)
                if until_ns < NEVER:
                    report = limit_report(report, until_ns, stored_ns)
                self._push(entry, report, entry.producer)
            if dice.random() < self._commits or stored_ns > self._committed_ns + COMMIT_NS_MAX:
                self.commit()
        graph.advance()

    def _take(self, entry: Entry, events: list[mf.Event[float]]) -> None:
        """Revisions invalidate results, and the other events enter the graph."""
        repairs = self._repairs
        is_table = entry.given in self._wiring.table_inputs
        repaired = {event.id: event for event in repairs.out_of_order(entry.given, events)}
        if self._backlog is not None and not is_table:
            events = without_revisions(self._backlog.select(events))
        revisions = set(correction_indices(events, additions=repairs.covers_all))
        runs = groupby(enumerate(events), lambda pair: (pair[0] in revisions, pair[1].id in repaired))
        for (is_revision, is_late), run in runs:
            alike = [event for _, event in run]
            if is_late and not is_revision:
                self._take_revisions(entry, [repaired[event.id] for event in alike])
            (self._take_revisions if is_revision else self._push_events)(entry, alike)

    def _take_revisions(self, entry: Entry, events: list[mf.Event[float]]) -> None:
        if events:
            correct_table(self._graph, entry.given, events)
        for event in () if entry.given in self._wiring.table_inputs else events:
            cause = Range(Keys("key", key_text(event)), event.time, event.time)
            self._repairs.invalidate(entry.given, [(cause, event.producer)])
            if not self._repairs.covers_all:
                self._push_gap(entry, event, "late")

    def _push_events(self, entry: Entry, events: list[mf.Event[float]]) -> None:
        """A task undoes the step of a dead letter, and reports a gap that a redrive can fill."""
        may_fail = (
            self._outcome.plan.is_redriven and not self._check.is_fixed and "/meter/" in entry.route.text
        )
        for fails, run in groupby(events, lambda event: may_fail and event.value == INVALID):
            if fails:
                self._push_gap(entry, next(run), "dead_letter")
            else:
                push_events(self._graph, entry.route, list(run))

    def _is_own(self, event: mf.Event[float]) -> bool:
        return _tag(event.device or event.key or "")[0] % len(self._producers) == self._partition

    def _unread(self, end: int) -> Iterator[tuple[int, Entry]]:
        while self._offset < end:
            stored_ns, entry = self._store.entries[self._offset]
            self._offset += 1
            if entry.given in self._inputs:
                yield stored_ns, entry

    def _take_progress(self, siblings: list[bytes], *, is_held: bool) -> tuple[list[bytes], list[bytes]]:
        keeps_devices = all(stage.keeps_device for info in self._graph.operators() for stage in info.stages)
        devices = self._store.devices if keeps_devices else None
        return take_progress(self._graph, self._announcer, siblings, False, devices, is_held)

    def _drain(self) -> list[OutputBatch]:
        address = self.output.address
        batches = iter(self._tap.drain, None)
        return [OutputBatch(address, own.first_seq, own.count, own.meta, own.payload, b"") for own in batches]

    @property
    def _is_replaying(self) -> bool:
        return self._since_ns is not None or self._backlog is not None

    def _run_repair(self) -> list[bytes]:
        """Run the repair that the last checkpoint has begun, and return the reports of its gaps."""
        if self._begun is None:
            return []
        plan, snapshot = self._begun
        self._begun = None
        outcome = asyncio.run(repair(plan, snapshot))
        if not self._repairs.restore(plan, outcome):
            return []
        self._repairs.end(plan, outcome)
        return [Report().gap(gap, source).encode() for source, gap in outcome.gaps]

    def _results(self) -> list[mf.Event[float]]:
        """Take the live results, and then the corrections."""
        repairs = self._repairs
        repairs.collect()
        live = self._drain()
        for output in live:
            repairs.past.record_time(batch_times(output.meta)[2], self._committed_ns)
        live = [repairs.hold_back(output, is_prompt=not self._is_replaying) for output in live]
        run = self._graph.producer, self._graph.incarnation
        outputs = (*live, *repairs.publish(1 << 20, self._drain))
        return [
            e for own in outputs for e in batch_events(self.output, own.meta, own.payload, *run, (), None)
        ]

    def _begin_repair(self) -> None:
        repairs = self._repairs
        self._gaps |= self._take_gaps()
        if repairs.has_open_ranges:
            repairs.close_windows()
        if self._is_replaying or repairs.invalid.taken or repairs.due_s > 0:
            return
        doubtful = [
            (
                Range.of_gap(gap)._replace(keys=Keys("device", device) if device else Keys("all")),
                producer if gap.cause in ("offline", "behind", "retired") else None,
            )
            for (tag, producer, _), gap in self._gaps.items()
            if gap.scope != "key" or gap.cause == "repeat"
            if is_unstored(gap.cause, gap.since_ns) and not gap.is_filled and self._wiring.has_stateful_stages
            for device in [split_key(gap.key)[0] or self._store.devices.get(tag)]
        ]
        if (plan := repairs.begin(doubtful)) is not None:
            snapshot = Snapshot(self._store, self._offset, self._applied, self._graph.producer, self._is_own)
            self._begun = plan, snapshot

    @property
    def has_repair(self) -> bool:
        """Whether a repair needs a checkpoint now."""
        return self._begun is not None or self._repairs.due_s == 0

    def settle(self) -> None:
        """Take checkpoints until no repair is due. This stands for a long time."""
        for _ in range(COMMITS_MAX):
            self.commit()
            if self._begun is None:
                if (due_s := self._repairs.due_s) == math.inf:
                    return
                self._skipped_ns += math.ceil(due_s * SECOND)
        raise AssertionError(f"the repairs of {self.name} do not end: {list(self._repairs.invalid)}")

    def commit(self) -> None:
        producer = self._graph.producer
        state = len(self._store.rewinds.get(producer, ()))
        entry = Entry(self.output, self.output, None, producer, [], b"", state, self._since_ns is not None)
        siblings = [producer for producer in self._producers if producer != entry.producer]
        of_repair = self._run_repair()
        events = self._results()
        is_held = self._repairs.waiting_since_ns("awaited") is not None
        has_news = not is_held and progress_interval(self._graph, self._announcer) is not None
        before, after = self._take_progress(siblings, is_held=is_held) if has_news or is_held else ([], [])
        self._repairs.record_checkpoint(has_report=has_news)
        entries = [entry._replace(report=report) for report in (*of_repair, *before)]
        if published := [e for e in events if self._since_ns is None or e.time >= self._since_ns]:
            entries.append(entry._replace(events=published))
        self._store.add(entries + [entry._replace(report=report) for report in after])
        self._begin_repair()
        self._saved = (self._offset, capture_state(self._graph))
        self._saved_repairs = self._repairs.parts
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
        self._buffers: dict[str, list[Reading | Correction]] = {}
        self._loses_next = False
        self._check = Check()
        #: by the `id` of a reading: its route and its event
        self._published: dict[int, tuple[Entry, mf.Event[float]]] = {}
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
            Task(
                name, partition, consumer, source, store=self._store, outcome=self._outcome, check=self._check
            )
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
            task.settle()
        self._store.refill(self._refilled_ns)
        (task,) = self._tasks_of(REPLAY, Consumer(plan.stages), input_route(plan, 0))
        task.replay(dice)
        task.settle()
        for name in (*map(consumer_name, range(len(plan.consumers))), PROMPT, REPLAY):
            self._collect(name)
        return self._outcome

    def _collect(self, name: str) -> None:
        entries = self._store.of(output_route(name))
        rewinds = self._store.rewinds
        self._outcome.stored[name] = [event for _, entry in entries for event in entry.taken(rewinds)]
        self._outcome.gaps[name] = list(map(_reported, open_gaps(entries, rewinds)))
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

    def _do(self, step: Step) -> None:
        if isinstance(step, Rewind):
            self._rewinds.append(step)
        elif isinstance(step, Reading):
            self._publish(step)
        elif isinstance(step, Correction):
            self._correct(step)
        elif step.what == "redrive":
            self._redrive()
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
        row = Row(None, reading.key, time_ns, float(reading.value))
        self._published[id(reading)] = (
            entry,
            writer.publish(entry, row, plan.age_of(reading), is_lost=self._loses_next),
        )
        self._loses_next = False
        self._outcome.record(reading, time_ns)

    def _correct(self, correction: Correction) -> None:
        device = correction.reading.device
        if device in self._buffers:
            self._buffers[device].append(correction)
            return
        entry, event = self._published[id(correction.reading)]
        self._devices[device].correct(entry, event, correction.value, self._plan.age_of(correction.reading))
        self._outcome.correct(correction, event.time)

    def _redrive(self) -> None:
        tasks = [task for task in self._tasks if task.name in (consumer_name(0), PROMPT)]
        for task in tasks:
            task.read(Random(self._plan.seed))
        self._check.is_fixed = True
        for task in tasks:
            task.redrive()

    def _inject(self, what: str, device: str) -> None:
        writer = self._devices[device]
        match what:
            case "disconnect" if self._plan.layout == "source":
                self._buffers[device] = []
            case "disconnect" | "reconnect":
                writer.is_online = what == "reconnect"
                for step in self._buffers.pop(device, ()):
                    self._do(step)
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
                if is_quiet:
                    task.settle()
                elif task.name == PROMPT or task.has_repair:
                    task.commit()
