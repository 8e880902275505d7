"""What makes a run of `meshfold up` a failure."""

from __future__ import annotations

from typing import Any

import pytest
from meshfold.ops.demo.supervisor import holds

GOOD: dict[str, Any] = {
    "routes": [{"delivered": 5}, {"delivered": 0}],
    "unexplained": 0,
    "broker": {"plaintext_found": 0, "control_found": 1},
}


def test_a_run_in_which_events_arrived_holds() -> None:
    assert holds(GOOD)


@pytest.mark.parametrize(
    "change",
    [
        {"routes": []},
        {"routes": [{"delivered": 0}]},
        {"unexplained": 1},
        {"broker": {"plaintext_found": 1, "control_found": 1}},
        {"broker": {"plaintext_found": 0, "control_found": 0}},
    ],
)
def test_a_run_that_shows_nothing_or_something_wrong_does_not(change: dict[str, Any]) -> None:
    assert not holds({**GOOD, **change})
