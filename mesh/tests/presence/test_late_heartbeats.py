"""Heartbeats that arrive after their sender has restarted."""

import pytest

from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


async def test_a_node_does_not_take_its_previous_run_for_a_clone(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    previous, hub = await mesh.start("edge"), mesh.node("hub")
    assert hub is not None
    heartbeat = parts_of(hub).trust.directory.last(parts_of(previous).me.identity.tag)
    assert heartbeat is not None and heartbeat.start
    parts = parts_of(await mesh.restart("edge"))
    parts.scope.call_soon_threadsafe(
        lambda: parts.presence.receiver.apply(
            parts.me.identity, bytes.fromhex(previous.incarnation), heartbeat
        )
    )
    await mesh.advance(3)
    assert not (await mesh.status()).problems
