"""What a sink sends shows whether a result is incomplete or early."""

import json

import pytest

import meshfold as mf
from meshfold_connectors.influx_points import PointEncoder
from meshfold_connectors.messages import envelope_of, partial_headers

BILLS = mf.route("billing/energy/bills", int)


@pytest.mark.parametrize("taint", ["STATE_PARTIAL", "STATE_EARLY", "STATE_RECOMPUTED"])
def test_only_an_incomplete_or_early_result_is_marked_in_its_envelope_and_its_headers(taint: str) -> None:
    with mf.Graph() as graph:
        plain, event = graph.publish(BILLS, 1), graph.publish(BILLS, 2, taints=[taint])
    for mark in ("partial", "early"):
        is_marked = taint == f"STATE_{mark.upper()}"
        assert json.loads(envelope_of(event)).get(f"state_{mark}", False) is is_marked
        assert (f"meshfold-state-{mark}" in partial_headers(plain, event)) is is_marked
        assert (f"state_{mark}=true" in PointEncoder(BILLS.schema, "m", ()).encode(event).line()) is is_marked
