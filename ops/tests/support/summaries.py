"""The summary of a run of `meshfold up` that went well."""

from msgspec.structs import replace

from mesh.tests.support.healthy_node import FLOW
from meshfold_ops.demo.summary import BrokerView, ControlLeader, Summary

BROKER = BrokerView("2.14.3", frames_seen=5, plaintext_found=0, control_found=1)
GOOD = Summary(
    ready_s=1.0,
    nodes=[],
    routes=[FLOW, replace(FLOW, delivered=0)],
    unexplained=0,
    refused=[],
    leader=ControlLeader("control", "hub", 1, "control:1", ("hub",)),
    broker=BROKER,
    problems=[],
    warnings=[],
)
