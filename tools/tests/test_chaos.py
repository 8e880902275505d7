"""The checks of `chaos.py` find each kind of wrong figure."""

from __future__ import annotations

import pytest
from chaos_workloads import event_faults

READER = {"received": 10, "delivered": 10, "unexplained": 0, "out_of_order": 0, "last": 9}
PRODUCER = {"published": 10, "last": 9}


@pytest.mark.parametrize("figure", READER)
def test_a_wrong_figure_of_a_reader_fails_the_run(figure: str) -> None:
    assert not event_faults(READER, PRODUCER, lossless=True)
    assert event_faults(READER | {figure: READER[figure] + 1}, PRODUCER, lossless=False)


def test_an_explained_loss_fails_the_run_only_where_nothing_may_be_lost() -> None:
    assert not event_faults(READER, PRODUCER | {"published": 11}, lossless=False)
    assert event_faults(READER, PRODUCER | {"published": 11}, lossless=True) == ["events were lost"]
