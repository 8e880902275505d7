"""A replay gives the same results in every execution mode of its actors."""

import threading
from typing import Any

import pytest

import meshfold as mf
from meshfold.actors import Actor, In, Network, Out, Tick, actor, template
from meshfold.core.errors import WiringError
from meshfold_core.history.history import History
from meshfold_core.kernel.determinism import LogClock
from meshfold_core.operators import actor_waiting

RAW = mf.route("robot/imu/raw", int)
RESULTS = mf.route("lab/imu/results", int)
TOTALS = mf.route("lab/imu/totals", int)
SECOND = 10**9
MODES = ["inline", "thread", "loop", pytest.param("process", marks=pytest.mark.slow)]


class Double(Actor):
    """Doubles a sample."""

    sample = In(int)
    out = Out(int)

    def run(self, tick: Tick[None]) -> None:
        tick.emit(self.out, 2 * tick[self.sample])
        tick.done()


class Alarm(Double):
    """Emits half a second after each sample."""

    def run(self, tick: Tick[None]) -> None:
        tick.wake_after(0.5)
        tick.done()

    def on_timer(self, tick: Tick[None]) -> None:
        tick.emit(self.out, 1)


def recording(count: int) -> History[int]:
    clock = LogClock()
    events: list[mf.Event[int]] = []
    with mf.Graph(clock=clock) as graph:
        for sample in range(count):
            clock.wall_ns = sample * SECOND
            events.append(graph.publish(RAW, sample))
    return History(RAW, events, [])


def install(graph: mf.Graph, actor: Any, **options: Any) -> mf.Route[int]:
    net = Network(graph, "net")
    net.add("model", actor, **options)
    net.start()
    graph.connect(net.route("model.out"), RESULTS)
    return net.route("model.sample")


@pytest.mark.parametrize("run", MODES)
def test_the_last_window_passes_an_actor_before_the_next_window_closes(run: str) -> None:
    def build(graph: mf.Graph) -> None:
        graph.pipe(RESULTS).tumbling_window("1h", aggregate=mf.sum_()).into(TOTALS)
        source = RAW
        for step in range(5):
            copy = mf.route(f"lab/imu/step-{step}", int)
            graph.pipe(source).map(mf.value).into(copy)
            source = copy
        graph.pipe(source).tumbling_window("2s", aggregate=mf.sum_()).into(install(graph, Double(), run=run))

    outputs = recording(100).through(build)
    assert list(outputs[RESULTS].values) == [2 * (sample + sample + 1) for sample in range(0, 100, 2)]
    assert list(outputs[TOTALS].values) == [2 * sum(range(100))]


@pytest.mark.parametrize("run", MODES)
def test_the_timers_of_an_actor_fire_at_their_own_times(run: str) -> None:
    outputs = recording(20).through(lambda graph: graph.connect(RAW, install(graph, Alarm(), run=run)))
    *times, at_the_end = (event.time for event in outputs[RESULTS])
    assert (times, at_the_end) == ([n * SECOND + SECOND // 2 for n in range(19)], 19 * SECOND)


class Total(Double):
    """Emits the sum of its samples when it drains."""

    total = 0

    def run(self, tick: Tick[None]) -> None:
        self.total += tick[self.sample]
        tick.done()

    def on_drain(self, tick: Tick[None]) -> None:
        tick.emit(self.out, self.total)


@pytest.mark.parametrize("run", MODES)
def test_what_an_actor_emits_when_it_drains_reaches_the_last_window(run: str) -> None:
    def build(graph: mf.Graph) -> None:
        graph.connect(RAW, install(graph, Total(), run=run))
        graph.pipe(RESULTS).tumbling_window("1h", aggregate=mf.sum_()).into(TOTALS)

    assert recording(20).through(build)[TOTALS].values == [sum(range(20))]


@pytest.mark.parametrize("delay", [{"seconds": 5}, {"seconds": 100, "capacity": 3}])
def test_what_delay_and_collect_hold_at_the_end_reaches_the_last_window(delay: dict[str, int]) -> None:
    def build(graph: mf.Graph) -> None:
        net = Network(graph, "net")
        net.add("double", Double(), run="inline")
        net.add("delay", template("delay", **delay))
        net.add("collect", template("collect", count=7))
        net.connect("double.out", "delay.in")
        net.connect("delay.out", "collect.in")
        net.start()
        graph.connect(RAW, net.route("double.sample"))
        graph.pipe(net.route("collect.out")).map(sum).tumbling_window("1h", aggregate=mf.sum_()).into(TOTALS)

    assert list(recording(20).through(build)[TOTALS].values) == [2 * sum(range(20))]


@pytest.mark.parametrize("policy", [None, mf.Retry(3, backoff=60)])
def test_a_failure_in_a_thread_fails_the_replay(policy: mf.Retry | None) -> None:
    @actor
    def invert(sample: int) -> int:
        return 1 // (sample - 2)

    with pytest.raises(WiringError, match="ZeroDivisionError"):
        recording(3).through(
            lambda graph: graph.connect(RAW, install(graph, invert, run="thread", on_failure=policy))
        )


def test_a_tick_that_never_ends_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actor_waiting, "STALLED_S", 0.01)
    release = threading.Event()

    @actor
    def stuck(sample: int) -> int:
        release.wait()
        return sample

    with mf.Graph() as graph:
        graph.publish(install(graph, stuck, run="thread"), 1)
        try:
            with pytest.raises(WiringError, match="net/model"):
                graph.finish()
        finally:
            release.set()
