"""A member that was not retired comes back by itself, whatever has ended while it was away."""

from __future__ import annotations

from datetime import UTC, datetime

from absences import check_flow, switch_off_for
from meshfold.testing import SimulatedMesh
from node_parts import parts_of


async def test_a_login_that_is_refused_at_a_reconnect_leads_to_a_new_one_at_once(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.stop(await mesh.start("edge"))
    await switch_off_for(mesh, 2.5, "hub")
    # It begins with the narrow login, so no timer is set for the next one.
    edge = await mesh.start("edge")
    with mesh.pause("edge"):
        await switch_off_for(mesh, 2.5, "hub")
    await mesh.advance(5)
    await check_flow(mesh, edge, await mesh.start("panel"))


async def test_a_node_that_boots_in_1970_gets_a_login_and_keeps_taking_new_ones(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.stop(await mesh.start("edge"))
    await switch_off_for(mesh, 2.5, "hub")
    with mesh.set_clock("edge", datetime(1970, 1, 2, tzinfo=UTC)):
        edge = await mesh.start("edge")
        transport = parts_of(edge).connection.transport
        await mesh.until(lambda: transport.connected and not transport.narrow)
        login = mesh.folder("edge") / "login.jwt"
        first = login.read_text()
        await mesh.advance(2)
        parts_of(edge).presence.credentials.refresh_soon()
        await mesh.until(lambda: login.read_text() != first, 5)


async def test_a_narrow_login_that_was_lost_comes_with_the_next_answer(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.stop(await mesh.start("edge"))
    narrow = mesh.folder("edge") / "narrow.jwt"
    given = narrow.read_text()
    narrow.unlink()
    await mesh.start("edge")
    assert narrow.read_text() == given
