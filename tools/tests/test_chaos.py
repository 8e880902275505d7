"""The checks of `chaos.py` find each kind of wrong figure."""

from __future__ import annotations

import pytest
from chaos_durable import COUNT_SHIFT, tally
from chaos_workloads import event_faults

FIGURES = {"received": 10, "delivered": 10, "unexplained": 0, "out_of_order": 0, "last": 9}
READER = FIGURES | {"replayed": 0, "incarnations": 1}
PRODUCER = {"published": 10, "last": 9}


@pytest.mark.parametrize("figure", FIGURES)
def test_a_wrong_figure_of_a_reader_fails_the_run(figure: str) -> None:
    assert not event_faults(READER, PRODUCER, lossless=True)
    assert event_faults(READER | {figure: READER[figure] + 1}, PRODUCER, lossless=False)


def test_discarded_duplicates_excuse_only_one_retained_value_of_each_incarnation() -> None:
    assert not event_faults(READER | {"replayed": 50, "received": 11}, PRODUCER, lossless=False)
    assert event_faults(READER | {"replayed": 50, "received": 12}, PRODUCER, lossless=False)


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
    found = tally({7, 8}, [7, 8], [count << COUNT_SHIFT | number for count, number in relayed])
    assert [name for name, count in found.items() if count] == wrong
