"""The checks of `chaos.py` find each kind of wrong measurement."""

from types import SimpleNamespace
from typing import Any

import pytest

from tools.chaos_durable import COUNT_SHIFT, count_faults
from tools.chaos_workloads import EventCounts, event_faults

READER = {"retained": 0, "received": 10, "delivered": 10, "unexplained": 0, "out_of_order": 0, "last": 9}
PRODUCER = {"published": 10, "last": 9}


@pytest.mark.parametrize("metric", READER)
def test_a_wrong_figure_of_a_reader_fails_the_run(metric: str) -> None:
    assert not event_faults(READER, PRODUCER, lossless=True)
    assert event_faults(READER | {metric: READER[metric] + 1}, PRODUCER, lossless=False)


def test_an_event_behind_a_refetched_one_is_out_of_order_and_both_are_described() -> None:
    counts = EventCounts()
    for life, seq, taints in ((1, 1, ()), (1, 3, ("ORDER_KEYED",)), (1, 2, ()), (2, 1, ()), (1, 4, ())):
        event: Any = SimpleNamespace(
            producer=b"p", incarnation=bytes([life]), seq=seq, value=10 * life + seq, taints=taints
        )
        counts.record(event)
    report = counts.report(lambda _, life: life[0])
    assert (report["out_of_order"], report["late_incarnation"], report["retained"]) == (1, 1, 1)
    assert "after number 3 of 01 (value 13, ORDER_KEYED)" in report["evidence"][0]


def test_an_explained_loss_fails_the_run_only_where_nothing_may_be_lost() -> None:
    assert not event_faults(READER, PRODUCER | {"published": 11}, lossless=False)
    assert event_faults(READER, PRODUCER | {"published": 11}, lossless=True) == ["events were lost"]


@pytest.mark.parametrize(
    ("relayed", "wrong"),
    [
        ([(1, 7), (2, 8)], []),
        ([(1, 7)], ["lost"]),
        ([(1, 7), (2, 7), (3, 8)], ["repeated"]),
        ([(1, 8), (2, 7)], ["out_of_order"]),
        ([(1, 7), (1, 8)], ["miscounted"]),
    ],
)
def test_each_fault_of_a_durable_route_is_found(relayed: list[tuple[int, int]], wrong: list[str]) -> None:
    faults = count_faults({7, 8}, [7, 8], [count << COUNT_SHIFT | number for count, number in relayed])
    assert [name for name, count in faults.items() if count] == wrong
