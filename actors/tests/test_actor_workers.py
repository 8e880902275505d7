"""Actors in threads, loops and processes: credit, deadlines, policies and the life cycle."""

import asyncio
import gc
import os
import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from actors.tests.sample_actors import (
    Burst,
    Fragile,
    Total,
    double,
    feed,
    kinds,
    reported,
    results,
    unexplained,
)
from core.tests.waiting import PATIENCE, until
from meshfold.actors import (
    Actor,
    DeadLetter,
    In,
    Network,
    Out,
    Restart,
    Retry,
    Sender,
    Stop,
    Tick,
    Var,
    actor,
)
from meshfold.core import (
    Event,
    FlowPolicy,
    Graph,
    ManualClock,
    Schema,
    SchemaMismatch,
    WiringError,
    WouldBlock,
    restore_checkpoint,
    save_checkpoint,
)
from meshfold.core.stores import Keyspace
from meshfold_actors.actor import Run
from meshfold_core.flow.credit_cycles import credit_cycles
from meshfold_native import edges


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def graph(clock: ManualClock) -> Graph:
    return Graph(name="kiln", clock=clock)


@pytest.fixture
def net(graph: Graph) -> Iterator[Network]:
    with Network(graph, "desk") as made:
        yield made
        assert unexplained(graph) == 0


HERE = pytest.mark.parametrize("run", ["inline", "thread", "loop"])


@pytest.mark.slow
@pytest.mark.parametrize("run", ["inline", "thread", "loop", "process"])
@pytest.mark.covers("R1", "R14")
def test_results_and_lineage_are_the_same_wherever_an_actor_runs(
    graph: Graph, net: Network, run: Run
) -> None:
    net.add("it", double, run=run, workers=2 if run in ("thread", "process") else 1)
    seen: list[Event[int]] = []
    graph.observe(net.route("it.out"), seen.append)
    net.start()
    sent = [graph.publish(net.route("it.value"), n, key="k", taints=["TIME_ESTIMATED"]) for n in range(600)]
    assert net.drain()
    assert [(e.value, e.parents, e.key, e.taints, e.operator) for e in seen] == [
        (2 * e.value, [e.id], "k", e.taints, "desk/it") for e in sent
    ]


@pytest.mark.covers("R1", "R14")
def test_coroutines_run_at_once_and_their_results_keep_the_order(graph: Graph, net: Network) -> None:
    ended = [asyncio.Event() for _ in range(8)]

    @actor
    async def backwards(value: int) -> int:
        if value < 7:
            await ended[value + 1].wait()
        ended[value].set()
        return value

    net.add("it", backwards, parallel=8)
    found = results(graph, net, "it.out")
    feed(net, *range(8))
    assert net.drain()
    assert found == [*range(8)]


@pytest.mark.parametrize(
    "options",
    [
        {"run": "fibre"},
        {"workers": 2},
        {"run": "thread", "workers": 2},
        {"run": "thread", "workers": 0},
        {"deadline": 1.0},
        {"run": "thread", "deadline": -1.0},
        {"parallel": 2},
        {"on_failure": "retry"},
        {"worker": 2},
    ],
)
@pytest.mark.covers("R14")
def test_a_way_to_run_that_cannot_work_is_refused(net: Network, options: dict[str, Any]) -> None:
    with pytest.raises(WiringError):
        net.add("it", Total, **options)
    assert net.actors() == []


# Sending and credit


class AsyncBurst(Actor):
    value = In(int)
    out = Out(int)

    async def run(self, tick: Tick[None]) -> None:
        for number in range(tick[self.value]):
            await tick.asend(self.out, number)
        tick.done(out=-1)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "run"), [(Burst, "thread"), (AsyncBurst, "loop"), (Burst, "process")])
@pytest.mark.covers("R7")
def test_send_waits_for_credit_and_does_not_freeze_after_55_values(
    graph: Graph, net: Network, kind: type[Actor], run: Run
) -> None:
    net.add("it", kind, run=run)
    with graph.stream(net.route("it.out"), capacity=4, overflow="block") as stream:
        feed(net, 300)
        assert reported(net, "full").port == "out"
        until(lambda: stream.counters.offered == 4)
        events = stream.blocking(PATIENCE)
        assert [next(events).value for _ in range(301)] == [*range(300), -1]


@pytest.mark.covers("R7")
def test_try_send_raises_when_the_credit_is_used_up(graph: Graph, net: Network) -> None:
    credits: list[int] = []
    published = threading.Event()

    class Eager(Burst):
        def run(self, tick: Tick[None]) -> None:
            while published.wait(PATIENCE):
                credits.append(tick.credit(self.out))
                tick.try_send(self.out, 1)

    net.add("it", Eager, run="thread")
    with graph.stream(net.route("it.out"), capacity=3, overflow="block") as stream:
        feed(net, 0)
        published.set()
        assert reported(net, "failed").error.startswith("WouldBlock: it.out has no credit")
        assert net.drain()
        assert (credits[0], credits[-1], stream.counters.offered) == (3, 0, len(credits) - 1)


@HERE
@pytest.mark.covers("R7", "R8")
def test_what_a_repeated_tick_sends_again_is_marked(graph: Graph, net: Network, run: Run) -> None:
    class Twice(Burst):
        def run(self, tick: Tick[None]) -> None:
            tick.send(self.out, 1)
            assert tick.attempt == 2
            tick.send(self.out, 2)
            tick.done()

    seen: list[tuple[int, bool]] = []
    net.add("it", Twice, run=run, on_failure=Retry(1, backoff=0))
    graph.observe(net.route("it.out"), lambda e: seen.append((e.value, "DELIVERY_DUPLICATED" in e.taints)))
    feed(net, 0)
    assert net.drain()
    assert seen == ([(1, False), (2, False)] if run == "inline" else [(1, False), (1, True), (2, False)])


@HERE
@pytest.mark.covers("R8")
def test_a_taint_bound_refuses_the_whole_tick(graph: Graph, net: Network, run: Run) -> None:
    class Both(Total):
        strict = Out(int)

        def run(self, tick: Tick[Total.State]) -> None:
            tick.state.total += 1
            tick.done(out=tick.state.total, strict=0)

    net.add("it", Both, run=run)
    graph.flow.bound_taints(net.route("it.strict"), [])
    found = results(graph, net, "it.out")
    net.start()
    graph.publish(net.route("it.value"), 0, taints=["TIME_ESTIMATED"])
    feed(net, 0)
    assert net.drain()
    assert found == [1]
    assert reported(net, "failed").error.startswith("TaintExceeded")


@pytest.mark.covers("R9", "R15")
def test_a_stopped_actor_holds_up_or_sheds_its_producers(graph: Graph, net: Network) -> None:
    net.add("it", Fragile, on_failure=Stop())
    for name, flow in (("whole", None), ("lossy", FlowPolicy("isolate"))):
        net.add(name, double)
        net.connect(f"{name}.out", "it.value", flow=flow)
    found = results(graph, net, "it.out")
    feed(net, 5, *[1] * 7, port="whole.value")
    assert kinds(net) == ["failed", "stopped"]
    with pytest.raises(WouldBlock):
        graph.try_publish(net.route("whole.value"), 1)
    graph.try_publish(net.route("lossy.value"), 1)
    assert [row.counters.dropped for row in edges(graph) if row.counters.dropped] == [{"overflow_newest": 1}]
    assert [(row.capacity, row.available) for row in graph.flow.credit() if row.gate] == [(8, 0)]
    assert not net.drain()
    net.resume("it")
    assert kinds(net) == ["failed", "stopped"]
    net.replace("it", Total)
    assert found == [*range(10, 25, 2)]


@pytest.mark.covers("R15")
def test_a_cycle_needs_a_connection_that_may_drop(graph: Graph, net: Network) -> None:
    class Down(Burst):
        def run(self, tick: Tick[None]) -> None:
            tick.done(**({"out": tick[self.value] - 1} if tick[self.value] else {}))

    net.add("it", Down, run="thread")
    net.add("back", Down, run="thread")
    net.connect("it.out", "back.value")
    with pytest.raises(WiringError, match="back -> it -> back, in which all could wait"):
        net.connect("back.out", "it.value")
    found = results(graph, net, "it.value")
    for flow in (FlowPolicy("isolate"), FlowPolicy(overflow="drop_oldest")):
        net.connect("back.out", "it.value", flow=flow)
        feed(net, 6)
        assert net.drain()
        assert credit_cycles(graph) == []
        net.disconnect("back.out", "it.value")
    assert found == [6, 4, 2, 0] * 2


# Failures


@pytest.mark.covers("R9", "R17")
def test_a_tick_is_retried_after_growing_pauses_and_then_put_aside(
    graph: Graph, net: Network, clock: ManualClock
) -> None:
    broken = {1}

    @actor
    def check(value: int) -> int:
        assert value not in broken
        return value

    net.add("it", check, on_failure=Retry(2, backoff=1.0))
    outputs = results(graph, net, "it.out")
    letters = results(graph, net, "it.dead_letters")
    net.start()
    first = graph.publish(net.route("it.value"), 1)
    feed(net, 2)
    for seconds, expected in (
        (0.9, ["failed", "retried"]),
        (0.1, ["failed", "retried"]),
        (1.9, []),
        (0.1, ["failed", "dead_letter"]),
    ):
        assert outputs == []
        clock.advance(seconds)
        graph.advance()
        assert kinds(net) == expected
    assert [(letter.tick, letter.attempt, letter.inputs) for letter in letters] == [
        (first.id, 3, (first.id,))
    ]
    net.close()
    net.start()
    broken.clear()
    assert (net.redrive("it"), net.redrive("it")) == (1, 0)
    assert outputs == [2, 1]


@HERE
@pytest.mark.covers("R9")
def test_an_actor_stops_instead_of_losing_a_dead_letter(net: Network, run: Run) -> None:
    net.add("it", Fragile, run=run, on_failure=DeadLetter(capacity=1))
    feed(net, 10, 10)
    assert not net.drain()
    assert kinds(net) == ["failed", "dead_letter", "failed", "stopped"]
    assert net.redrive("it", discard=True) == 1
    net.resume("it")
    assert net.drain()


@HERE
@pytest.mark.covers("R9")
def test_a_restart_has_the_last_state_and_a_limit(
    graph: Graph, net: Network, clock: ManualClock, run: Run
) -> None:
    lives: list[tuple[str, Actor]] = []

    class Lives(Fragile):
        def start(self, tick: Tick[Any]) -> None:
            lives.append(("start", self))

        def stop(self) -> None:
            lives.append(("stop", self))

    net.add("it", Lives, run=run, on_failure=Restart(1, within=60))
    found = results(graph, net, "it.out")
    feed(net, 1, 10, 10)
    assert not net.drain()
    assert kinds(net) == ["failed", "restarted", "failed", "stopped"]
    clock.advance(60)
    net.resume("it")
    net.close(drain=True)
    assert found == [1, 11, 21]
    assert [what for what, _ in lives] == ["start", "stop"] * 3
    assert len({made for _, made in lives}) == 3


@pytest.mark.covers("R14")
def test_a_thread_that_exceeds_its_deadline_is_replaced_and_its_output_refused(
    graph: Graph, net: Network
) -> None:
    release = threading.Event()
    refused: list[threading.Thread] = []

    class Slow(Total):
        def run(self, tick: Tick[Total.State]) -> None:
            if tick.attempt == 1:
                release.wait(PATIENCE)
                with pytest.raises(WiringError, match="was abandoned"):
                    tick.send(self.out, -1)
                refused.append(threading.current_thread())
            super().run(tick)

    net.add("it", Slow, run="thread", deadline=0.05, on_failure=Retry(99, backoff=0))
    found = results(graph, net, "it.out")
    feed(net, 1, 2)
    assert net.drain()
    release.set()
    until(lambda: len(refused) == 2 and not any(thread.is_alive() for thread in refused))
    assert found == [1, 3]
    assert kinds(net)[:3] == ["abandoned", "failed", "retried"]


@pytest.mark.covers("R14")
def test_a_coroutine_that_exceeds_its_deadline_is_cancelled(net: Network) -> None:
    @actor
    async def never(value: int) -> None:
        await asyncio.Event().wait()

    net.add("it", never, deadline=0.01)
    feed(net, 1)
    assert "exceeded its deadline" in reported(net, "failed").error
    assert net.drain()


@pytest.mark.slow
@pytest.mark.covers("R14")
def test_a_process_that_fails_dies_or_hangs_loses_nothing(graph: Graph, net: Network) -> None:
    net.add("it", Fragile, run="process", deadline=4.0, on_failure=Retry(9, backoff=0))
    found = results(graph, net, "it.out")
    feed(net, 1, 10, 1, 100, 1, 1000, 1)
    assert net.drain(PATIENCE)
    assert found == [1, 11, 12, 112, 113, 1113, 1114]
    errors = {event.error.partition(":")[0] for event in net.events(0) if event.kind == "failed"}
    assert errors == {"ValueError", "ChildProcessError", "TimeoutError"}


@pytest.mark.slow
def test_a_worker_process_imports_nothing_from_the_working_directory(
    graph: Graph, net: Network, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "multiprocessing.py").write_text("open('it ran', 'w').close()")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONSAFEPATH", raising=False)
    net.add("it", Total, run="process")
    totals = results(graph, net, "it.out")
    feed(net, 1)
    net.drain(PATIENCE)
    assert not (tmp_path / "it ran").exists()
    assert totals == [1]
    assert "PYTHONSAFEPATH" not in os.environ


@pytest.mark.covers("R14")
def test_an_actor_that_no_process_can_import_is_refused(graph: Graph, net: Network) -> None:
    net.add("it", type("Local", (Total,), {}), run="process")
    with pytest.raises(WiringError, match="top level of a module"):
        net.start()
    assert graph.operators() == []


# State


@HERE
@pytest.mark.covers("R12")
def test_a_pool_is_ordered_bounded_and_part_of_the_tick(graph: Graph, net: Network, run: Run) -> None:
    class Votes(Actor):
        value = In(str)
        out = Out(str)

        def run(self, tick: Tick[None]) -> None:
            votes = tick.pool("votes", items_max=2)
            for name in tick[self.value]:
                votes.setdefault(name, []).append(1)
            tick.done(out=" ".join(f"{name}{len(given)}" for name, given in votes.items()))

    net.add("it", Votes, run=run)
    found = results(graph, net, "it.out")
    feed(net, "b", "a", "bc", "b")
    assert net.drain()
    assert found == ["b1", "b1 a1", "b2 a1"]
    assert "the pool it.votes is full" in reported(net, "failed").error


@HERE
def test_a_checkpoint_of_the_graph_has_the_state(
    graph: Graph, net: Network, run: Run, tmp_path: Path
) -> None:
    net.add("it", Total, run=run)
    found = results(graph, net, "it.out")
    with Keyspace(tmp_path / "graph.db") as store:
        for step in (save_checkpoint, restore_checkpoint, restore_checkpoint):
            feed(net, 1)
            assert net.drain()
            step(graph, store)
    assert found == [1, 2, 2]


@pytest.mark.covers("R16")
def test_generic_ports_take_ordinary_schemas_from_their_connections(net: Network) -> None:
    class Pass(Actor):
        in_ = In[Any](Var("T"))
        out = Out[Any](Var("T"))

        def run(self, tick: Tick[None]) -> None:
            tick.done(out=tick["in"])

    net.add("first", Pass)
    net.add("text", Pass, types={"in": str})
    net.add("last", double)
    net.connect("first.out", "last.value")
    with pytest.raises(
        SchemaMismatch, match=r"text.out has the type str, and first.in has the type int.*to_int"
    ):
        net.connect("text.out", "first.in")
    assert net.route("first.in").schema.id == Schema.int().id


# Life cycle


@HERE
@pytest.mark.covers("R2", "R18")
def test_nothing_runs_if_one_actor_cannot_start(graph: Graph, net: Network, run: Run) -> None:
    problems = [OSError("in use"), None]
    stops = list[str]()

    class Opens(Total):
        def start(self, tick: Tick[Any]) -> None:
            tick.emit(self.out, 0)
            if problems and (problem := problems.pop()):
                raise problem

        def stop(self) -> None:
            stops.append(self.added_as)

    net.add("it", Opens, run=run)
    net.add("other", Opens, run=run)
    net.publish("it.value", 1)
    found = results(graph, net, "it.out")
    with pytest.raises(OSError, match="in use"):
        net.start()
    assert (graph.operators(), found, sorted(stops)) == ([], [], ["desk/it", "desk/other"])
    net.start()
    assert net.drain()
    assert found == [0, 1]


@HERE
@pytest.mark.covers("R18")
def test_sources_timers_and_leftovers(graph: Graph, net: Network, clock: ManualClock, run: Run) -> None:
    senders: list[Sender[str]] = []

    class Source(Actor):
        out = Out(str)

        def start(self, tick: Tick[None]) -> None:
            senders.append(tick.sender(self.out))
            tick.wake_after(5)

        def on_timer(self, tick: Tick[None]) -> None:
            tick.emit(self.out, "timer")

        def on_drain(self, tick: Tick[None]) -> None:
            tick.emit(self.out, "rest")

    net.add("it", Source, run=run)
    found = results(graph, net, "it.out")
    net.start()
    senders[0].send("outside")
    clock.advance(5)
    graph.advance()
    net.close(drain=True)
    assert found == ["outside", "timer", "rest"]
    with pytest.raises(WiringError, match="has stopped"):
        senders[0].send("late")


@pytest.mark.slow
@HERE
@pytest.mark.covers("R18")
def test_stopping_and_starting_under_load_loses_and_repeats_nothing(
    graph: Graph, net: Network, run: Run
) -> None:
    net.add("it", double, run=run)
    net.add("total", Total, run=run)
    net.connect("it.out", "total.value")
    totals = results(graph, net, "total.out")
    end = threading.Event()
    sent = list[int]()

    def produce() -> None:
        while not end.wait(0.0001):
            for _ in range(10):
                sent.append(1)
                net.publish("it.value", 1)

    net.start()
    producer = threading.Thread(target=produce, daemon=True)
    producer.start()
    for round_ in range(8):
        net.close(drain=round_ % 2 == 0)
        net.start()
        goal = len(totals) + 5
        until(lambda: len(totals) >= goal)  # noqa: B023 - called at once
    end.set()
    producer.join()
    net.close(drain=True)
    assert totals == [*range(2, 2 * len(sent) + 1, 2)]


@pytest.mark.covers("R18")
def test_a_tick_that_waits_for_credit_ends_when_the_network_stops(graph: Graph, net: Network) -> None:
    net.add("it", Burst, run="thread")
    with graph.stream(net.route("it.out"), capacity=4, overflow="block") as stream:
        feed(net, 50)
        reported(net, "full")
        net.close()
        assert reported(net, "stopped").error == "47 events wait"
        net.start()
        events = stream.blocking(PATIENCE)
        assert [next(events).value for _ in range(51)] == [*range(50), -1]


@HERE
def test_an_actor_cannot_wait_for_its_own_network(net: Network, run: Run) -> None:
    @actor
    def closes(value: int) -> None:
        net.close()

    net.add("it", closes, run=run)
    feed(net, 1)
    assert "do it in another thread" in reported(net, "failed").error


@pytest.mark.soak_variants
@pytest.mark.slow
@HERE
def test_closing_the_graph_ends_the_workers_and_frees_everything(run: Run) -> None:
    before = set(threading.enumerate())
    graph = Graph()
    net = Network(graph, "desk")
    net.add("it", Total, run=run)
    feed(net, 1)
    assert net.drain()
    graph.close()
    until(lambda: set(threading.enumerate()) <= before)
    net.close()
    held = weakref.ref(graph)
    del graph, net
    gc.collect()
    assert held() is None


@pytest.mark.slow
@pytest.mark.covers("R18")
def test_sigterm_drains() -> None:
    program = """if True:
        import os, signal, time
        from meshfold.core import Graph
        from meshfold.actors import Network, actor

        @actor
        def show(value: int) -> None:
            if value == 0:
                os.kill(os.getpid(), signal.SIGTERM)
            while signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
                time.sleep(0.001)
            print(value)

        net = Network(Graph(), "desk")
        net.add("it", show, run="thread")
        for value in range(1000):
            net.publish("it.value", value)
        net.serve()
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True, timeout=PATIENCE)
    assert [*map(int, done.stdout.split())] == [*range(1000)]


@pytest.mark.slow
@pytest.mark.parametrize("end", ["pass", "os.kill(os.getpid(), 9)"])
def test_worker_processes_end_with_a_program_that_did_not_close_its_network(end: str) -> None:
    program = f"""if True:
        from actors.tests.sample_actors import *
        net = Network(Graph(), "desk")
        net.add("it", Fragile, run="process")
        feed(net, 1000)
        print("runs", flush=True)
        {end}
    """
    # The output is complete only when all processes that have inherited it have ended.
    done = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        check=False,
        timeout=PATIENCE,
        cwd=Path(__file__).parents[2],
    )
    assert done.stdout == b"runs\n"
