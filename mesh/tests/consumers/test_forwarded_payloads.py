"""A third node opens a lazy payload that has passed the operators of another node."""

from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.simulated_consumers import Plant
from meshfold.core import LazyPayloadSource
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("options", [{}, {"retention": "1d"}], ids=["live", "consumer"])
async def test_a_payload_passes_a_pipeline(simulated_mesh: SimulatedMesh, options: dict[str, Any]) -> None:
    raw, slow = (
        mf.route(f"plant/camera/{name}", bytes, lazy_bytes=100, **options) for name in ("raw", "slow")
    )
    plant = await Plant.start(simulated_mesh)
    _, panel = await plant.workers(
        lambda node: node.pipe(raw).throttle("1s").into(slow), lambda node: node.bridge.read(slow)
    )
    await plant.source.bridge.share(raw).ready()
    await plant.mesh.advance(2)
    unopened = [b"pixels"]
    plant.source.bridge.graph.payloads.publish(raw, LazyPayloadSource(unopened.pop))
    await plant.mesh.until(lambda: panel.bridge.graph.latest(slow))
    assert unopened
    assert (await panel.bridge.graph.payloads.aopen(slow)).value == b"pixels"
