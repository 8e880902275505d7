"""The diagram of a gateway has only the routes and the values that its viewer may read."""

import contextlib
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.lying import Liar
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.members import list_members
from meshfold_mesh.protocol.node_queries import PREVIEWS, Preview, PreviewQuery, Previews, RoutePreview
from meshfold_ops.console.drawing import Drawing
from meshfold_ops.console.node_feed import node_feed
from tools.sample_sites import GATEWAY, TAGS

pytestmark = pytest.mark.slow

RULES = """
[roles.office]
reads = ["*/line/means"]

[roles.operator]
admin = true

[nodes]
office = ["office"]
operator = ["console"]
"""
RAW, MEANS = "site-1/line/tags", "site-1/line/means"


def lines_of(drawing: Drawing) -> set[tuple[str, str]]:
    boxes = drawing.boxes
    return {(boxes[line.source].title, boxes[line.target].title) for line in drawing.lines.values()}


@pytest.mark.mesh(rules=RULES)
async def test_a_viewer_sees_the_routes_and_values_that_its_grants_allow(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    file = tmp_path / "line.toml"
    file.write_text(GATEWAY)
    site, console, office, guest = await mesh.start(("site-1", file), "console", "office", "guest")
    for _ in range(3):
        for key, value in TAGS.items():
            mesh.gateway(site).source("press").send(value, key=key)
        await mesh.advance("3s")
    await mesh.command(f"grant issue office {RAW} --action META_READ")

    async def seen_by(name: str) -> Any:
        node = mesh.node(name)
        assert node is not None
        async with contextlib.aclosing(node_feed(node, "site-1")) as feed:
            return await anext(feed)

    whole = (await seen_by("console")).drawing
    assert lines_of(whole) == {("press", "tags"), ("tags", "mean"), ("mean", "means"), ("means", "panel")}
    assert whole.boxes["actor line/mean"].received == whole.boxes["source press"].emitted == 3 * len(TAGS)
    assert "press.local" not in str(whole)
    for route in (RAW, MEANS):
        values = whole.boxes[f"route {route}"].values
        assert values.keys == len(TAGS)
        assert [(row.key, row.value) for row in values.values[:2]] == [("celsius", "40"), ("load", "870")]

    limited = (await seen_by("office")).drawing
    assert lines_of(limited) == lines_of(whole) and limited.boxes["actor line/mean"].received is None
    assert [box.route for box in limited.boxes.values() if box.values] == [MEANS]
    assert not (await seen_by("guest")).drawing.boxes
    await mesh.command(f"grant issue guest {MEANS} --action META_READ")
    assert lines_of((await seen_by("guest")).drawing) == {("mean", "means"), ("means", "panel")}

    for viewer, roles in ((console, ["office"]), (office, [])):
        members = await list_members(viewer.admin.query)
        assert [member.assigned_roles for member in members if member.name == "office"] == [roles]

    Liar(guest).answers("previews", Previews({RAW: RoutePreview([Preview("load", "0", 0)], 1)}))
    assert (await console.admin.query(PREVIEWS, PreviewQuery([RAW], 1), node="guest")).routes == {}
