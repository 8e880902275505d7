"""What a sink sends shows whether a result is incomplete."""

import json

import pytest

import meshfold as mf
from meshfold_connectors.messages import envelope_of, partial_headers

BILLS = mf.route("billing/energy/bills", int)


@pytest.mark.parametrize("taint", ["STATE_PARTIAL", "STATE_EARLY", "STATE_RECOMPUTED"])
def test_only_an_incomplete_result_is_marked_in_its_envelope_and_its_headers(taint: str) -> None:
    with mf.Graph() as graph:
        plain, event = graph.publish(BILLS, 1), graph.publish(BILLS, 2, taints=[taint])
    is_partial = taint == "STATE_PARTIAL"
    assert json.loads(envelope_of(event)).get("state_partial", False) is is_partial
    assert ("meshfold-state-partial" in partial_headers(plain, event)) is is_partial
