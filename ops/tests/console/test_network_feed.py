"""The diagram of a gateway has only the routes and the values that its viewer may read."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.lying import Liar
from meshfold.testing import SimulatedMesh
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.members import MEMBER_LIST
from meshfold_mesh.protocol.node_queries import PREVIEWS, Preview, PreviewQuery, Previews, RoutePreview
from meshfold_ops.console.network_feed import network_feed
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
        async with contextlib.aclosing(network_feed(node, "site-1")) as feed:
            return await anext(feed)

    whole = await seen_by("console")
    assert whole.gateway.routes == {"tags": RAW, "means": MEANS}
    assert whole.gateway.connections == [("tags", "mean.in"), ("mean.out", "means")]
    assert "press.local" not in str(whole.gateway)
    for route in (RAW, MEANS):
        assert whole.values[route].keys == len(TAGS)
        assert [(row.key, row.value) for row in whole.values[route].values[:2]] == [
            ("celsius", "40"),
            ("load", "870"),
        ]

    limited = await seen_by("office")
    assert limited.gateway == whole.gateway and list(limited.values) == [MEANS]
    assert (await seen_by("guest")).gateway is None
    await mesh.command(f"grant issue guest {MEANS} --action META_READ")
    outline = (await seen_by("guest")).gateway
    assert (list(outline.routes), outline.sources, list(outline.sinks)) == (["means"], {}, ["panel"])
    assert outline.connections == [("mean.out", "means")]

    for viewer, roles in ((console, ["office"]), (office, [])):
        members = (await viewer.admin.query(MEMBER_LIST, NOTHING)).nodes
        assert [member.assigned_roles for member in members if member.name == "office"] == [roles]

    Liar(guest).answers("previews", Previews({RAW: RoutePreview([Preview("load", "0", 0)], 1)}))
    assert (await console.admin.query(PREVIEWS, PreviewQuery([RAW], 1), node="guest")).routes == {}
