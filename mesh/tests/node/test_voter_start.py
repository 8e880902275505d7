"""A voter waits for a server that stops answering in the middle of its start."""

import pytest

from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

DELAY_S = 0.01


async def test_a_voter_starts_whichever_round_trip_is_cut(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    mesh.delay("hub", DELAY_S)
    round_trips = 0
    has_started = False
    while not has_started:
        round_trips += 1
        await mesh.stop("hub")
        mesh.launch("hub")
        await mesh.advance(2 * DELAY_S * round_trips)
        has_started = mesh.node("hub") is not None
        with mesh.disconnect("hub"):
            await mesh.advance(7)
        await mesh.until(lambda: mesh.node("hub") or not mesh.is_running("hub"))
        assert mesh.exit_error("hub") is None
    assert round_trips > 5
    await mesh.start("newcomer")
    assert not (await mesh.status()).problems
