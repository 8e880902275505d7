"""The commands show a route that a leader and its standby both share."""

import pytest

from mesh.tests.support.failover import worker
from mesh.tests.support.lying import command
from mesh.tests.support.waiting import WAIT_S
from meshfold.core import Schema, route
from meshfold_mesh.node.local_mesh import LocalMesh

pytestmark = pytest.mark.slow

ALARM = route("line", "press", "alarm", schema=Schema.int())


async def test_all_owners_are_named_and_the_newest_event_is_the_latest(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), worker(mesh, "a") as a, worker(mesh, "b") as b:
        for node in (a, b):
            await node.bridge.share(ALARM).ready(WAIT_S)
        b.bridge.graph.publish_many(ALARM, [1, 2])
        a.bridge.graph.publish(ALARM, 3)
        assert (await command(mesh, "route", "show", ALARM.text, "--json")).document["owners"] == {
            "a": 1,
            "b": 2,
        }
        assert (await command(mesh, "route", "latest", ALARM.text, "--json")).document["value"] == 3


async def test_a_route_that_is_not_shared_is_listed_with_all_its_nodes(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), worker(mesh, "a") as a, worker(mesh, "b") as b:
        for node in (a, b):
            node.bridge.graph.publish(ALARM, 1)
        assert "a, b (not shared)" in (await command(mesh, "route", "ls")).out
