"""A call that would block an event loop says what to write instead, and changes nothing."""

import asyncio

import pytest

import meshfold as mf
from meshfold.actors import Network
from meshfold.core.errors import WiringError
from meshfold.mesh import LocalMesh
from meshfold_mesh.base.reply import Reply

LEVEL = mf.route("hub/tank/level", int)


async def test_run_in_an_event_loop_leaves_the_node_usable(mesh: LocalMesh) -> None:
    node = mesh.node("hub")
    with pytest.raises(WiringError, match="async with node"):
        node.run()
    async with node:
        await node.publish(LEVEL, 1)


@pytest.mark.real_server("signals belong to the real main thread")
async def test_run_in_another_thread_names_the_plain_block(mesh: LocalMesh) -> None:
    with pytest.raises(WiringError, match="`with node:`"):
        await asyncio.to_thread(mesh.node("hub").run)


async def test_a_plain_block_of_an_election_does_not_campaign(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        leading = hub.election("line").lead()
        with pytest.raises(WiringError, match="async with"), leading:
            pass
        async with leading as lease:
            assert lease.valid


async def test_a_stream_does_not_wait_in_the_event_loop_that_feeds_it(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        with hub.stream(LEVEL) as stream:
            for iterate in (stream.blocking, stream.columns):
                with pytest.raises(WiringError, match="async for"):
                    next(iterate(0.01))
            await hub.publish(LEVEL, 1)
            assert [event.value for event in stream.blocking(0)] == [1]


async def test_the_reply_to_another_thread_is_not_waited_for_in_its_event_loop() -> None:
    answered = asyncio.Event()
    reply = await asyncio.to_thread(Reply, answered.wait(), asyncio.get_running_loop())
    try:
        with pytest.raises(WiringError, match="await the reply"):
            reply.result(0.01)
    finally:
        answered.set()
    assert await reply and reply.result()


async def test_a_network_does_not_serve_in_an_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    with mf.Graph() as graph:
        net = Network(graph, "line")
        monkeypatch.setattr(net, "start", lambda: pytest.fail("it would block until a signal"))
        with pytest.raises(WiringError, match=r"start\(\)"):
            net.serve()
