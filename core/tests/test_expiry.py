"""Every stage that keeps keys deletes them after `expire`."""

from collections.abc import Callable
from typing import Any

import pytest

import meshfold as mf
from meshfold.core import Pipeline
from meshfold.core.errors import WiringError
from meshfold_core.operators.graph_state import capture_state, restore_state
from meshfold_core.sensors.filters import ChangeFilter

SECOND = 10**9
VALUES, TABLE, RESULTS = (mf.route(f"shop/orders/{name}", float) for name in ("values", "table", "results"))
KEYS = (mf.key, mf.key)

Build = Callable[[Pipeline[float, Any]], Pipeline[Any, Any]]
#: Each stage, with its results if a key has a row and the value 1 at the start, after 10 s, and after 21 s.
STAGES: dict[str, tuple[Build, list[float]]] = {
    "map": (lambda pipe: pipe.map(mf.sum_(5), expire="10s"), [1, 2, 1]),
    "scan": (lambda pipe: pipe.scan(mf.sum_(), expire="10s"), [1, 2, 1]),
    "filter": (lambda pipe: pipe.filter(ChangeFilter(), expire="10s"), [1, 1]),
    "distinct": (lambda pipe: pipe.distinct(expire="10s"), [1, 1]),
    "hysteresis": (lambda pipe: pipe.hysteresis(0, 1, expire="10s").map(float), [1, 1]),
    "take": (lambda pipe: pipe.take(1, expire="10s"), [1, 1]),
    "take_until": (lambda pipe: pipe.take_until(TABLE, expire="10s"), [1]),
    "window": (lambda pipe: pipe.sliding_count_window(5, aggregate=mf.sum_(), expire="10s"), [1, 2, 1]),
    "sample": (lambda pipe: pipe.sample(trigger=TABLE, expire="10s"), []),
    "reduce": (lambda pipe: pipe.reduce(mf.sum_(), trigger=TABLE, expire="10s"), []),
    "switch": (
        lambda pipe: pipe.distinct(expire="10s").switch({1.0: TABLE}, replay_latest=True, expire="10s"),
        [7],
    ),
    "lookup_join": (lambda pipe: pipe.lookup_join(TABLE, max, expire="10s"), [7, 7]),
    "lookup_join by": (lambda pipe: pipe.lookup_join(TABLE, max, key_by=KEYS, expire="10s"), [7, 7]),
    "join_latest": (lambda pipe: pipe.join_latest(TABLE, combine=max, expire="10s"), [7, 7]),
    "foreign key": (
        lambda pipe: pipe.join_latest(TABLE, combine=max, key_by=KEYS, expire="10s"),
        [7, 7],
    ),
}


def installed(build: Build, results: list[float]) -> mf.Graph:
    graph = mf.Graph()
    build(graph.pipe(VALUES)).into(RESULTS, name="stage")
    graph.observe(RESULTS, lambda event: results.append(event.value))
    return graph


@pytest.mark.parametrize("name", STAGES)
def test_a_key_that_returns_after_its_expiry_starts_again_also_after_a_restore(name: str) -> None:
    build, expected = STAGES[name]
    results: list[float] = []
    with installed(build, results) as graph:
        graph.publish(TABLE, 7.0, key="a", time=0)
        graph.publish(VALUES, 1.0, key="a", time=0)
        state = capture_state(graph)
    with installed(build, results) as graph:
        restore_state(graph, state)
        graph.publish_many(VALUES, [1.0, 1.0], keys=["a", "a"], times=[10 * SECOND, 21 * SECOND])
    assert results == expected


# That filter is a `process`, which remembers the origins of a few thousand former keys.
@pytest.mark.parametrize("name", [name for name in STAGES if name != "filter"])
def test_the_state_does_not_grow_with_keys_that_come_and_go(name: str) -> None:
    sizes: list[int] = []
    with installed(STAGES[name][0], []) as graph:
        for second in range(1000, 1400):
            graph.publish(TABLE, 7.0, key=str(second), time=second * SECOND)
            graph.publish(VALUES, 1.0, key=str(second), time=second * SECOND)
            if second % 200 == 199:
                sizes.append(len(repr(capture_state(graph))))
    assert sizes[1] < 1.2 * sizes[0]


def test_a_row_for_all_keys_stays_while_any_key_uses_it() -> None:
    results: list[float] = []
    with installed(STAGES["lookup_join"][0], results) as graph:
        graph.publish(TABLE, 7.0, time=0)
        for second in range(0, 60, 6):
            graph.publish(VALUES, 1.0, key=str(second), time=second * SECOND)
    assert results == [7] * 10


@pytest.mark.parametrize(
    "build",
    [
        lambda pipe: pipe.map(mf.value + 1, expire="1s"),
        lambda pipe: pipe.filter(mf.value > 1, expire="1s"),
        lambda pipe: pipe.sample(1, expire="1s"),
        lambda pipe: pipe.distinct(expire="0s"),
    ],
)
def test_an_expiry_without_an_effect_is_rejected(build: Build) -> None:
    with pytest.raises(WiringError, match="expire"):
        installed(build, [])
