"""A stateful pipeline skips the results that an upstream rewind has repeated."""

from __future__ import annotations

import operator

import pytest

import meshfold as mf
from meshfold.actors import template
from meshfold_core.model.registry import Taint

NUMBERS, REPEATED, RESULTS = (
    mf.route(f"plant/line/{name}", int) for name in ("numbers", "repeated", "results")
)
RECOMPUTED = [Taint.STATE_RECOMPUTED]


@pytest.mark.parametrize("path", ["event", "derived", "batch"])
def test_a_total_neither_counts_them_nor_inherits_their_taint(path: str) -> None:
    results: list[mf.Event[int]] = []
    with mf.Graph() as graph:
        graph.pipe(REPEATED).taint(*RECOMPUTED).into(NUMBERS)
        total = graph.pipe(NUMBERS).scan(operator.add, 0).into(RESULTS)
        graph.observe(RESULTS, results.append)
        graph.publish(NUMBERS, 1)
        if path == "batch":
            graph.publish_many(REPEATED, [1] * 100)
        else:
            for _ in range(100):
                graph.publish(NUMBERS if path == "event" else REPEATED, 1, taints=RECOMPUTED)
        graph.publish(NUMBERS, 2)
        assert [(event.value, list(event.taints)) for event in results] == [(1, []), (3, [])]
        assert total.counters.delivered == 2
        assert total.counters.dropped == total.describe().dropped == {"recomputed": 100}


def test_a_stateless_pipeline_passes_them_on_with_their_taint() -> None:
    results: list[mf.Event[int]] = []
    with mf.Graph() as graph:
        graph.pipe(NUMBERS).map(abs).into(RESULTS)
        graph.observe(RESULTS, results.append)
        graph.publish(NUMBERS, -1, taints=RECOMPUTED)
    assert [(event.value, list(event.taints)) for event in results] == [(1, RECOMPUTED)]


def test_a_latest_value_is_used_only_if_the_original_was_not_received() -> None:
    prices = mf.route("plant/line/prices", int, latest=True)
    results: list[mf.Event[int]] = []
    with mf.Graph() as graph:
        graph.pipe(NUMBERS).lookup_join(prices, max).into(RESULTS)
        graph.observe(RESULTS, results.append)
        for price, taints in ((5, RECOMPUTED), (7, []), (9, RECOMPUTED)):
            graph.publish(prices, price, taints=taints)
            graph.publish(NUMBERS, 0)
    assert [event.value for event in results] == [5, 7, 7]
    assert not any(Taint.STATE_RECOMPUTED in event.taints for event in results)


def test_a_batch_of_latest_values_counts_as_the_original_of_each_key() -> None:
    prices = mf.route("plant/line/prices", int, latest=True)
    totals: list[int] = []
    with mf.Graph() as graph:
        graph.pipe(prices).scan(operator.add, 0).observe(totals.append)
        graph.publish_many(prices, [0] * 100, keys=["bolt", "nut"] * 50)
        for price, key in enumerate(("bolt", "nut", "washer"), 1):
            graph.publish(prices, price, key=key, taints=RECOMPUTED)
    assert totals[100:] == [3]


def test_an_operator_template_skips_them() -> None:
    results: list[mf.Event[bool]] = []
    with mf.Graph() as graph:
        network = mf.Network(graph, "line")
        network.add("alarm", template("hysteresis", low=80, high=90))
        network.start()
        graph.observe(network.route("alarm.out"), results.append)
        for number, taints in ((95, []), (10, RECOMPUTED), (95, [])):
            graph.publish(network.route("alarm.in"), number, taints=taints)
        network.close()
    assert [event.value for event in results] == [True]
