"""The reach of stages, their late signal and their final times, checked against batch runs on the engine."""

import asyncio
from collections import Counter
from itertools import product
from pathlib import Path
from random import Random

import pytest

import meshfold as mf
from meshfold.actors import Actor, Effects, In, Network, Out, Tick, template
from meshfold.core import Graph, increase, time_weighted_mean
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.kernel.kernel import hooks_of, set_hooks
from meshfold_core.model.clocks import ManualClock
from meshfold_core.model.failure_policy import Retry
from meshfold_core.operators import expressions
from meshfold_core.operators.savepoints import Savepoints
from meshfold_mesh.consumers.pipelines.analysis.reach import Reach
from meshfold_mesh.consumers.pipelines.corrections.recompute import StoredInput, recompute
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring
from meshfold_mesh.consumers.ranges import ALL_KEYS, FIRST_NS, LAST_NS, Keys, Range, key_text
from meshfold_native import (
    Gap,
    Report,
    batch_events,
    correct_table,
    final_times,
    install_announcer,
    publish_withdrawal,
    push_events,
    push_progress,
    report_gaps,
    set_batch_origins,
    set_repaired_outputs,
    set_storage_time,
    take_gaps,
    take_invalid,
    take_progress,
)

pytestmark = pytest.mark.slow

SECOND = 10**9
T0 = 1_893_369_600 * SECOND
LEFT = mf.route("plant/in/left", float, retention="7d")
RIGHT = mf.route("plant/in/right", float, retention="7d")
OUT = mf.route("plant/out/results", float, retention="7d")
OTHER = mf.route("plant/out/other", float, retention="7d")
SUM = mf.sum_()
PAIR = mf.value[0] * 1000 + mf.value[1]
PARTIAL = "STATE_PARTIAL"


def piped(stages):
    return lambda graph: stages(graph.pipe(LEFT)).into(OUT, name="results")


def network(*actors, right=False):
    def build(graph):
        net = Network(graph, "line")
        for number, (name, settings) in enumerate(actors):
            types = (
                {"left": float, "right": float}
                if right and not number
                else {"in": float}
                if not number
                else {}
            )
            if not right or number:
                types |= {"out": float}
            net.add(f"a{number}", template(name, **settings), types=types)
        first = "a0.left" if right else "a0.in"
        for number in range(1, len(actors)):
            net.connect(f"a{number - 1}.out", f"a{number}.in")
        net.start()
        graph.connect(LEFT, net.route(first))
        if right:
            graph.connect(RIGHT, net.route("a0.right"))
        graph.connect(net.route(f"a{len(actors) - 1}.out"), OUT)

    return build


def or_zero(left, right):
    return left * 1000 + (right or 0)


WINDOW = ("window", {"width": "20s", "aggregate": "sum"})
OF_PAIR = ("compute", {"expression": "left * 1000 + right"})
GATEWAY = b"""
format = "meshfold-network/1"
name = "line"
connections = [
    { source = "load", sink = "scaled.in" },
    { source = "scaled.out", sink = "used.in" },
    { source = "used.out", sink = "totals" },
]

[routes]
load = { address = "plant/in/left", schema = "float", retention = "7d" }
totals = { address = "plant/out/results", schema = "float", retention = "7d" }

[actors]
scaled = { use = "compute", config = { expression = "value * 2" } }
used = { use = "window", config = { width = "20s", aggregate = "increase" } }
"""
KINDS = {
    "map": piped(lambda p: p.map(lambda n: n + 1).filter(mf.value > 3).flat_map(lambda n: [n, -n])),
    "tumbling": piped(lambda p: p.tumbling_window("20s", aggregate=SUM)),
    "grace": piped(lambda p: p.tumbling_window("20s", aggregate=SUM, grace="7s", out_of_orderness="3s")),
    "hopping": piped(lambda p: p.hopping_window("30s", "10s", aggregate=SUM)),
    "calendar": piped(lambda p: p.calendar_window("1h", aggregate=SUM)),
    "chained": piped(
        lambda p: p.hopping_window("20s", "10s", aggregate=SUM).tumbling_window("1m", aggregate=SUM)
    ),
    "union": piped(lambda p: p.union(RIGHT).tumbling_window("20s", aggregate=SUM)),
    "key_by": piped(lambda p: p.key_by(lambda n: n % 2).tumbling_window("20s", aggregate=SUM)),
    "per_device": piped(
        lambda p: p.key_by(mf.value % 2, per_device=True).tumbling_window("20s", aggregate=SUM)
    ),
    "fleet": piped(
        lambda p: p.tumbling_window("10s", aggregate=SUM).key_by(mf.key).tumbling_window("30s", aggregate=SUM)
    ),
    "regrouped results": piped(lambda p: p.tumbling_window("20s", aggregate=SUM).key_by(mf.device)),
    "interval join": piped(lambda p: p.interval_join(RIGHT, "12s", PAIR)),
    "left join": piped(
        lambda p: p.interval_join(RIGHT, None, or_zero, before="5s", after="9s", missing="none")
    ),
    "cross join": piped(lambda p: p.interval_join(RIGHT, "3s", PAIR, unsafe_cross=True)),
    "lookup": piped(
        lambda p: p.lookup_join(RIGHT, or_zero, missing="none").tumbling_window("20s", aggregate=SUM)
    ),
    "lookup by": piped(lambda p: p.lookup_join(RIGHT, or_zero, key_by=(mf.key, mf.key), missing="none")),
    "waiting lookup": piped(lambda p: p.lookup_join(RIGHT, PAIR, missing="wait", wait="5s")),
    "event_time": piped(
        lambda p: p.tumbling_window("20s", aggregate=SUM, event_time=expressions.event_time - 7 * SECOND),
    ),
    "session": piped(lambda p: p.session_window("14s", aggregate=SUM)),
    "sessions in windows": piped(
        lambda p: p.session_window("14s", aggregate=SUM).tumbling_window("1m", aggregate=SUM)
    ),
    "debounce": piped(lambda p: p.debounce("9s")),
    "throttle": piped(lambda p: p.throttle("13s")),
    "sample": piped(lambda p: p.sample("15s")),
    "coalesce": piped(lambda p: p.coalesce_latest("13s")),
    "increase": piped(lambda p: p.tumbling_window("20s", aggregate=increase())),
    "mean": piped(lambda p: p.hopping_window("20s", "10s", aggregate=time_weighted_mean())),
    "meters of a fleet": piped(
        lambda p: (
            p.tumbling_window("20s", aggregate=time_weighted_mean())
            .key_by(mf.key)
            .tumbling_window("1m", aggregate=SUM)
        )
    ),
    "empty": piped(lambda p: p.tumbling_window("5s", aggregate=SUM, empty=True, expire="20s")),
    "network": network(("compute", {"expression": "value + 1"}), WINDOW, ("key_by", {"by": "key"}), WINDOW),
    "network join": network(("join", {"within": "12s"}), OF_PAIR, WINDOW, right=True),
    "network lookup": network(("lookup_join", {"missing": "drop"}), OF_PAIR, WINDOW, right=True),
    "network session": network(("window", {"gap": "14s", "aggregate": "sum"})),
    "gateway file": lambda graph: Plan(Path("line.toml"), GATEWAY, GatewayEnvironment(Effects())).install(
        graph
    ),
    "network resample": network(("resample", {"every": 15})),
}


def count_and_remind(state, value):
    """The timers repeat, until the count of a key has run down."""
    state.value += 1
    if not state.timers:
        state.set_timer(state.time + 7 * SECOND)
    yield value


def remind(state):
    yield state.value
    state.value -= 1
    if state.value > 0:
        state.set_timer(state.time + 7 * SECOND)


#: A repair of these also has to restore the live state.
RUNNING_KINDS = {
    "scan": piped(lambda p: p.scan(SUM)),
    "expiring scan": piped(lambda p: p.scan(lambda total, n: total + n, 0.0, expire="9s")),
    "distinct": piped(lambda p: p.map(mf.value % 2).distinct()),
    "hysteresis": piped(lambda p: p.map(mf.value % 6).hysteresis(1, 4).map(float)),
    "delays": piped(lambda p: p.map(mf.value % 6).hysteresis(2, 3, high_for="9s", low_for="4s").map(float)),
    "timers": piped(lambda p: p.process(count_and_remind, 0.0, on_timer=remind)),
    "timers in windows": piped(
        lambda p: p.process(count_and_remind, 0.0, on_timer=remind).tumbling_window("20s", aggregate=SUM)
    ),
}


def rows(events):
    return Counter((key_text(event), event.time, round(event.value, 6)) for event in events)


class Run:
    """A live graph whose outputs are repaired, and its stored input. Each device is a producer."""

    def __init__(self, build, repaired=(OUT,)):
        self.wiring = OperatorWiring.of("results", build, None)
        self.graph = Graph(clock=ManualClock())
        set_hooks(self.graph, hooks := ConsumerHooks(Retry(0)))
        build(self.graph)
        self.announcers = {r: install_announcer(self.graph, r, 0, 1) for r in self.wiring.outputs}
        for start in hooks.starts:
            start()
        self.taps = [self.graph.links.tap(route) for route in self.wiring.outputs]
        self.reach = Reach(self.graph, self.wiring.inputs, OUT, has_side_effects=True)
        self.results = []
        self.graph.observe(OUT, self.results.append)
        if repaired is not None:
            set_repaired_outputs(self.graph, repaired)
        set_storage_time(self.graph, T0 + 2 * 86_400 * SECOND)
        self.stored = {route: [] for route in self.wiring.inputs}
        self.gaps = []
        self.reads = []
        self._writers = {}

    def close(self):
        for graph in (self.graph, *self._writers.values()):
            graph.close()

    def write(self, route, writer, publish, published=None):
        if writer not in self._writers:
            self._writers[writer] = Graph(producer=writer.encode().ljust(8), clock=ManualClock(T0))
        graph = self._writers[writer]
        with graph.links.tap(route) as tap:
            publish(graph)
            batch = tap.drain()
        meta = batch.meta
        if published is not None:
            meta = set_batch_origins(meta, "device", published_ns=T0 + published * SECOND)
        return batch_events(route, meta, batch.payload, batch.producer, batch.incarnation, ())[0]

    def send(self, second, value=1.0, *, route=LEFT, writer="a", device=None, key="k", published=None):
        if route not in self.stored:
            return None
        time = T0 + int(second * SECOND)
        event = self.write(
            route, writer, lambda g: g.publish(route, value, time=time, device=device, key=key), published
        )
        self.stored[route].append(event)
        push_events(self.graph, route, [event])
        for tap in self.taps:
            tap.drain()
        return event

    def revise(self, old, value):
        """Replace an event, or withdraw it if there is no value."""
        route = old.route
        same = {"time": old.time, "device": old.device, "key": old.key, "_replaces": old}
        if value is None:
            revision = self.write(route, "office", lambda graph: publish_withdrawal(graph, route, **same))
        else:
            revision = self.write(route, "office", lambda graph: graph.publish(route, value, **same))
        self.stored[route] = [own for own in self.stored[route] if own is not old]
        self.stored[route] += [] if value is None else [revision]
        correct_table(self.graph, route, [revision])

    def report(self, report, writer="a"):
        push_progress(self.graph, LEFT, report.encode(), writer.encode().ljust(8), LEFT.tag)

    async def _read(self, route, wanted):
        self.reads.append(wanted)
        events = [event for event in self.stored[route] if wanted.has(key_text(event), event.time)]
        return StoredInput(events, [gap for gap in self.gaps if wanted.overlaps(Range.of_gap(gap))])

    def recompute(self, results, cause_until_ns=LAST_NS, keys=None):
        return asyncio.run(recompute(self.wiring, self.reach, results, cause_until_ns, self._read, keys))

    def causes(self):
        return [Range.of_gap(gap) for tag, _, gap in take_invalid(self.graph) if tag == OUT.tag]

    def reported(self, route=OUT):
        before, _ = take_progress(self.graph, self.announcers[route], [])
        return [gap.cause for report in before for gap in report_gaps(report)]


@pytest.fixture
def start():
    runs = []

    def started(*arguments, **options):
        runs.append(Run(*arguments, **options))
        return runs[-1]

    yield started
    for run in runs:
        run.close()


def readings(dice, count=90):
    """Return the arguments of `Run.send`, in order. No two have the same time."""
    all_readings = []
    second = level = 0
    for _ in range(count):
        second += dice.choice((1, 1, 1, 2, 3, 17))
        level = max(0, level + dice.choice((0, 1, 2, 5, 9, -1)))
        device = dice.choice("ab")
        options = {"route": dice.choice((LEFT, LEFT, RIGHT)), "key": dice.choice("xy")}
        all_readings.append((second, float(level), options | {"writer": device, "device": device}))
    return all_readings


def begin(run, writers="ab"):
    for writer in writers:
        for route in (RIGHT, LEFT):
            run.send(-1, 0.0, route=route, writer=writer, device=writer, key="begin")


def end(run, writers="ab"):
    for second in (20_000, 30_000):
        for writer, device, route in product(writers, "ab", (RIGHT, LEFT)):
            run.send(second, 0.0, route=route, writer=writer, device=device, key="end")


EVERYTHING = Range(ALL_KEYS, T0 - 100 * SECOND, T0 + 4000 * SECOND)


@pytest.mark.seeds(range(2))
@pytest.mark.parametrize("kind", KINDS | RUNNING_KINDS)
def test_recomputing_any_range_of_an_undisturbed_run_gives_its_results(start, kind, seed):
    dice = Random(seed)
    run = start((KINDS | RUNNING_KINDS)[kind])
    assert run.reach.outcome == "recomputed"
    begin(run)
    for device, key in product("ab", ("x", "y", "end")) if kind == "waiting lookup" else ():
        # A first version applies to all earlier items, also to those that have waited in vain.
        run.send(0, route=RIGHT, writer=device, device=device, key=key)
    for second, value, options in readings(dice):
        run.send(second, value, **options)
    end(run)
    assert run.causes() == []
    for _ in range(3):
        chosen = dice.choice(run.results[:-1] or run.results)
        keys = dice.choice((ALL_KEYS, Keys("key", key_text(chosen)), Keys("device", "a")))
        since_ns = min(chosen.time - dice.choice((0, 1, 25 * SECOND)), EVERYTHING.until_ns)
        wanted = Range(keys, since_ns, since_ns + dice.choice((0, 1, 40 * SECOND, 200 * SECOND)))
        only = dice.choice((None, [key_text(chosen)])) if keys == ALL_KEYS else None
        live = [
            e
            for e in run.results
            if wanted.has(key_text(e), e.time) and key_text(e) in (only or [key_text(e)])
        ]
        recomputed = run.recompute(wanted, keys=only)
        assert rows(recomputed.results) == rows(live)
        assert {(e.result_id, e.window_start, PARTIAL in e.taints) for e in recomputed.results} == {
            (e.result_id, e.window_start, PARTIAL in e.taints) for e in live
        }
        assert (recomputed.covered, recomputed.failures) == (wanted, [])


@pytest.mark.seeds(range(2))
@pytest.mark.parametrize("kind", KINDS)
def test_every_result_that_late_input_changes_is_covered_by_an_invalidation(start, kind, seed):
    dice = Random(seed)
    run = start(KINDS[kind])
    begin(run)
    planned = readings(dice)
    for _ in range(4):
        place = dice.randrange(len(planned) - 1)
        second, value, options = planned.pop(place)
        writer = dice.choice((options["writer"], options["writer"], "a", "new"))
        planned.insert(place + dice.choice((1, 3, 10, 30)), (second, value, options | {"writer": writer}))
    promises = []
    for second, value, options in planned:
        run.send(second, value, **options)
        if run.results and dice.random() < 0.1:
            keys = dice.choice((ALL_KEYS, Keys("key", key_text(dice.choice(run.results)))))
            promises.append((len(run.results), final_times(run.graph, OUT, keys)[1]))
    end(run, ("a", "b", "new"))
    for count, listed in promises:
        assert [e for e in run.results[count:] if e.time <= listed.get(key_text(e), FIRST_NS)] == []
    assert final_times(run.graph, OUT, ALL_KEYS)[0] > EVERYTHING.until_ns
    assert [gap for *_, gap in take_gaps(run.graph) if gap.cause.startswith("late")] == []
    assert set(run.reported()) <= {"dropped"}

    causes = [(run.reach.affected(cause, at_input=False), cause) for cause in run.causes()]
    assert repaired(run, causes) == rows(run.recompute(EVERYTHING).results)


def repaired(run, causes):
    """Return the results after each affected range was replaced, as far as its recomputation covers it."""
    content = rows(event for event in run.results if EVERYTHING.has(None, event.time))
    for affected, cause in causes:
        wanted = affected._replace(until_ns=min(affected.until_ns, EVERYTHING.until_ns))
        recomputed = run.recompute(wanted, cause.until_ns)
        content = Counter({row: n for row, n in content.items() if not recomputed.covered.has(*row[:2])})
        content += rows(recomputed.results)
    return content


@pytest.mark.seeds(range(2))
@pytest.mark.parametrize("kind", KINDS)
def test_every_result_that_a_correction_changes_is_in_its_reach(start, kind, seed):
    dice = Random(seed)
    run = start(KINDS[kind])
    begin(run)
    causes = []
    for second, value, options in readings(dice):
        run.send(second, value, **options)
        if dice.random() < 0.06:
            route = dice.choice(list(run.stored))
            old = run.stored[route][-dice.randint(1, min(8, len(run.stored[route])))]
            run.revise(old, dice.choice((None, (old.value or 0) * 1.05 + 1)))
            if keys := run.reach.keys_of(route, Keys("key", key_text(old))):
                cause = Range(keys, old.time, old.time)
                causes.append((run.reach.affected(cause), cause))
    end(run)
    causes += [(run.reach.affected(cause, at_input=False), cause) for cause in run.causes()]
    assert repaired(run, causes) == rows(run.recompute(EVERYTHING).results)


def test_the_repair_of_one_window_reads_only_that_window(start):
    run = start(KINDS["tumbling"])
    for second in (1, 25, 45, 5):
        run.send(second)
    (cause,) = run.causes()
    last_ns = T0 + 20 * SECOND - 1
    assert run.reach.affected(cause) == Range(Keys("key", "k"), last_ns, last_ns)
    recomputed = run.recompute(run.reach.affected(cause))
    assert ([event.value for event in recomputed.results], recomputed.needed_since_ns) == ([2.0], T0)
    assert run.reads == [Range(Keys("key", "k"), T0, last_ns)]
    assert not run.graph.operators()[0].dropped.get("late")


@pytest.mark.parametrize("repaired", [None, ()], ids=["by default", "marked"])
def test_a_session_that_overlaps_a_final_one_is_tainted_and_reported(start, repaired):
    run = start(piped(lambda p: p.session_window("40s", aggregate=SUM)), repaired)
    for second in (0, 50, 30, 1000):
        run.send(second)
    assert [(event.value, PARTIAL in event.taints) for event in run.results] == [(1.0, False), (2.0, True)]
    assert run.reported() == ["late"]
    assert len(run.causes()) == (repaired is not None)


def test_a_late_item_is_a_gap_only_for_the_outputs_that_are_not_repaired(start):
    def build(graph):
        KINDS["tumbling"](graph)
        graph.pipe(OUT).scan(SUM, keys_max=9).into(OTHER)

    run = start(build)
    for second in (1, 25, 5, 45):
        run.send(second)
    assert sorted(tag for tag, *_ in take_invalid(run.graph)) == sorted([OUT.tag, OTHER.tag])
    assert (run.reported(), run.reported(OTHER)) == ([], ["late"])
    assert PARTIAL in run.graph.latest(OTHER).taints


@pytest.mark.parametrize(
    ("stages", "outcome"),
    [
        (lambda p: p.scan(SUM), "recomputed"),
        (lambda p: p.scan(max, 0.0, out_of_orderness="1s"), "recomputed"),
        (lambda p: p.scan(SUM, keys_max=9), "marked"),
        (lambda p: p.scan(max, 0.0, keys_max=9), "marked"),
        (lambda p: p.take(9), "marked"),
        (lambda p: p.silent_after("1m"), "marked"),
        (lambda p: p.join_latest(RIGHT, combine=PAIR), "marked"),
        (lambda p: p.lookup_join(RIGHT, PAIR, versioned=False), "marked"),
        (lambda p: p.union(mf.route("plant/in/live", float)), "marked"),
        (lambda p: p.session_window("5s", aggregate=SUM).key_by(mf.key).throttle("5s"), "marked"),
        (lambda p: p.tumbling_window("1m", aggregate=SUM, late=OTHER), "closed"),
        (lambda p: p.tumbling_window("1m", aggregate=SUM).results("first").scan(SUM), "closed"),
    ],
)
def test_an_output_is_recomputed_only_if_all_its_stages_have_a_reach(start, stages, outcome):
    assert start(piped(stages)).reach.outcome == outcome


def test_a_dead_meter_leaves_only_its_own_key_unsettled(start):
    run = start(KINDS["mean"])
    run.send(1, key="dead")
    for second in range(2, 200, 10):
        run.send(second)
    recomputed = run.recompute(Range(ALL_KEYS, T0, T0 + 100 * SECOND), T0 + 5 * SECOND)
    assert (recomputed.is_settled, recomputed.unsettled_keys) == (False, {"dead"})
    own = run.recompute(Range(Keys("key", "k"), T0, T0 + 100 * SECOND), T0 + 5 * SECOND)
    assert (own.is_settled, own.covered.until_ns) == (True, T0 + 30 * SECOND - 1)


@pytest.mark.parametrize("kind", ["lookup", "lookup by"])
def test_the_live_table_applies_a_replacement_and_a_withdrawal(start, kind):
    run = start(KINDS[kind])
    run.send(0, 5.0, route=RIGHT)
    price = run.send(10, 7.0, route=RIGHT)
    run.send(15)
    assert run.reach.keys_of(RIGHT, ALL_KEYS) is None
    for second, value in ((21, 8.0), (41, None)):
        used_ns = run.stored[LEFT][-1].time
        run.revise(run.stored[RIGHT][-1], value)
        assert set(run.causes()) == {Range(Keys("key", "k"), price.time, used_ns)}
        run.send(second)
    run.send(100)
    assert [event.value for event in run.results[:3]] == [1007.0, 1008.0, 1005.0]


def test_a_gap_behind_final_results_and_its_filling_invalidate_them(start):
    run = start(KINDS["tumbling"])
    for second in (1, 25, 45):
        run.send(second)
    lost = Range(Keys("key", "k"), T0 + 5 * SECOND, T0 + 6 * SECOND)
    run.report(Report().gap(Gap("source", T0 + 50 * SECOND, T0 + 51 * SECOND), 0))
    assert run.causes() == []
    for is_filled in (False, True):
        run.gaps = [Gap("source", lost.since_ns, lost.until_ns, is_filled=is_filled)]
        for _ in range(2 - is_filled):
            run.report(Report().gap(run.gaps[0], 0))
        assert run.causes() == [lost]
        recomputed = run.recompute(run.reach.affected(lost))
        assert [PARTIAL in event.taints for event in recomputed.results] == [not is_filled]
        assert len(recomputed.gaps) == (not is_filled)


def test_a_filled_gap_invalidates_the_window_that_it_has_tainted_after_the_last_event(start):
    run = start(KINDS["tumbling"])
    run.send(1)
    times = T0 + 5 * SECOND, T0 + 6 * SECOND
    run.report(Report().gap(Gap("source", *times), 0).clock(T0 + 60 * SECOND, 0))
    assert [PARTIAL in event.taints for event in run.results if not event.provisional] == [True]

    run.report(Report().gap(Gap("source", *times, is_filled=True), 0))

    assert run.causes() == [Range(Keys("key", "k"), *times)]


@pytest.mark.parametrize(
    "build",
    [
        piped(lambda p: p.map(lambda n: 1 / n).tumbling_window("20s", aggregate=SUM)),
        network(("compute", {"expression": "1 // value"}), WINDOW),
    ],
    ids=["function", "actor"],
)
def test_a_failure_in_a_repair_is_returned_and_taints_the_result(start, build):
    run = start(build)
    for second, value in ((1, 1.0), (2, 0.0), (25, 1.0), (45, 1.0)):
        run.send(second, value)
    recomputed = run.recompute(EVERYTHING)
    assert [event.time for event, _ in recomputed.failures] == [T0 + 2 * SECOND]
    assert [PARTIAL in event.taints for event in recomputed.results] == [True, False, False]


def test_a_repair_calls_no_function_of_another_output(start):
    calls = []

    def build(graph):
        KINDS["tumbling"](graph)
        graph.pipe(LEFT).peek(calls.append).into(OTHER)
        graph.observe(OUT, calls.append)

    run = start(build)
    run.send(1)
    assert (len(run.recompute(EVERYTHING).results), calls) == (1, [1.0])


def test_an_actor_with_side_effects_neither_starts_nor_marks_another_output(start):
    starts = []

    class Pump(Actor):
        in_ = In(float)
        out = Out(float)

        def start(self, _) -> None:
            starts.append(self)

        def run(self, tick: Tick) -> None:
            tick.done(out=tick[self.in_])

    def build(graph):
        KINDS["tumbling"](graph)
        net = Network(graph, "line")
        net.add("pump", Pump)
        net.start()
        graph.connect(OUT, net.route("pump.in"))
        graph.connect(net.route("pump.out"), OTHER)

    run = start(build)
    run.send(1)
    assert (len(run.recompute(EVERYTHING).results), len(starts)) == (1, 1)
    behind = Reach(run.graph, [LEFT], OTHER, has_side_effects=True)
    cause = Range(Keys("key", "k"), T0, T0)
    assert (behind.outcome, behind.affected(cause)) == ("marked", run.reach.affected(cause))


def test_an_item_behind_an_early_session_is_an_invalidation(start):
    run = start(KINDS["session"])
    run.send(0, published=0)
    run.report(Report().clock(T0 + 60 * SECOND, None))
    assert ["STATE_EARLY" in event.taints for event in run.results] == [True]
    run.send(5, published=70)
    assert run.causes() == [Range(Keys("key", "k"), T0 + 5 * SECOND, T0 + 5 * SECOND)]


def test_a_new_origin_does_not_repeat_a_window_of_a_forgotten_key(start):
    run = start(KINDS["tumbling"])
    for number in range(4200):
        run.send(number * 20, key=str(number))
    count = len(run.results)
    run.send(1, key="0", writer="new")
    run.send(4199 * 20, key="0", writer="new")
    assert (len(run.results), len(run.causes())) == (count, 1)


def test_invalidations_are_bounded_and_undone_with_their_step(start):
    run = start(KINDS["tumbling"])
    savepoints = Savepoints(run.graph, hooks_of(run.graph), (), ())
    run.send(10_000)
    for second in range(5000):
        run.send(second)
    hooks_of(run.graph).has_pending_payload = True
    savepoints.attempt(lambda: run.send(9000))
    savepoints.roll_back()
    causes = run.causes()
    assert len(causes) < 4096
    assert (min(own.since_ns for own in causes), max(own.until_ns for own in causes)) == (
        T0,
        T0 + 4999 * SECOND,
    )
