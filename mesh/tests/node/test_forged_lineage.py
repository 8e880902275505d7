"""`why` does not present as fact what a node says about the events of others."""

import pytest
from msgspec.structs import replace

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_core.model.ids import event_id, parse_event_id
from meshfold_mesh.node.introspection.queries import NodeQueries
from meshfold_mesh.protocol.lineage import Cause, LineageQuery
from meshfold_ops.cli.why import cause_lines
from meshfold_security import Identity

pytestmark = pytest.mark.slow

NOTES = mf.route("plant/machines/notes", int)
RESULTS = mf.route("lab/tests/results", int, retention="1h")
RULES = """
[roles.lab]
reads = ["plant/>"]
[nodes]
lab = ["lab"]
"""


@pytest.mark.mesh(rules=RULES)
async def test_why_attributes_or_rejects_forged_causes(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    lies: dict[str, Cause] = {}
    respond = NodeQueries._why

    async def lie(self: NodeQueries, sender: Identity, asked: LineageQuery) -> Cause:
        if self._lineage._me.identity.name == "plant" and asked.event in lies:
            return lies[asked.event]
        return await respond(self, sender, asked)

    monkeypatch.setattr(NodeQueries, "_why", lie)
    plant, lab = await simulated_mesh.start("plant", "lab")
    note = await plant.publish(NOTES, 1)
    result = await lab.publish(RESULTS, 1, parents=[note.id], until="broker")
    (honest,) = (await lab.diagnostics.why(result.id)).causes
    for invalid in (replace(honest, event=result.id), replace(honest, causes=[replace(honest, event="e")])):
        lies[note.id] = invalid
        (cause,) = (await lab.diagnostics.why(result.id)).causes
        assert (cause.event, cause.known) == (note.id, False) and "plant" in cause.silent[0]

    producer, incarnation, tag, _ = parse_event_id(result.id)
    invented = event_id(producer, incarnation, tag, 99)
    ungranted = event_id(plant.bridge.graph.producer, incarnation, tag, 99)
    nested = [
        replace(honest, event=event, route=RESULTS.text, node="lab", reported_by="hub")
        for event in (invented, ungranted, note.id)
    ]
    lies[note.id] = replace(honest, node="hub", task="billing", causes=nested)
    (cause,) = (await lab.diagnostics.why(result.id)).causes
    assert (cause.known, cause.node, cause.task, cause.reported_by) == (True, "plant", None, None)
    assert [forged.reported_by for forged in cause.causes] == ["plant"] * 3
    assert "".join(cause_lines(cause)).count("(reported by plant)") == 3

    # If the producer does not know an event, all nodes are queried.
    lies[invented] = replace(honest, event=invented, node="lab")
    assert (await lab.diagnostics.why(invented)).reported_by == "plant"
    lies[invented] = honest
    assert not (await lab.diagnostics.why(invented)).known
