"""Two fleets in two streams, on a real cluster of three servers."""

import asyncio
import os
import signal
from typing import Any

import pytest

import meshfold as mf
from benchmarks.cluster import clustered, stream_info
from mesh.tests.support.storing import consume, eventually, read_all, values
from mesh.tests.support.waiting import WAIT_S, insist
from meshfold.core import Event
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.voter.store.jetstream import leader_balancer
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_mesh.voter.store.monitor import stream_monitor

pytestmark = pytest.mark.slow

FLEETS = ("pumps", "meters")
DEVICES = ("north", "south")
RULES = '[streams]\npumps = ["*/pumps/*"]\nmeters = ["*/meters/*"]\n'
#: Events that a route retains. A limit by count expires the same events on a machine of any speed.
RETAINED = 10
ROUTES = {
    (device, fleet): mf.route(f"{device}/{fleet}/counts", int, retention="7d", retention_events=RETAINED)
    for device in DEVICES
    for fleet in FLEETS
}


async def leader_of(hub: mf.Node, fleet: str) -> str:
    info = await stream_info(hub, fleet)
    assert info["config"]["num_replicas"] == 3
    return str(info["cluster"]["leader"])


@pytest.mark.real_server("the elections and the replication of a cluster")
async def test_two_fleets_have_different_leaders_and_lose_nothing_if_one_dies_during_expiry(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream_monitor, "SETTLE_S", 0.1)
    monkeypatch.setattr(stream_monitor, "CHECK_S", 0.5)
    monkeypatch.setattr(leader_balancer, "MOVE_S", WAIT_S)
    seen = {key: list[Event[Any]]() for key in ROUTES}
    victims: dict[str, int] = {}
    purged = set[str]()
    purge = StoreStream.purge

    async def purge_and_kill(self: StoreStream, name: str, pattern: str, before_seq: int, *_: float) -> int:
        if name in victims:
            asyncio.get_running_loop().call_later(0.001, os.killpg, victims.pop(name), signal.SIGKILL)
            return await purge(self, name, pattern, before_seq)
        removed = await purge(self, name, pattern, before_seq)
        purged.add(name)
        return removed

    async def publish(start: int) -> None:
        """Publish what a route retains, and wait until the handlers have it."""
        for number in range(start, start + RETAINED):
            for (device, _), route in ROUTES.items():
                await nodes[device].publish(route, number, until="broker", timeout=WAIT_S)
        await eventually(lambda: all(len(events) >= start + RETAINED for events in seen.values()))

    monkeypatch.setattr(StoreStream, "purge", purge_and_kill)
    with clustered(mesh) as servers:
        async with mesh.node("hub") as hub, mesh.node("north") as north, mesh.node("south") as south:
            nodes = {"north": north, "south": south}
            async with mesh.node("operator") as operator:
                await operator.admin.query(RULES_APPLY, RulesText(RULES), timeout=WAIT_S)
            for key, route in ROUTES.items():
                consume(hub, seen[key], route, "-".join(key))
            await publish(0)
            streams = (await insist(hub.admin.store)).other_streams
            pumps, meters = (str(streams[fleet].stream) for fleet in FLEETS)
            leader = await leader_of(hub, "pumps")
            assert leader != await leader_of(hub, "meters")

            victims[pumps] = servers[leader].pid
            await publish(RETAINED)
            await eventually(lambda: not victims)
            purged.clear()
            await publish(2 * RETAINED)
            await eventually(lambda: purged == {pumps, meters})

            published = list(range(3 * RETAINED))
            for key, route in ROUTES.items():
                assert values(seen[key]) == published
                assert values(await read_all(mesh, route))[-RETAINED:] == published[-RETAINED:]
            assert await leader_of(hub, "pumps") != leader
            assert (await insist(hub.admin.store)).losses == 0
