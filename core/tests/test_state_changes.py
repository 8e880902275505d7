"""A state that is saved as increments equals one that is saved whole,
and its increments are as small as its changes.
"""

import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from meshfold.core import Graph, KeyState, ManualClock, Pipeline, Schema, count, key, mean, route, sum_
from meshfold_core.errors import WiringError
from meshfold_core.operators.graph_state import capture_state
from meshfold_core.operators.layers import Rewrite, as_layer, layers_in
from meshfold_core.operators.state_changes import Increment, StateChanges

LEFT = route("plant", "in", "left", schema=Schema.int())
RIGHT = route("plant", "in", "right", schema=Schema.int())
OUT = route("plant", "out", "results", schema=Schema.str())
SECOND = 10**9


def every_third(state: KeyState[int], value: int) -> Iterator[int]:
    state.value += 1
    yield state.value
    if state.value == 3:
        state.clear()


PIPELINES: dict[str, Callable[[Pipeline[int]], Pipeline[Any]]] = {
    "sum": lambda source: source.scan(sum_()),
    "evicting": lambda source: source.scan(sum_(), keys_max=8),
    "function": lambda source: source.scan(lambda total, value: total + value, 0),
    "process": lambda source: source.process(every_third, 0),
    "count window": lambda source: source.sliding_count_window(3, aggregate=mean()),
    "time window": lambda source: source.tumbling_window("500s", aggregate=count()),
    "session": lambda source: source.session_window("300s", aggregate=count()),
    "distinct": lambda source: source.distinct(),
    "dedupe": lambda source: source.dedupe(),
    "lookup": lambda source: source.lookup_join(RIGHT, key_by=(key, key)),
    "interval": lambda source: source.interval_join(RIGHT, "300s"),
}


class Run:
    """A graph that is saved after each step, and can be made anew from that."""

    def __init__(self, pipeline: str) -> None:
        self.pipeline = pipeline
        self.saved: dict[str, list[bytes]] = {}
        #: how many layers the present round replaces; None between two rounds
        self.replaced: int | None = None
        self.finished_rounds = self.size_bytes = 0
        self.results: list[tuple[str | None, str]] = []
        self.restart()

    def restart(self) -> None:
        self.graph = Graph(clock=ManualClock(10**18), producer=bytes(8))
        PIPELINES[self.pipeline](self.graph.pipe(LEFT)).map(repr).into(OUT, name="operator")
        self.graph.observe(OUT, lambda event: self.results.append((event.key, event.value)))
        self.changes = StateChanges(self.graph)
        for name, state in self.saved.items():
            assert self.changes.restore(name, state)

    def commit(self, budget_bytes: int | None = None) -> int:
        """Return the bytes that were written.

        :param budget_bytes: if given, it continues or begins a round
        """
        layers = self.saved.setdefault("operator", [])
        rewrite = Rewrite()
        if budget_bytes is not None:
            rewrite = Rewrite("begins" if self.replaced is None else "continues", budget_bytes)
            self.replaced = len(layers) if self.replaced is None else self.replaced
        written = 0
        for name, state in self.changes.capture(rewrite).items():
            data = state.data if isinstance(state, Increment) else state
            self.saved[name] = [*self.saved[name], data] if isinstance(state, Increment) else [data]
            self.size_bytes = (state.size_bytes or 0) if isinstance(state, Increment) else len(data)
            written += len(data)
        if rewrite.ends:
            del self.saved["operator"][: self.replaced]
            self.replaced = None
            self.finished_rounds += 1
        return written


@pytest.mark.parametrize("pipeline", PIPELINES)
def test_a_graph_that_restarts_from_its_last_rounds_gives_the_same_results(pipeline: str) -> None:
    dice = random.Random(1)
    steady = Run(pipeline)
    restarted = Run(pipeline)
    for step in range(300):
        target = dice.choice([LEFT, LEFT, RIGHT])
        value = dice.randrange(3)
        name = f"key {dice.randrange(12)}"
        for run in (steady, restarted):
            run.graph.publish(target, value, key=name, time=step * 40 * SECOND)
        if dice.random() < 0.4:
            restarted.commit(dice.choice([None, 0, 20, 150, 400]))
            # A window waits for the earlier run of its producer, so it is only saved.
            if dice.random() < 0.3 and pipeline not in ("time window", "session", "interval"):
                restarted.restart()
    assert restarted.results == steady.results != []
    restarted.commit()
    whole = capture_state(restarted.graph)
    assert restarted.finished_rounds > 2
    assert -600 < restarted.size_bytes - len(whole["operator"]) <= len(whole["operator"]) // 10
    restarted.restart()
    assert len(capture_state(restarted.graph)["operator"]) == len(whole["operator"])


@pytest.mark.parametrize("pipeline", [name for name in PIPELINES if name != "evicting"])
def test_one_event_adds_few_bytes_to_a_large_state_also_after_a_restart(pipeline: str) -> None:
    run = Run(pipeline)
    keys = [f"key {number}" for number in range(2000)]
    for target in (RIGHT, LEFT):
        run.graph.publish_many(target, [1] * len(keys), keys=keys, times=[SECOND] * len(keys))
    assert run.commit() > 8 * len(keys)
    for _ in range(2):
        run.graph.publish(LEFT, 2, key="key 7", time=SECOND)
        assert 0 < run.commit() < 1000
        run.commit()
        assert run.commit() == 0
        run.restart()


@pytest.mark.parametrize("pipeline", [name for name in PIPELINES if name not in ("evicting", "dedupe")])
def test_a_round_rewrites_a_large_state_within_its_budgets_also_across_restarts(pipeline: str) -> None:
    run = Run(pipeline)
    keys = [f"key {number}" for number in range(1000)]
    for target in (RIGHT, LEFT):
        run.graph.publish_many(target, [1] * len(keys), keys=keys, times=[SECOND] * len(keys))
    size_bytes = run.commit()
    budget_bytes = size_bytes // 10
    for _ in range(12):
        assert run.commit(budget_bytes) < budget_bytes + 2000
        run.restart()
        if run.finished_rounds:
            break
    assert run.finished_rounds
    assert sum(map(len, run.saved["operator"])) < size_bytes + 12 * 1000
    assert len(capture_state(run.graph)["operator"]) == pytest.approx(size_bytes, abs=10)


@pytest.mark.parametrize("size", [1, 3, 4, 5, 9, 100])
def test_layers_are_found_in_pieces_of_any_size(size: int) -> None:
    layers = [b"", b"abc", bytes(range(20)), b"", b"z"]
    data = b"".join(map(as_layer, layers))
    pieces = [data[at : at + size] for at in range(0, len(data), size)]
    assert [bytes(layer) for layer in layers_in(*pieces)] == layers
    with pytest.raises(ValueError, match="within a layer"):
        layers_in(*pieces, b"\0")


def test_a_state_that_the_program_has_replaced_is_saved_anew() -> None:
    run = Run("sum")
    with run.graph.pipe(RIGHT).scan(sum_()).into(route("plant", "out", "sums", schema=Schema.int())) as sums:
        empty = sums.checkpoint()
        run.graph.publish(RIGHT, 5, key="a")
        run.commit()
        sums.restore(empty)
        run.commit()
        run.graph.publish(RIGHT, 7, key="b")
        for name, state in run.saved.items():
            run.changes.restore(name, state)
        assert sums.checkpoint() == empty


@pytest.mark.parametrize(
    ("changed", "says"),
    [
        (
            lambda source: source.tumbling_window("500s", aggregate=mean()),
            "`aggregate` of window_time has changed",
        ),
        (
            lambda source: source.tumbling_window("500s", aggregate=count(), grace="1s"),
            "`grace` of window_time has changed",
        ),
        (lambda source: source.distinct(), "the stages were window_time, and are now distinct"),
    ],
)
def test_the_error_for_changed_stages_describes_the_change_without_json(
    changed: Callable[[Pipeline[int]], Pipeline[Any]], says: str
) -> None:
    run = Run("time window")
    run.graph.publish(LEFT, 1)
    run.commit()
    graph = Graph(clock=ManualClock(10**18), producer=bytes(8))
    changed(graph.pipe(LEFT)).map(repr).into(OUT, name="operator")
    with pytest.raises(WiringError, match=says) as raised:
        StateChanges(graph).restore("operator", run.saved["operator"])
    assert "{" not in str(raised.value)
