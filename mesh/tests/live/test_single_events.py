"""When the frames of a shared route leave."""

import asyncio

import pytest

from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import Schema, route
from meshfold_mesh.node.local_mesh import LocalMesh

pytestmark = pytest.mark.slow

FLOW = route("edge", "line", "flow", schema=Schema.int())


async def test_single_events_leave_within_publish_and_bursts_become_one_frame(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        bridge = await edge.bridge.share(FLOW, express=True).ready(WAIT_S)
        seen = list[int]()
        hub.bridge.graph.observe(FLOW, lambda event: seen.append(event.seq))
        await hub.bridge.read(FLOW).ready(WAIT_S)

        async def frames(events: int) -> tuple[int, int]:
            """Publish. Return the frames that were sent at once, and in all."""
            before = bridge.counters["frames"]
            for _ in range(events):
                edge.bridge.graph.publish(FLOW, 0)
            at_once = bridge.counters["frames"] - before
            await asyncio.sleep(0)
            return at_once, bridge.counters["frames"] - before

        assert [await frames(events) for events in (1, 1, 2, 2, 9, 1, 1)] == [
            (0, 1),
            (1, 1),
            (1, 2),
            (0, 1),
            (0, 1),
            (0, 1),
            (1, 1),
        ]
        await until(lambda: seen == list(range(1, 18)))
