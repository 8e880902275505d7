"""A member that was not retired comes back by itself, whatever has ended while it was away."""

import asyncio
from datetime import UTC, datetime

import pytest

from mesh.tests.support.absences import check_flow, switch_off_for
from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.shreddable import rules_for
from meshfold.core import Schema, route
from meshfold.core.errors import ConfigError, GrantDenied, GrantExpired, GrantRevoked, TransportClosed
from meshfold.mesh import Node
from meshfold.testing import SimulatedMesh
from meshfold_mesh.member.enrolment import MemberFolder
from meshfold_mesh.protocol.members import MEMBER_APPROVE, MemberSelector
from meshfold_testing.broker.accounts import Account

pytestmark = pytest.mark.slow

SECRET = route("edge", "vault", "secret", schema=Schema.str())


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


async def test_a_retired_member_stays_out_when_the_policy_has_forgotten_it(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.stop(await mesh.start("edge"))
    key = MemberFolder.open(mesh.folder("edge")).keys.node_pub
    await mesh.command("node retire edge")
    await switch_off_for(mesh, 400, "hub")
    hub = mesh.node("hub")
    assert hub is not None
    store = control_of(hub).policy_store
    assert await store.prune(parts_of(hub).me.clock.now_ms())
    assert key not in store.record.revoked
    with pytest.raises(GrantDenied, match="retired"):
        await mesh.start("edge")
    # A server that does not enforce logins lets it reach the voter.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Account, "revokes", lambda account, login: False)
        with pytest.raises(GrantRevoked, match="no node answers it"):
            await mesh.start("edge")


async def test_a_name_stays_with_its_member_when_its_identity_has_ended(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.stop(await mesh.start("edge"))
    keys = MemberFolder.open(mesh.folder("edge")).keys
    await switch_off_for(mesh, 400, "hub")
    hub = mesh.node("hub")
    assert hub is not None
    with pytest.raises(ConfigError, match=f"belongs to the member {keys.tag.hex()}"):
        control_of(hub).members.check_free("edge", bytes(32))


async def test_a_restored_image_is_accepted_and_shown_until_the_newer_life_speaks_again(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge, panel = await mesh.start("edge", "panel")
    await mesh.stop(edge)
    mesh.clone("edge", "image")
    await mesh.start("edge")
    edge = await mesh.restart("edge")
    await check_flow(mesh, edge, panel)
    await mesh.advance(1)
    with mesh.pause("edge"):
        # The voter knows the earlier lives only from its log.
        await mesh.restart("hub")
        await check_flow(mesh, await mesh.start("image"), panel)
        await mesh.advance(6)
        status = await mesh.status()
        assert status.problems == []
        assert [line for line in status.warnings if line.startswith("edge was restored from an older image")]
        assert "from an older image replaces" in (await mesh.command("node audit --node hub --json")).out
    await mesh.advance(5)
    assert "two copies of edge" in str((await mesh.status()).problems)


async def test_a_clone_that_has_never_heard_the_other_copy_stores_nothing_until_it_is_chosen(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    totals = route("edge", "meter", "total", schema=Schema.int(), retention="7d")
    received: list[int] = []

    async def meter(node: Node, stop: asyncio.Event) -> None:
        node.bridge.share(totals)

    panel = await mesh.start("panel")
    panel.bridge.graph.observe(totals, lambda event: received.append(event.value))
    await mesh.stop(await mesh.start(("edge", meter)))
    await panel.bridge.read(totals).ready()
    mesh.clone("edge", "image")
    edge = await mesh.start("edge")
    await mesh.advance(2)
    with mesh.disconnect("edge"):
        await mesh.start("image")
        await mesh.advance(2)
        await mesh.stop("image")
    await mesh.advance(10)
    edge.bridge.graph.publish(totals, 1)
    await mesh.advance(5)
    (await mesh.restart("edge")).bridge.graph.publish(totals, 2)
    await mesh.advance(10)
    assert received == []
    await mesh.command(f"node decide edge {edge.bridge.graph.incarnation.hex()}")
    await mesh.until(lambda: received == [1, 2], 60)


async def test_an_image_from_before_a_new_wrapping_key_comes_back(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await mesh.apply(rules_for(SECRET))
    await mesh.stop(await mesh.start("edge"))
    mesh.clone("edge", "image")
    edge = await mesh.start("edge")
    await edge.bridge.share(SECRET).ready()
    await mesh.command(f"key shred {SECRET.text} 1", check=False)
    await mesh.until(lambda: parts_of(edge).me.wrap_record)
    await mesh.advance(2)
    await mesh.stop(edge)
    image = await mesh.start("image")
    await mesh.until(lambda: parts_of(image).policy_sync.is_online, 10)
    await mesh.advance(2)
    assert (await mesh.status()).problems == []


@pytest.mark.mesh(
    rules='[roles.all]\nreads = ["edge/>"]\nadmin = true\ndormant_after = "2d"\n[nodes]\nall = ["*"]\n'
)
async def test_a_member_that_was_away_for_too_long_waits_for_an_approval(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    edge, panel = await mesh.start("edge", "panel")
    await mesh.stop(edge)
    await mesh.skip("3d")
    edge = await mesh.start("edge")
    await mesh.advance(5)
    assert not parts_of(edge).policy_sync.is_online
    (problem,) = (await mesh.status()).problems
    assert problem.startswith("edge was last online at 2030-01-01")
    assert problem.endswith("meshfold node approve edge")
    with pytest.raises(GrantExpired, match="dormant after 2"):
        await edge.admin.query(MEMBER_APPROVE, MemberSelector("edge"))
    members = (await mesh.command("node ls --json")).json["nodes"]
    assert [member["name"] for member in members if member["dormant"]] == ["edge"]
    await mesh.command("node approve edge")
    await mesh.until(lambda: parts_of(edge).policy_sync.is_online, 10)
    await check_flow(mesh, edge, panel)
    assert (await mesh.status()).problems == []


async def test_a_voter_with_a_clock_that_is_days_behind_or_an_older_image_is_reported(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    mesh.allow_failures()
    await mesh.start("edge")
    await mesh.stop("hub")
    with mesh.set_clock("hub", "-2d"), pytest.raises(TransportClosed, match="check the clock"):
        await mesh.start("hub")
    mesh.clone("hub", "image")
    await mesh.start("hub")
    await mesh.advance(5)
    await mesh.stop("hub")
    await mesh.start("image")
    await mesh.advance(20)
    assert "meshfold node decide hub" in str((await mesh.status()).problems)
