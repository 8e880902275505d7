"""Routes with a `linger`: their events share frames."""

import asyncio
import pickle
from typing import Any

import pytest

from mesh.tests.support.storing import COUNTS, collect, eventually, values
from meshfold.core import Route, route
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable.writing.sealing_queue import FRAME_EVENTS_MAX

pytestmark = pytest.mark.slow

LINGERING: Route[Any] = COUNTS.with_options(linger="1m")


async def test_the_events_of_a_minute_share_one_entry(simulated_mesh: SimulatedMesh) -> None:
    edge = await simulated_mesh.start("edge")
    shared = await edge.bridge.share(LINGERING).ready()
    declared = shared.counters["entries"]
    for number in range(150):
        edge.bridge.graph.publish(LINGERING, number)
        await asyncio.sleep(1.001)
    assert (shared.counters["entries"] - declared, shared.counters["pending"]) == (2, 30)
    await shared.close()
    reader = await simulated_mesh.start("reader")
    events = collect(reader)
    reader.bridge.read(COUNTS, since="first")
    await eventually(lambda: values(events) == list(range(150)))


async def test_waiting_for_an_event_and_a_full_frame_end_the_linger(simulated_mesh: SimulatedMesh) -> None:
    edge = await simulated_mesh.start("edge")
    shared = await edge.bridge.share(LINGERING).ready()
    edge.bridge.graph.publish(LINGERING, 0)
    await shared.reached("broker", 5)
    edge.bridge.graph.publish(LINGERING, 1)
    await asyncio.sleep(5)
    assert shared.counters["pending"] == 1
    edge.bridge.graph.publish_many(LINGERING, range(FRAME_EVENTS_MAX))
    await asyncio.sleep(5)
    assert shared.counters["pending"] == 0


def test_the_routes_that_match_and_a_copy_have_the_linger() -> None:
    levels = route("{tank}/water/level", float, retention="7d", linger=0.5)
    assert levels.of("tank-1").linger == pickle.loads(pickle.dumps(levels)).linger == "500ms"


@pytest.mark.parametrize(
    "options",
    [
        {"linger": "1m"},
        {"linger": "2h", "retention": "7d"},
        {"linger": 0, "retention": "7d"},
    ],
)
def test_a_linger_that_cannot_hold_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(WiringError, match="linger"):
        route("tank/water/level", float, **options)
