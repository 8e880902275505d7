"""Ticks that are used in unusual ways, and ticks that are settled together."""

import contextlib
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import pytest

from actors.tests.sample_actors import Fragile, feed, reported, results, unexplained
from core.tests.waiting import POLL_S, until
from meshfold.actors import Actor, In, Network, Out, Retry, Tick
from meshfold.core import Graph, WiringError
from meshfold_actors.actor import Run
from meshfold_actors.runtime import processes
from meshfold_actors.runtime.step import LocalStep


@pytest.fixture
def net() -> Iterator[Network]:
    with Graph() as graph, Network(graph, "desk") as made:
        yield made
        assert unexplained(graph) == 0


@dataclass
class Box:
    number: int

    def __post_init__(self) -> None:
        """With this, Python code runs while a box is encoded."""


class Calls(Actor):
    value = In(int)
    out = Out(Box)

    def __init__(self, call: Callable[[Tick[None]], None]) -> None:
        self.call = call

    def run(self, tick: Tick[None]) -> None:
        self.call(tick)


@pytest.mark.parametrize("run", ["inline", "thread"])
@pytest.mark.parametrize("emits", [False, True])
@pytest.mark.covers("R8")
def test_the_first_result_stands_if_a_tick_ends_while_a_value_is_encoded(
    net: Network, run: Run, emits: bool
) -> None:
    def call(tick: Tick[None]) -> None:
        other = threading.Thread(target=lambda: tick.done(out=Box(1)))

        def while_encoding(frame: object, what: str, argument: object) -> None:
            if what == "call" and other.ident is None:
                other.start()
                other.join()

        late = Box(2)
        sys.setprofile(while_encoding)
        try:
            tick.emit("out", late) if emits else tick.done(out=late)
        finally:
            sys.setprofile(None)

    net.add("it", Calls(call), run=run)
    found = results(net.graph, net, "it.out")
    feed(net, 0)
    assert net.drain()
    assert found == [Box(1)]
    assert "already ended" in reported(net, "failed").error


@pytest.mark.parametrize("run", ["inline", "thread"])
@pytest.mark.covers("R8")
def test_a_tick_that_is_kept_stays_ended_and_is_not_used_again(net: Network, run: Run) -> None:
    kept = list[Tick[None]]()

    def call(tick: Tick[None]) -> None:
        if tick["value"] % 2:
            kept.append(tick)
        if tick["value"] == 5:
            raise KeyboardInterrupt
        tick.done()

    net.add("it", Calls(call), run=run)
    with contextlib.suppress(KeyboardInterrupt):
        feed(net, *range(6))
    net.close(drain=True)
    assert [tick["value"] for tick in kept] == [1, 3, 5]
    for tick in kept:
        with pytest.raises(WiringError, match="already ended"):
            tick.done(out=Box(0))
        # A weak reference would see the object being used again.
        with pytest.raises(TypeError):
            weakref.ref(tick)


def test_done_checks_its_arguments_and_keeps_no_references(net: Network) -> None:
    box = Box(1)
    done: Any = vars(Tick.__base__)["done"]

    def call(tick: Tick[None]) -> None:
        with pytest.raises(TypeError):
            done(box)
        with pytest.raises(TypeError):
            done(tick, box, out=box)
        with pytest.raises(WiringError):
            done(tick, out=box, other=box)
        done(tick, out=box)

    net.add("it", Calls(call))
    outputs = results(net.graph, net, "it.out")
    before = sys.getrefcount(box)
    feed(net, *range(20))
    assert (sys.getrefcount(box), outputs) == (before, [box] * 20)


@pytest.mark.slow
@pytest.mark.covers("R14")
def test_results_of_a_process_are_settled_together_and_wait_for_no_later_tick(
    net: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = list[int]()
    commit_all = LocalStep.commit_all

    def count(step: LocalStep, ticks: list[Tick[Any]]) -> None:
        sizes.append(len(ticks))
        commit_all(step, ticks)
        time.sleep(POLL_S)  # so that the process gets ahead, also on one core

    monkeypatch.setattr(LocalStep, "commit_all", count)
    monkeypatch.setattr(processes, "_BATCH_S", 60.0)
    net.add("it", Fragile, run="process", on_failure=Retry(backoff=0))
    outputs = results(net.graph, net, "it.out")
    sent = list[int]()
    net.start()

    def send(*values: int) -> bool:
        sent.extend(values)
        net.graph.publish_many(net.route("it.value"), values)
        return max(sizes, default=0) > 1

    until(lambda: send(1, 1, 1, 1, 10, 1, 1, 1))
    assert net.drain()
    send(1, 1, 1000)
    until(lambda: len(outputs) == len(sent) - 1)
    assert outputs == [*accumulate(sent[:-1])]
    net.close(timeout=0)
