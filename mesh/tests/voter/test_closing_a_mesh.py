"""Rules with `closed = true` close an open mesh."""

from pathlib import Path

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from meshfold.testing import CommandFailed, SimulatedMesh
from meshfold_core.model.registry import Action
from meshfold_mesh.member.enrolment import capabilities_for
from meshfold_mesh.member.enrolment.join_client import join

pytestmark = pytest.mark.slow

STROKES = mf.route("press/ram/strokes", int)
RULES = '[roles.panel]\nreads = ["press/>"]\n[nodes]\npanel = ["panel"]'


async def test_closing_a_mesh_leaves_each_node_only_its_own_routes_and_its_roles(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    press, panel, visitor, _ = await mesh.start("press", "panel", "visitor", "offline")
    await mesh.stop("offline")
    token = (await mesh.command("node invite late --json")).json["token"]
    shown: list[int] = []
    overheard: list[int] = []
    for node, values in ((panel, shown), (visitor, overheard)):
        node.bridge.graph.observe(STROKES, lambda event, values=values: values.append(event.value))  # type: ignore[misc]
        node.bridge.read(STROKES)
    press.bridge.share(STROKES)
    await mesh.advance(2)
    await press.publish(STROKES, 1)
    epochs = press.admin.policy.epochs.timeline(())[-1]

    assert "close the mesh" in (await mesh.apply(f"closed = true\n{RULES}")).out
    await mesh.apply(RULES)
    with pytest.raises(CommandFailed, match="cannot open"):
        await mesh.apply("closed = false")
    await mesh.advance(5)
    await press.publish(STROKES, 2)
    await mesh.advance(2)
    assert (shown, overheard) == ([1, 2], [1])
    assert press.admin.policy.epochs.timeline(())[-1] != epochs

    await mesh.stop("visitor")
    for node in (await mesh.restart("hub"), *await mesh.start("offline", "new")):
        await mesh.advance(2)
        parts = parts_of(node)
        own = mf.route(f"{node.name}/state/level", int)
        assert parts.trust.book.probe(parts.me.identity.tag, Action.OWN, own.addr).allowed
        assert not parts.trust.book.probe(parts.me.identity.tag, Action.META_READ, STROKES.addr).allowed
    late = await join(token, tmp_path / "late")
    assert [grant.capabilities for grant in late.enrolment().grants] == [
        capabilities_for("late", is_open=False)
    ]
    assert not (await mesh.status()).problems
