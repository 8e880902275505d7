"""A broker that is killed and started again loses no event that fits in the buffers."""

import asyncio
import os
import signal

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import POLL_S, WAIT_S, until
from meshfold.core import Schema, route
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.live import FRAMES, FramesQuery
from meshfold_mesh.transport.client import HardenedClient

pytestmark = [pytest.mark.slow, pytest.mark.real_server("the server's own failures")]

LEVEL = route("edge", "line", "level", schema=Schema.int())
RATE_HZ = 2000


@pytest.mark.soak_variants
@pytest.mark.parametrize("outage_s", [0.2, pytest.param(20, marks=pytest.mark.slow)])
async def test_neither_the_backlog_nor_the_frames_under_way_are_lost(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, outage_s: float
) -> None:
    monkeypatch.setattr("meshfold_mesh.live.resumption.HOLD_S", WAIT_S)
    # Otherwise the readers may fetch the frames before the sender repeats them.
    monkeypatch.setattr("meshfold_mesh.live.missed_frames.PAGE_BYTES_MAX", 0)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("panel") as panel:
        shared = await edge.bridge.share(LEVEL).ready(WAIT_S)
        seen: dict[str, list[int]] = {"hub": [], "panel": []}
        hub.bridge.graph.observe(LEVEL, lambda event: seen["hub"].append(event.value))
        panel.bridge.graph.observe(LEVEL, lambda event: seen["panel"].append(event.value))
        bridges = [await node.bridge.read(LEVEL).ready(WAIT_S) for node in (hub, panel)]
        await until(lambda: len(parts_of(edge).trust.directory.users("d", LEVEL.address)) == 2)
        loop = asyncio.get_running_loop()

        async def publish(seconds: float) -> None:
            begun_s = loop.time()
            for number in range(int(seconds * RATE_HZ)):
                edge.bridge.graph.publish(LEVEL, edge.bridge.graph.flow.published(LEVEL))
                if number > (loop.time() - begun_s) * RATE_HZ:
                    await asyncio.sleep(POLL_S)

        late = asyncio.Event()
        connect = HardenedClient._connect_to_server

        async def panel_is_late(client: HardenedClient, server: object) -> None:
            if client.options["name"] == "panel":
                await late.wait()
            await connect(client, server)

        monkeypatch.setattr(HardenedClient, "_connect_to_server", panel_is_late)
        await publish(0.05)
        assert mesh.server is not None
        # What is sent to the stopped server dies with it.
        os.kill(mesh.server.pid, signal.SIGSTOP)
        await publish(0.05)
        await until(lambda: shared.counters["pending"] == 0)
        os.kill(mesh.server.pid, signal.SIGKILL)
        await publish(outage_s)
        mesh.restart_server()
        await until(
            lambda: all(node.diagnostics.transport.counters().get("reconnects") for node in (edge, hub))
        )
        await publish(0.1)
        late.set()
        wanted = list(range(edge.bridge.graph.flow.published(LEVEL)))
        await until(lambda: all(got[-1:] == wanted[-1:] for got in seen.values()))
        assert seen == {"hub": wanted, "panel": wanted}
        assert [bridge.counters["dropped"] for bridge in bridges] == [{}, {}]
        assert shared.counters["repeated"] > 0
        assert not any(parts_of(node).diagnostics.refusals.rejected["replay"] for node in (hub, panel))


async def test_a_reader_that_does_not_come_back_holds_up_the_others_only_for_a_time(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.live.resumption.HOLD_S", 0.2)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("panel") as panel:
        await edge.bridge.share(LEVEL).ready(WAIT_S)
        for node in (hub, panel):
            await node.bridge.read(LEVEL).ready(WAIT_S)
        await panel.diagnostics.transport.close()
        mesh.restart_server()
        await until(
            lambda: all(node.diagnostics.transport.counters().get("reconnects") for node in (edge, hub))
        )
        edge.bridge.graph.publish(LEVEL, 1)
        await until(lambda: hub.bridge.graph.latest(LEVEL))


async def test_a_reader_that_was_cut_off_alone_fetches_what_it_missed(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.live.missed_frames.HOLD_S", WAIT_S)
    monkeypatch.setattr("meshfold_mesh.live.missed_frames.PAGE_BYTES_MAX", 4096)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("panel") as panel:
        await edge.bridge.share(LEVEL, express=True).ready(WAIT_S)
        seen: list[int] = []
        panel.bridge.graph.observe(LEVEL, lambda event: seen.append(event.value))
        bridge = await panel.bridge.read(LEVEL).ready(WAIT_S)
        for number in range(300):
            if number == 10:
                panel.diagnostics.transport._connection.client._transport.close()
            elif number == 100:
                await until(lambda: panel.diagnostics.transport.connected)
            edge.bridge.graph.publish(LEVEL, number)
            await asyncio.sleep(0)
        await until(lambda: seen[-1:] == [299])
        assert (seen, bridge.counters["dropped"]) == (list(range(300)), {})
        assert not parts_of(panel).diagnostics.refusals.rejected["replay"]
        # Who did not read the route then does not get its past.
        asked = FramesQuery(edge.bridge.graph.incarnation, {f"d {LEVEL.address}": 0})
        answer = await parts_of(hub).requester.ask(parts_of(edge).me.identity, FRAMES, asked, WAIT_S)
        assert answer.frames == {}


async def test_a_node_that_stops_while_it_connects_again_sends_its_last_events_and_counters(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.live.resumption.CLOSE_S", WAIT_S)
    async with mesh.node("hub") as hub:
        async with mesh.node("edge") as edge:
            await edge.bridge.share(LEVEL).ready(WAIT_S)
            bridge = await hub.bridge.read(LEVEL).ready(WAIT_S)
            edge.bridge.graph.publish(LEVEL, 1)
            await until(lambda: bridge.counters["delivered"] == 1)
            await until(lambda: parts_of(edge).trust.directory.users("d", LEVEL.address))
            # As after a network has healed: the connection has ended, and the node does not know yet.
            edge.diagnostics.transport._connection.client._transport.close()
            edge.bridge.graph.publish(LEVEL, 2)
        await until(lambda: any(member.left for member in parts_of(hub).trust.directory.members()))
        await until(lambda: bridge.counters["delivered"] == 2)
