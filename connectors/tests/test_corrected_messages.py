"""What the sinks that send messages make of a correction."""

import json

import pytest

import meshfold as mf
from mesh.tests.support.versions import replace, withdraw
from meshfold.core.errors import Rejected
from meshfold_connectors.messages import correction_headers, json_of, payload_of

BILLS = mf.route("billing/energy/bills", int)


def test_a_message_names_the_first_version_and_a_withdrawal_has_no_value() -> None:
    with mf.Graph() as graph:
        first = graph.publish(BILLS, 1)
        events = [first, second := replace(graph, first, 2), withdraw(graph, second)]
    assert [payload_of(event, envelope=False) for event in events] == [b"1", b"2", b""]
    assert list(map(correction_headers, events)) == [
        {},
        {"meshfold-replaces": first.id},
        {"meshfold-replaces": first.id, "meshfold-withdrawn": "true"},
    ]
    envelopes = [json.loads(json_of(event, envelope=True)) for event in events]
    assert [(own["value"], own.get("replaces"), own.get("withdrawn")) for own in envelopes] == [
        (1, None, None),
        (2, first.id, None),
        (None, first.id, True),
    ]
    with pytest.raises(Rejected, match="envelope"):
        json_of(events[2], envelope=False)
