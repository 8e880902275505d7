"""What makes a run of `meshfold up` a failure."""

from typing import Any

import pytest
from msgspec.structs import replace

from mesh.tests.support.healthy_node import FLOW
from ops.tests.support.summaries import BROKER, GOOD


def test_a_run_in_which_events_arrived_holds() -> None:
    assert GOOD.holds


@pytest.mark.parametrize(
    "change",
    [
        {"routes": []},
        {"routes": [replace(FLOW, delivered=0)]},
        {"unexplained": 1},
        {"broker": replace(BROKER, plaintext_found=1)},
        {"broker": replace(BROKER, control_found=0)},
    ],
)
def test_a_run_that_shows_nothing_or_something_wrong_does_not(change: dict[str, Any]) -> None:
    assert not replace(GOOD, **change).holds
