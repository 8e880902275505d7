"""A new process restores operators from a checkpoint and continues with the same results.

The new graph has another incarnation, and without a name another producer,
so the state must not depend on either.
"""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from meshfold.core import (
    Event,
    Graph,
    KeyState,
    ManualClock,
    Operator,
    Schema,
    count,
    increase,
    mean,
    route,
    sum_,
    time_weighted_mean,
    top,
    value,
)
from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.model.failure_policy import Retry
from meshfold_core.operators.savepoints import Savepoints
from meshfold_core.operators.stage import Port, Stage

pytestmark = pytest.mark.slow

A, B, OUT, PULSE, SIDE = (
    route("check", "test", name, schema=Schema.int()) for name in ("a", "b", "out", "pulse", "side")
)
#: Results of an actor's inputs.
SUM = Stage("foreign", {"way": "spread"}, function=lambda port, *events: sum(event.value for event in events))
GATE = route("check", "test", "gate", schema=Schema.bool())

SHADOW = {"write_ids": True, "fire_and_forget": False, "report_within": 0}


def _add(state: KeyState[int], item: int) -> None:
    state.value += item
    state.set_timer(state.time + 3 * 10**9)


#: Every operator of the engine that has a state. What is no pipeline publishes on `OUT`.
PLANS: dict[str, Callable[[Graph], Any]] = {
    "await_ack": lambda g: (
        g.pipe(A).stage(Stage("await_ack", {"waiting_max": 9}, (Port(1, B), Port(2, OUT)))).into(OUT)
    ),
    "capacitor": lambda g: g.capacitor(A, OUT, capacity=3, demand=PULSE, overflow="drop_oldest"),
    "carry": lambda g: g.pipe(A).scan(lambda total, item: total + item, 0),
    "coalesce": lambda g: g.pipe(A).coalesce_latest(2.5),
    "connection": lambda g: g.pipe(A).stage(
        Stage("connection", {"capacity": 3, "bytes_max": 99, "overflow": "drop_oldest"}, sides={"out": OUT})
    ),
    "debounce": lambda g: g.pipe(A).debounce(1.5),
    "dedupe": lambda g: g.pipe(A).dedupe(),
    "distinct": lambda g: g.pipe(A).map(value // 7).distinct(),
    "fan_in": lambda g: g.shapes.fan_in([A, B], OUT, order="timestamp", wait=3.0),
    "hysteresis": lambda g: g.pipe(A).hysteresis(20.0, 60.0),
    "hysteresis_delay": lambda g: g.pipe(A).hysteresis(40.0, 60.0, high_for="2s", low_for="1s"),
    "interval_join": lambda g: g.pipe(A).interval_join(B, "5s"),
    "join_latest": lambda g: g.pipe(A).join_latest(B, key_by=True),
    "key_results": lambda g: g.pipe(A).process(_add, 0, on_timer=lambda state: [state.value], expire="2s"),
    "join_latest by a foreign key": lambda g: g.pipe(A).join_latest(B, key_by=(value % 3, value % 3)),
    "left_join": lambda g: g.pipe(A).interval_join(B, after="2s", missing="none"),
    "sort": lambda g: g.pipe(A).scan(sum_(), out_of_orderness="4s"),
    "window_time of meters": lambda g: g.pipe(A).tumbling_window(
        "2s", aggregate=(increase(), time_weighted_mean()), empty=True, expire="4s"
    ),
    "lookup_join": lambda g: g.pipe(A).lookup_join(B, missing="wait", wait=3.0, key_by=True),
    "next_epoch": lambda g: g.pipe(A).stage(Stage("next_epoch", {"waiting_max": 9}, (Port(1, PULSE),))),
    "partition": lambda g: g.pipe(A).stage(Stage("partition", {"partitions": 3})),
    "quorum": lambda g: g.shapes.quorum([A, B], OUT, threshold=2, timeout=4.0, by="key"),
    "resequence": lambda g: g.pipe(A).resequence(),
    "resistor": lambda g: g.resistor(A, OUT, gate=GATE, release=PULSE, repeat="hold"),
    "rolling": lambda g: g.pipe(A).map(mean(4)),
    "rolling of all": lambda g: g.pipe(A).scan(sum_()),
    "sample": lambda g: g.pipe(A).sample(trigger=PULSE),
    "sample by time": lambda g: g.pipe(A).sample(3.0),
    "scatter": lambda g: g.shapes.scatter(A, [SIDE, OUT], by="turns"),
    "shadow": lambda g: g.pipe(A).stage(
        Stage("shadow", SHADOW, (Port(1, B), Port(3, PULSE)), {"desired": SIDE})
    ),
    "silence": lambda g: g.pipe(A).silent_after(1.5, state=True).map(int),
    "silent_for": lambda g: g.pipe(A).silent_after(1.5),
    "start_with": lambda g: g.pipe(A).start_with(-1, -2),
    "switch": lambda g: g.pipe(GATE).switch({True: A, False: B}),
    "take": lambda g: g.pipe(A).take(15),
    "take until": lambda g: g.pipe(A).take_until(SIDE),
    "template": lambda g: g.pipe(A).stage(
        Stage(
            "template",
            {
                "behavior": "collect",
                "with": {"count": 4, "wait": None},
                "joined": False,
                "inputs": [{"name": "in", "takes": []}],
                "outputs": [{"name": codec, "codec": codec, "schema": ""} for codec in ("Json", "Int")],
            },
            sides={"1": OUT},
        )
    ),
    "first_result": lambda g: g.pipe(A).tumbling_window("10ns", grace="20ns", aggregate=len).results("first"),
    "throttle": lambda g: g.pipe(A).throttle(2.5),
    "tick by key": lambda g: g.pipe(A).stage(
        Stage("tick", {"wait": "by_key", "capacity": [5, 5], "by": [(value % 3).form] * 2}, (Port(1, B),)),
        SUM,
    ),
    "tick latest": lambda g: g.pipe(A).stage(
        Stage("tick", {"wait": "latest", "capacity": [1, 1]}, (Port(1, B),)), SUM
    ),
    "tick zip": lambda g: g.pipe(A).stage(
        Stage("tick", {"wait": "zip", "capacity": [90, 90]}, (Port(1, B),)), SUM
    ),
    "watchdog": lambda g: g.watchdog(PULSE, OUT, after=1.5, pulse=1),
    "window_count": lambda g: g.pipe(A).sliding_count_window(3),
    "window_session": lambda g: g.pipe(A).session_window("1s", aggregate=count()),
    "inbox": lambda g: g.pipe(A).stage(
        Stage("inbox", {"direct": True, "tick": {"wait": "zip", "capacity": [90, 90]}}, (Port(1, B),)), SUM
    ),
    "window_time": lambda g: g.pipe(A).hopping_window("7s", "3s", grace="9s"),
    "window_time of aggregates": lambda g: g.pipe(A).hopping_window("7s", "3s", aggregate=(mean(), top(2))),
    "with_time": lambda g: g.pipe(A).scan(lambda total, item: total + item, 0, expire="3s"),
}
#: The tests of the mesh cover the announcer, which only a consumer has.
STATELESS = {"announcer", "filter", "final_result", "key", "map", "mark", "repair", "union", "with_key"}


def publish_step(graph: Graph, step: int, requests: list[str]) -> None:
    if step == 50:
        graph.publish(SIDE, step)
    match step * 7 % 10:
        case 0 | 1 | 2 | 3:
            graph.publish(A, step * 37 % 100, key="xy"[step % 2])
        case 4 | 5 | 6:
            # It answers the latest request, if there are any.
            graph.publish(B, step, key="xyz"[step % 3], parents=requests[-1:])
        case 7:
            graph.publish(PULSE, step)
        case 8:
            graph.publish(GATE, step % 4 < 2)
        case _:
            pass


def run(plan: Callable[[Graph], Any], every: int | None) -> list[Any]:
    """All results of 90 steps; after each `every` of them the process ends, and another one goes on."""
    clock = ManualClock(10**18)
    results = list[Any]()
    requests = list[str]()

    def note(event: Event[int]) -> None:
        results.append(event.value)
        requests.append(event.id)

    def begin() -> tuple[Graph, Operator]:
        graph = Graph(clock=clock)
        graph.observe(OUT, note)
        planned = plan(graph)
        return graph, planned if isinstance(planned, Operator) else planned.observe(results.append)

    graph, operator = begin()
    for step in range(90):
        if every is not None and step % every == every - 1:
            state = operator.checkpoint()
            graph, operator = begin()
            operator.restore(state)
        publish_step(graph, step, requests)
        if step * 7 % 10 == 9:
            clock.advance(step % 5)
            graph.advance()
    return results


@pytest.mark.parametrize("name", PLANS)
def test_an_operator_goes_on_in_a_new_graph_as_if_it_had_not_been_stopped(name: str) -> None:
    expected = run(PLANS[name], None)
    assert len(expected) > 2
    for every in (1, 4, 13):
        assert run(PLANS[name], every) == expected


def run_in_steps(plan: Callable[[Graph], Any], *, with_failures: bool) -> list[Any]:
    """All results of 90 steps. Before each, the next three may be tried and rolled back."""
    clock = ManualClock(10**18)
    graph = Graph(clock=clock, seed=1)
    results = list[Any]()
    requests = list[str]()
    graph.observe(OUT, lambda event: results.append((event.id, event.value)))
    graph.observe(OUT, lambda event: requests.append(event.id))
    if not isinstance(planned := plan(graph), Operator):
        planned.observe(results.append)
    failing = route("check", "test", "failing", schema=Schema.int())
    graph.pipe(failing).observe(lambda number: 1 // number)
    savepoints = Savepoints(graph, ConsumerHooks(Retry()), (), ())

    def work(*steps: int) -> None:
        graph.advance()
        for step in steps:
            publish_step(graph, step, requests)

    def fail(step: int) -> None:
        work(step + 2, step, step + 1)
        graph.publish(failing, 0)

    for step in range(90):
        clock.advance(step % 5 if step * 7 % 10 == 9 else 0)
        if with_failures:
            counts = len(results), len(requests)
            assert savepoints.attempt(partial(fail, step), 99).failures
            savepoints.roll_back()
            del results[counts[0] :], requests[counts[1] :]
        assert not savepoints.attempt(partial(work, step), 99).failures
    return results


@pytest.mark.parametrize("name", PLANS)
def test_an_operator_goes_on_after_a_rollback_as_if_the_step_had_not_happened(name: str) -> None:
    expected = run_in_steps(PLANS[name], with_failures=False)
    assert len(expected) > 2
    assert run_in_steps(PLANS[name], with_failures=True) == expected


def test_every_operator_of_the_engine_is_among_them() -> None:
    engine = Path(__file__).parents[1] / "src" / "operator" / "mod.rs"
    kinds = set(re.findall(r'^ +"(\w+)" => ', engine.read_text(), re.MULTILINE))
    assert kinds == STATELESS | {name.split()[0] for name in PLANS}
