"""One failure policy for the functions, windows, timers and actors of a pipeline, with checkpoints on the
disk and at the broker.
"""

import asyncio
import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

import meshfold as mf
from meshfold.actors import Actor, ByteStream, In, Network, Out, Tick, actor, template
from meshfold.core import FlowPolicy
from meshfold.testing import SimulatedMesh
from meshfold_core.model.failure_policy import Skip
from meshfold_core.operators.key_state import KeyState
from meshfold_core.operators.state_changes import StateChanges
from meshfold_mesh.consumers.dead_letters import DeadLetters
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring
from meshfold_mesh.consumers.pipelines.running.graph_runner import GraphRunner
from meshfold_mesh.consumers.task_consumer import TaskConsumer

pytestmark = pytest.mark.slow

NUMBERS = mf.route("feed/line/numbers", int, retention="1d")
RESULTS = mf.route("worker/line/results", int, retention="1d")
COUNTS = mf.route("worker/line/counts", int, retention="1d")
#: Before the simulation begins, in ns.
BEGIN_NS = 1_893_000_000 * 10**9

Build = Callable[[mf.Graph], object]


class Check:
    """A function that fails for some values, so many times. It outlives its node, as a database would."""

    def __init__(self, *bad: int, times: int = 10**9, error: type[Exception] = ValueError) -> None:
        self.bad = set(bad)
        self.calls = Counter[int]()
        self._times = times
        self._error = error

    def __call__(self, value: int) -> int:
        self.calls[value] += 1
        if value in self.bad and self.calls[value] <= self._times:
            raise self._error(f"cannot handle {value}")
        return value


class Job:
    """The pipeline `job` on `worker`, and the node that feeds it and reads its outputs."""

    def __init__(self, mesh: SimulatedMesh, *, failover: bool) -> None:
        self.mesh = mesh
        self._failover = failover
        self.results = list[int]()
        self.counts = list[int]()

    async def start(self, build: Build, retry: mf.Retry | None = None) -> None:
        async def worker(node: mf.Node, stop: asyncio.Event) -> None:
            consumer = node.pipeline("job", failover=self._failover, retry=retry)(build)
            assert isinstance(consumer, TaskConsumer)
            self._consumer = consumer

        self.mesh.allow_failures("cannot handle|division|failure")
        self._feed, _ = await self.mesh.start("feed", ("worker", worker))
        self._feed.on(RESULTS, name="results")(self.results.append)
        self._feed.on(COUNTS, name="counts")(self.counts.append)

    async def publish(self, values: Iterable[int], keys: str = "k") -> None:
        """Store one batch. Each value is also its time in seconds."""
        values = list(values)
        bridge = self._feed.bridge.share(NUMBERS)
        times = [BEGIN_NS + value * 10**9 for value in values]
        self._feed.bridge.graph.publish_many(
            NUMBERS, values, times=times, keys=(list(keys) * len(values))[: len(values)]
        )
        await bridge.reached("broker")

    async def has(self, *results: int) -> None:
        await self.mesh.until(lambda: len(self.results) >= len(results))
        assert self.results == list(results)

    @property
    def dead(self) -> DeadLetters:
        runner = self._consumer.runner("main")
        assert isinstance(runner, GraphRunner)
        return runner.state.dead

    async def reasons(self) -> list[str]:
        shown = await self.mesh.command("consumer show job --json")
        return [letter["reason"] for task in shown.json["consumers"] for letter in task["dead_letters"]]

    async def problems(self) -> str:
        return "\n".join((await self.mesh.status()).problems)

    async def tracebacks(self) -> str:
        raised = (await self.mesh.command("status --exceptions --node worker --json")).json["nodes"]["worker"]
        return "\n".join(failure["traceback"] for failure in raised)

    async def redrive(self) -> None:
        await self.mesh.command("consumer redrive job")

    async def crash(self) -> None:
        self.mesh.kill("worker")
        await self.mesh.restart("worker")


@pytest.fixture(params=["disk", "broker"])
def job(request: pytest.FixtureRequest, simulated_mesh: SimulatedMesh) -> Job:
    return Job(simulated_mesh, failover=request.param == "broker")


def chain(
    *actors: tuple[Any, dict[str, Any]], behind: Callable[[mf.Pipeline[int]], mf.Pipeline[int]] | None = None
) -> Build:
    """Return actors in a row, each with the input `value` and the output `out`."""

    def build(graph: mf.Graph) -> None:
        net = Network(graph, "net")
        for number, (added, options) in enumerate(actors):
            net.add(f"a{number}", added, **options)
            if number:
                net.connect(f"a{number - 1}.out", f"a{number}.value")
        net.start()
        graph.connect(NUMBERS, net.route("a0.value"))
        results = graph.pipe(net.route(f"a{len(actors) - 1}.out"))
        (results if behind is None else behind(results)).into(RESULTS)

    return build


class Total(Actor):
    value = In(int)
    out = Out(int)

    @dataclass
    class State:
        total: int = 0

    def run(self, tick: Tick[State]) -> None:
        tick.state.total += tick[self.value]
        if tick[self.value] < 0:
            raise mf.Rejected("cannot handle a negative number")
        tick.done(out=tick.state.total)


def checking(check: Callable[[int], int]) -> Any:
    @actor
    def step(value: int) -> int:
        return check(value)

    return step


# Functions


async def test_rejected_events_and_failed_expressions_are_not_retried(job: Job) -> None:
    check = Check(*range(1, 300), error=mf.Rejected)
    await job.start(
        lambda graph: (
            graph.pipe(NUMBERS).map(check).map(1000 // (mf.value - 300)).scan(mf.sum_()).into(RESULTS)
        ),
        mf.Retry(5, backoff="1h", backoff_max="1h"),
    )
    await job.publish(range(1, 303))
    await job.has(1000, 1500)
    assert {check.calls[value] for value in range(1, 301)} == {1}


# Windows and timers


async def test_a_window_is_retried_and_then_only_its_result_is_skipped(job: Job) -> None:
    flaky = Check(1, times=2)
    broken = Check(12)
    await job.start(
        lambda graph: (
            graph.pipe(NUMBERS)
            .tumbling_window("10s", aggregate=lambda values: broken(flaky(sum(values))))
            .into(RESULTS)
        )
    )
    await job.publish([1, 2, 11, 12, 21, 22, 31], keys="ab")
    await job.has(1, 2, 11, 21, 22)
    assert 4 <= broken.calls[12] <= 6
    (reason,) = await job.reasons()
    assert 'cannot handle 12 (the result of the key "b" at 2029-12-26T17:20:19.999' in reason
    refused = await job.mesh.command("consumer redrive job", check=False)
    assert refused.code and "consumer rewind" in refused.out + refused.err


async def test_a_timer_is_retried_and_then_skipped(job: Job) -> None:
    flaky = Check(1, times=2)
    broken = Check(12)

    def remind(state: KeyState[int], value: int) -> None:
        state.value += value
        state.set_timer(state.time + 5 * 10**9)

    def ring(state: KeyState[int]) -> Iterator[int]:
        yield broken(flaky(state.value))

    await job.start(lambda graph: graph.pipe(NUMBERS).process(remind, 0, on_timer=ring).into(RESULTS))
    await job.publish([1, 11, 21, 31, 41])
    await job.has(1, 33, 64)
    (reason,) = await job.reasons()
    assert 'cannot handle 12 (the result of the key "k" at 2029-12-26T17:20:16' in reason
    assert "in ring" in await job.tracebacks()


async def test_a_result_that_the_clock_causes_follows_the_policy(job: Job) -> None:
    flaky = Check(1, times=2)
    broken = Check(2)
    await job.start(lambda graph: graph.pipe(NUMBERS).silent_after("2s").map(flaky).map(broken).into(RESULTS))
    await job.publish([1, 2, 3], keys="abc")
    await job.has(1, 3)
    (reason,) = await job.reasons()
    assert 'cannot handle 2 (the result of the key "b"' in reason


# Actors


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "options",
    [
        {"on_failure": mf.Retry(2)},
        {"run": "thread"},
        {"run": "loop"},
    ],
    ids=["own", "thread", "loop"],
)
async def test_the_dead_letter_of_an_actor_with_a_queue_is_redriven_to_it_alone(
    job: Job, options: dict[str, Any]
) -> None:
    check = Check(120)
    retry = mf.Retry(7 if "on_failure" in options else 2)
    await job.start(chain((Total, {}), (checking(check), options)), retry)
    await job.publish([100, 20, 3])
    await job.has(100, 123)
    assert check.calls[120] == 3
    assert "in step" in await job.tracebacks()
    assert "will retry" not in await job.problems()
    await job.crash()
    check.bad.clear()
    await job.publish([0])
    await job.has(100, 123, 123)
    assert await job.reasons() == ["the actor a1: ValueError: cannot handle 120"]
    await job.redrive()
    await job.has(100, 123, 123, 120)


async def test_a_tick_that_fails_while_a_checkpoint_begins_is_a_dead_letter_in_it(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_begun = threading.Event()
    may_fail = threading.Event()
    capture = StateChanges.capture

    def failing(value: int) -> int:
        if value == 0:
            has_begun.set()
            may_fail.wait()
            raise mf.Rejected("cannot handle 0")
        return value

    def capture_after_the_failure(changes: StateChanges, *arguments: Any) -> object:
        if has_begun.is_set() and not may_fail.is_set():
            may_fail.set()
            time.sleep(0.1)
        return capture(changes, *arguments)

    monkeypatch.setattr(StateChanges, "capture", capture_after_the_failure)
    await job.start(chain((checking(failing), {"run": "thread"})))
    await job.publish([0])
    await job.mesh.until(has_begun.is_set)
    await job.publish([1])
    await job.has(1)
    await job.crash()
    await job.publish([2])
    await job.has(1, 2)
    assert await job.reasons() == ["the actor a0: Rejected: cannot handle 0"]


async def test_an_actor_that_skips_has_no_dead_letters_and_one_with_many_does_not_stop(job: Job) -> None:
    skipping = checking(Check(0))
    refusing = checking(Check(*range(1, 1100), error=mf.Rejected))
    await job.start(chain((skipping, {"on_failure": Skip()}), (refusing, {"on_failure": mf.Retry(3)})))
    await job.publish(range(1101))
    await job.has(1100)
    assert len(job.dead) == 1099
    assert "waiting in a stream" not in str((await job.mesh.status()).warnings)


async def test_a_template_follows_its_policy_and_a_tick_with_two_inputs_is_redriven_whole(job: Job) -> None:
    check = Check(22)

    @actor
    def add(a: int, b: int) -> int:
        return check(a + b)

    def build(graph: mf.Graph) -> None:
        net = Network(graph, "net")
        net.add("add", add, on_failure=mf.Retry(0))
        net.add("rest", template("modulo", a=7), types={"b": int}, on_failure=mf.Retry(1))
        net.start()
        graph.pipe(NUMBERS).filter(lambda value: value < 10).into(net.route("add.a"))
        graph.pipe(NUMBERS).filter(lambda value: value >= 10).into(net.route("add.b"))
        graph.connect(NUMBERS, net.route("rest.b"))
        graph.connect(net.route("add.out"), RESULTS)

    await job.start(build)
    await job.publish([1, 10, 2, 20, 3, 30, 0])
    await job.has(11, 33)
    await job.mesh.advance(2)
    assert [reason.split(":")[0] for reason in await job.reasons()] == ["the actor add", "the actor rest"]
    check.bad.clear()
    await job.redrive()
    await job.has(11, 33, 22)
    await job.publish([40])
    await job.has(11, 33, 22, 40)


async def test_a_function_behind_a_thread_leaves_no_trace(job: Job) -> None:
    check = Check(120)
    await job.start(
        chain((checking(int), {"run": "thread"}), behind=lambda values: values.scan(mf.sum_()).map(check))
    )
    await job.publish([100, 20, 3])
    await job.has(100, 103)
    await job.redrive()
    await job.has(100, 103, 123)


@pytest.mark.soak_variants
async def test_kills_in_threaded_ticks_and_failed_steps_change_the_state_once(job: Job) -> None:
    chance = random.Random(1)

    def slowly(value: int) -> int:
        time.sleep(0.05)
        return value

    def sometimes(value: int) -> int:
        if chance.random() < 0.1:
            raise ValueError("cannot handle it now")
        return value

    def build(graph: mf.Graph) -> None:
        net = Network(graph, "net")
        net.add("slow", checking(slowly), run="thread", workers=2)
        net.add("total", Total, run="thread")
        net.connect("slow.out", "total.value", durable=True)
        net.publish("total.value", 1000)
        net.start()
        graph.connect(NUMBERS, net.route("slow.value"))
        graph.pipe(NUMBERS).map(sometimes).into(COUNTS)
        graph.pipe(net.route("total.out")).map(sometimes).into(RESULTS)

    await job.start(build, mf.Retry(20, backoff=0.01))
    for first in range(1, 81, 20):
        await job.publish(range(first, first + 20))
        await job.mesh.advance(chance.uniform(0.1, 0.4))
        await job.crash()
    await job.has(*itertools.accumulate([1000, *range(1, 81)]))


@pytest.mark.soak_variants
async def test_an_actor_in_a_process_keeps_its_state(job: Job) -> None:
    await job.start(chain((Total, {"run": "process"})))
    await job.publish([100, -1, 20])
    await job.has(100, 120)
    await job.mesh.restart("worker")
    await job.publish([3])
    await job.has(100, 120, 123)
    assert await job.reasons() == ["the actor a0: Rejected: cannot handle a negative number"]


class Ticker(Actor):
    out = Out(int)

    @dataclass
    class State:
        count: int = 0

    def start(self, tick: Tick[State]) -> None:
        tick.wake_after(1)

    def on_timer(self, tick: Tick[State]) -> None:
        tick.state.count += 1
        tick.wake_after(1)
        tick.done(out=tick.state.count)


async def test_a_pipeline_whose_only_sources_are_actors_continues_after_a_kill(job: Job) -> None:
    def build(graph: mf.Graph) -> None:
        net = Network(graph, "net")
        net.add("ticker", Ticker, run="thread")
        net.add("clock", template("interval", every=1))
        net.start()
        graph.connect(net.route("ticker.out"), RESULTS)
        graph.pipe(net.route("clock.out")).map(lambda tick: tick["count"]).into(COUNTS)

    await job.start(build)
    await job.mesh.until(lambda: len(job.results) >= 3)
    await job.crash()
    await job.mesh.until(lambda: min(len(job.results), len(job.counts)) >= 8)
    assert job.results[:8] == job.counts[:8] == list(range(1, 9))
    assert not await job.problems()


async def test_a_byte_stream_passes_between_actors_also_if_its_step_is_repeated(job: Job) -> None:
    check = Check(0, times=2)

    class Record(Actor):
        value = In(int)
        out = Out(ByteStream)

        def run(self, tick: Tick[None]) -> None:
            with tick.open(self.out) as stream:
                for _ in range(tick[self.value]):
                    stream.write(bytes(50_000))
            tick.done()

    @actor
    def size(value: ByteStream) -> int:
        return sum(len(chunk) for chunk in value)

    def build(graph: mf.Graph) -> None:
        net = Network(graph, "net")
        net.add("record", Record)
        net.add("size", size)
        net.connect("record.out", "size.value")
        net.start()
        graph.connect(NUMBERS, net.route("record.value"))
        graph.connect(net.route("size.out"), RESULTS)
        graph.pipe(net.route("record.out")).observe(lambda frame: check(0))

    await job.start(build)
    await job.publish([60, 2])
    await job.has(3_000_000, 100_000)


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "flow",
    [
        FlowPolicy(overflow="drop_oldest"),
        FlowPolicy(backpressure="isolate"),
    ],
    ids=["queue", "isolate"],
)
async def test_status_counts_what_a_lossy_connection_drops(job: Job, flow: FlowPolicy) -> None:
    def slowly(value: int) -> int:
        time.sleep(5 if value == 0 else 0)
        return value

    def build(graph: mf.Graph) -> None:
        net = Network(graph, "net")
        net.add("fast", checking(int))
        net.add("slow", checking(slowly), run="thread")
        net.connect("fast.out", "slow.value", flow=flow)
        net.start()
        graph.connect(NUMBERS, net.route("fast.value"))
        graph.connect(net.route("slow.out"), RESULTS)

    await job.start(build)
    await job.publish(range(3000))
    await job.mesh.advance(8)
    assert 0 < len(job.results) < 3000
    assert job.results == sorted(job.results)
    assert f"has dropped {3000 - len(job.results)} events" in "".join((await job.mesh.status()).warnings)


async def test_an_actor_that_cannot_start_is_a_problem_until_it_can(job: Job) -> None:
    check = Check(0)

    class Model(Total):
        def start(self, tick: Tick[Any]) -> None:
            check(0)

    await job.start(chain((checking(int), {"run": "thread"}), (Model, {"run": "thread"})))
    await job.publish([100, 20])
    await job.mesh.until(lambda: check.calls[0] > 1)
    assert "cannot handle 0" in await job.problems()
    check.bad.clear()
    await job.has(100, 120)


def test_inspecting_a_pipeline_starts_no_actor() -> None:
    started = list[int]()

    class Model(Total):
        def start(self, tick: Tick[Any]) -> None:
            started.append(1)

    threads = set(threading.enumerate())
    wiring = OperatorWiring.of("job", chain((Model, {"run": "thread"}), (Total, {"run": "process"})), None)
    assert (wiring.inputs, wiring.outputs) == ((NUMBERS,), (RESULTS,))
    assert not started and set(threading.enumerate()) <= threads
