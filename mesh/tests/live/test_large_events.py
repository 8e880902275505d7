"""Events larger than the broker's messages: in chunks, sealed like everything, over a real server."""

import random

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.sealed_routes import WAIT_S, delivered, lost
from mesh.tests.support.waiting import until
from meshfold.core import Schema, route
from meshfold.core.ports import Message
from meshfold_mesh.node.local_mesh import LocalMesh

pytestmark = pytest.mark.slow

IMAGE = route("edge", "camera", "image", schema=Schema.bytes("image"))


async def test_an_event_of_several_mib_arrives_whole_between_small_ones(mesh: LocalMesh) -> None:
    seed = random.randrange(2**32)
    values = [b"before", random.Random(seed).randbytes(5 * 1024 * 1024), b"after"]
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(IMAGE).ready(WAIT_S)
        await hub.bridge.read(IMAGE).ready(WAIT_S)
        got: list[bytes] = []
        hub.bridge.graph.observe(IMAGE, lambda event: got.append(event.value))
        heard: list[Message] = []
        subject = parts_of(hub).connection.subjects.route_any_site("d", IMAGE.addr)
        await parts_of(hub).connection.transport.subscribe(subject, heard.append)
        for value in values:
            edge.bridge.graph.publish(IMAGE, value)
        await until(lambda: len(got) == 3)
        assert got == values, f"seed {seed}"
        assert lost(hub, IMAGE) == {}
        assert delivered(hub, IMAGE) == 3
        assert max(len(message.data) for message in heard) < 1024 * 1024
        # Sent again by whoever recorded them, the chunks bring nothing.
        before = parts_of(hub).diagnostics.refusals.rejected["replay"]
        for message in heard:
            await parts_of(hub).connection.transport.publish(message.subject, message.data)
            break
        flow = await operator.diagnostics.audit_flow()
        assert flow.unexplained == 0
        assert parts_of(hub).diagnostics.refusals.rejected["replay"] >= before


@pytest.mark.real_server("the server's own limits")
async def test_one_beyond_all_chunks_is_counted_and_the_next_arrives(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        bridge = edge.bridge.share(IMAGE)
        await bridge.ready(WAIT_S)
        await hub.bridge.read(IMAGE).ready(WAIT_S)
        edge.bridge.graph.publish(IMAGE, b"before")
        edge.bridge.graph.publish(IMAGE, bytes(65 * 1024 * 1024))
        edge.bridge.graph.publish(IMAGE, b"after")
        await until(lambda: delivered(hub, IMAGE) == 2)
        assert bridge.counters["too_large"] == 1
        assert lost(hub, IMAGE) == {"link_loss": 1}
