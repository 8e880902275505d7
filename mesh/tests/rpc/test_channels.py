"""Requests on secure channels between real nodes:
rotation, restarts, and a broker that shows a request twice.
"""

import asyncio
import threading

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import WAIT_S, until
from mesh.tests.support.writing_lamp import LAMP, writing
from meshfold.core import Route
from meshfold.core.errors import TransportTimeout
from meshfold.core.ports import Message, MessageHandler, Subscribed
from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.rpc.write_server import QUICK_MIN
from meshfold_security.channel import REQUEST
from meshfold_security.channel_table import ChannelTable

pytestmark = pytest.mark.slow


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_a_request_runs_once_whatever_becomes_of_its_channel(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with writing(mesh) as (edge, panel, shadow):
        shadow.device(lambda value: value)
        owner = parts_of(edge)
        request = parts_of(panel).connection.transport.request
        ways: list[str] = []
        twice = False

        async def broker(subject: str, data: bytes, *, timeout_s: float) -> Message:
            if ".w." in subject:
                ways.append("channel" if data.startswith(REQUEST) else "box")
                if twice:
                    await request(subject, data, timeout_s=timeout_s)
                    owner.sealing.channels = ChannelTable(owner.me.clock.mono_ms())
            return await request(subject, data, timeout_s=timeout_s)

        async def write() -> list[str]:
            ways.clear()
            assert (await panel.request(LAMP.request, 0.5, timeout=WAIT_S)).value == 0.5
            return list(ways)

        monkeypatch.setattr(panel.diagnostics.transport, "request", broker)
        # The question for the owner's clock has set up the channel.
        assert [await write(), await write()] == [["channel"], ["channel"]]
        with monkeypatch.context() as old:
            old.setattr("meshfold_security.channel_table.ROTATE_MS", 0)
            assert await write() == ["box"]
        # The owner lost its channels long before the request, so it is sent again.
        owner.sealing.channels = ChannelTable(owner.me.clock.mono_ms() - int(WAIT_S * 1000))
        assert [await write(), await write()] == [["channel", "box"], ["channel"]]
        twice = True
        with pytest.raises(TransportTimeout, match="may have been executed"):
            await write()
        assert edge.bridge.graph.flow.published(LAMP.request) == 6


@pytest.mark.real_server("it needs a clock that advances while code runs")
async def test_an_observer_of_requests_runs_in_the_event_loop_only_while_it_is_quick(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    passed_s = [0.0]
    in_loop = list[bool]()
    monkeypatch.setattr("meshfold_mesh.rpc.write_server.perf_counter", lambda: sum(passed_s))

    def device(takes_s: float) -> float:
        passed_s.append(takes_s)
        in_loop.append(threading.current_thread() is threading.main_thread())
        return takes_s

    async with writing(mesh) as (edge, panel, shadow):
        edge.bridge.graph.observe(LAMP.request, lambda event: shadow.report(device(event.value), cause=event))
        values = [number * 1e-9 for number in range(QUICK_MIN + 1)]
        await asyncio.gather(*(panel.request(LAMP.request, one, timeout=WAIT_S) for one in values))
        await asyncio.gather(*(panel.request(LAMP.request, one, timeout=WAIT_S) for one in (1.0, 2.0, 0.0)))
        assert passed_s[1:] == [*values, 1.0, 2.0, 0.0]
        assert in_loop == [False] * QUICK_MIN + [True, True, False, False]


@pytest.mark.parametrize("earlier", [0, 1], ids=["box", "channel"])
async def test_a_broker_cannot_deliver_a_write_request_to_another_route(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, earlier: int
) -> None:
    heater = Route.parse(LAMP.request.address.replace("lamp", "heater"), schema=LAMP.request.schema)
    mesh.grant("panel", Capability(Action.WRITE_REQUEST, heater.address))
    async with writing(mesh) as (edge, panel, shadow):
        shadow.device(lambda value: value)
        for _ in range(earlier):
            await panel.request(LAMP.request, 0.5, timeout=WAIT_S)
        if not earlier:
            monkeypatch.setattr("meshfold_security.channel_table.ROTATE_MS", 0)
        subscribe = parts_of(edge).connection.transport.subscribe
        request = parts_of(panel).connection.transport.request
        handlers: list[MessageHandler] = []

        async def noting(subject: str, handler: MessageHandler) -> Subscribed:
            if ".w." in subject:
                handlers.append(handler)
            return await subscribe(subject, handler)

        async def broker(subject: str, data: bytes, *, timeout_s: float) -> Message:
            if ".w." in subject:
                # The subject stays the same. Only the id of the subscription is that of the heater.
                handlers[0](Message(subject, data))
                await until(lambda: rejected["route"] or edge.bridge.graph.flow.published(heater))
                assert not edge.bridge.graph.flow.published(heater)
            return await request(subject, data, timeout_s=timeout_s)

        rejected = parts_of(edge).diagnostics.refusals.rejected
        monkeypatch.setattr(edge.diagnostics.transport, "subscribe", noting)
        await edge.bridge.share(heater).ready(WAIT_S)
        monkeypatch.setattr(panel.diagnostics.transport, "request", broker)
        assert (await panel.request(LAMP.request, 1.0, timeout=WAIT_S)).value == 1.0
