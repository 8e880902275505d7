"""Identities are renewed before they end, the voters' too, while the nodes run; a retired node's never is."""

import contextlib
import time
from pathlib import Path

import pytest

from mesh.tests.support.logins import READING, SECRET, WAIT_S, authority_of, joined
from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.open_broker import wide_open
from mesh.tests.support.sealed_routes import signed
from mesh.tests.support.waiting import until
from mesh.tests.support.writing_lamp import LAMP, allow
from meshfold.core import Schema, route
from meshfold.core.errors import GrantDenied, TransportTimeout
from meshfold.core.ports import Message
from meshfold.security import Grant
from meshfold_core.model.registry import Action
from meshfold_mesh.base.files import write_private
from meshfold_mesh.member.enrolment import MemberFolder
from meshfold_mesh.member.enrolment.grant_files import read_identity
from meshfold_mesh.member.enrolment.local_enrolment import IDENTITY_MS
from meshfold_mesh.node import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.grants import GRANT_ISSUE, GRANT_REVOKE, IssueGrant, RevokeGrant
from meshfold_mesh.protocol.members import MEMBER_RETIRE, RetireMember
from meshfold_mesh.transport.login import jwt_expiry_s
from meshfold_mesh.voter.state.credential_renewal import RenewalResult
from meshfold_mesh.voter.state.renewal_policy import FOR_EVER
from meshfold_security import AT_ONCE, Identity

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


def age(mesh: LocalMesh, folder: Path) -> Identity:
    """Put an identity of the same keys that ends in an hour into a node's folder."""
    known = read_identity(folder)
    assert known is not None
    now_ms = time.time_ns() // 1_000_000
    old = authority_of(mesh).issuer.issue_identity(
        node_pub=known.node_pub,
        wrap_pub=known.wrap_pub,
        channel_pub=known.channel_pub,
        login_pub=known.login_pub,
        name=known.name,
        roles=known.roles,
        not_before_ms=now_ms - 10 * HOUR_MS,
        not_after_ms=now_ms + HOUR_MS,
    )
    write_private(folder / "identity", old.raw)
    return old


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_a_grant_for_a_stated_time_ends_at_that_time_at_a_voter_too(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        held = parts_of(hub).trust.book.grants_of(parts_of(hub).me.identity.tag)
        # It ends in an hour, which is within the time in which standing grants are renewed.
        lent = signed(mesh, "hub", SECRET.address)
        await operator.admin.query(GRANT_ISSUE, IssueGrant(lent.raw), node="hub")
        answer = await parts_of(hub).presence.credentials._ask_keys(WAIT_S)
        assert set(answer.grants) == {kept_grant.raw for kept_grant in (*held, lent)}
        # And it is revoked alone.
        again = signed(mesh, "hub", SECRET.address)
        await operator.admin.query(GRANT_ISSUE, IssueGrant(again.raw), node="hub")
        with contextlib.suppress(TransportTimeout):
            # The voter logs in anew for it, and its answer may be lost.
            await operator.admin.query(GRANT_REVOKE, RevokeGrant(lent.hash.hex()), node="hub")
        await until(lambda: lent.hash in parts_of(hub).trust.book.policy.revoked)
        assert again in parts_of(hub).trust.book.grants_of(parts_of(hub).me.identity.tag)


async def test_a_voters_own_grant_is_given_again_before_it_ends(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.member.enrolment.local_enrolment.GRANT_MS", HOUR_MS)
    async with mesh.node("hub") as hub:
        (known,) = hub._lifecycle._enrolment.grants
        answer = await parts_of(hub).presence.credentials._ask_keys(WAIT_S)
        ends = [Grant.parse(raw).not_after_ms for raw in answer.grants]
        assert max(ends) > known.not_after_ms + 24 * HOUR_MS


async def test_a_joined_nodes_identity_is_renewed_while_it_runs(mesh: LocalMesh, tmp_path: Path) -> None:
    async with mesh.node("hub"):
        folder = await joined(mesh, tmp_path / "guest", (int(READING), SECRET.address))
    old = age(mesh, folder.path)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(SECRET).ready(WAIT_S)
        async with Node.open("guest", context=folder.path / "context.json") as guest:
            await guest.bridge.read(SECRET).ready(WAIT_S)
            fresh = parts_of(guest).me.identity
            assert fresh.raw != old.raw
            assert (fresh.node_pub, fresh.login_pub, fresh.name) == (old.node_pub, old.login_pub, old.name)
            assert fresh.not_after_ms > time.time_ns() // 1_000_000 + IDENTITY_MS - HOUR_MS
            # Others learn of it by its heartbeats, and an older record sent again does not unsay it.
            await until(
                lambda: (
                    (seen := parts_of(hub).trust.directory.lookup(old.tag)) is not None
                    and seen.raw == fresh.raw
                )
            )
            assert parts_of(hub).trust.directory.admit(old.raw).raw == fresh.raw
            edge.bridge.graph.publish(SECRET, "still read")
            await until(lambda: guest.bridge.read(SECRET).counters["delivered"] == 1)
        assert read_identity(folder.path) == fresh
        # The login that asks for another has no end.
        assert jwt_expiry_s((folder.path / "narrow.jwt").read_text()) is None


async def let_grants_end(mesh: LocalMesh, hub: Node, folder: MemberFolder) -> str:
    """Let what a node got by joining have ended an hour ago, at the voter and in its folder;
    returns the grant's id.
    """
    log = control_of(hub).log
    (given,) = folder.enrolment().grants
    old = authority_of(mesh).issuer.issue_grant(
        given.subject_pub,
        given.capabilities,
        not_before_ms=AT_ONCE,
        not_after_ms=time.time_ns() // 1_000_000 - 2 * HOUR_MS,
        policy_epoch=0,
    )
    await until(lambda: f"standing/{given.hash.hex()}" in log.state.values)
    for name, value in (("grant", old.raw), ("standing", FOR_EVER.encode())):
        await log.delete(f"{name}/{given.hash.hex()}")
        await log.put(f"{name}/{old.hash.hex()}", value)
    (folder.path / f"{given.hash.hex()}.grant").unlink()
    write_private(folder.path / f"{old.hash.hex()}.grant", old.raw)
    return old.hash.hex()


async def test_a_node_that_was_away_for_longer_than_its_grants_held_gets_them_again(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub") as hub:
        folder = await joined(mesh, tmp_path / "guest", (int(READING), SECRET.address))
        await let_grants_end(mesh, hub, folder)
    async with mesh.node("hub"), mesh.node("edge") as edge:
        await edge.bridge.share(SECRET).ready(WAIT_S)
        async with Node.open("guest", context=folder.path / "context.json") as guest:
            await guest.bridge.read(SECRET).ready(WAIT_S)
            edge.bridge.graph.publish(SECRET, "read again")
            await until(lambda: guest.bridge.read(SECRET).counters["delivered"] == 1)


async def test_what_was_revoked_is_not_given_again_when_its_revocation_is_forgotten(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest", (int(READING), SECRET.address))
        ended = await let_grants_end(mesh, hub, folder)
        await operator.admin.query(GRANT_REVOKE, RevokeGrant(ended), node="hub")
        assert await control_of(hub).policy_store.prune(time.time_ns() // 1_000_000)
        assert not control_of(hub).policy_store.record.revoked
    async with mesh.node("hub"):
        with pytest.raises(GrantDenied, match="no valid grant"):
            async with Node.open("guest", context=folder.path / "context.json"):
                pass


async def test_the_channels_of_write_requests_use_the_renewed_identity(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    pump = route("guest", "pump", "speed", schema=Schema.float(), plane="write", variant="request")
    async with mesh.node("hub"), mesh.node("edge"):
        asking = (int(Action.WRITE_REQUEST), LAMP.request.address)
        owning = (int(Action.OWN), pump.address)
        folder = await joined(mesh, tmp_path / "guest", asking, owning)
    old = age(mesh, folder.path)
    seen: list[Message] = []
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("operator") as operator:
        await allow(mesh, operator, "edge", pump.address)
        await edge.bridge.share(LAMP.request).ready(WAIT_S)
        async with Node.open("guest", context=folder.path / "context.json") as guest:
            fresh = parts_of(guest).me.identity
            assert fresh.raw != old.raw
            await guest.bridge.share(pump).ready(WAIT_S)
            watcher = wide_open(mesh)
            await watcher.connect()
            try:
                await watcher.subscribe(">", seen.append)
                assert (await guest.request(LAMP.request, 0.5, timeout=WAIT_S)).owner == "edge"
                assert (await edge.request(pump, 1.5, timeout=WAIT_S)).owner == "guest"
                await until(lambda: any(fresh.raw in message.data for message in seen))
                assert not any(old.raw in message.data for message in seen)
            finally:
                await watcher.close()


async def test_a_voters_newer_identity_reaches_the_folders_of_its_members(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub"):
        folder = await joined(mesh, tmp_path / "guest", (int(Action.META_READ), SECRET.address))
    old = age(mesh, mesh.state_dir / "nodes" / "hub")
    async with mesh.node("hub") as hub:
        fresh = parts_of(hub).me.identity
        assert fresh.raw != old.raw, "the machine that holds the issuer renews at the start"
        async with Node.open("guest", context=folder.path / "context.json") as guest:
            assert len(parts_of(guest).trust.voters) == 1
        (kept,) = MemberFolder.open(folder.path).file.voters
        assert Identity.parse(kept).raw == fresh.raw
        assert MemberFolder.open(folder.path).context().voters == (kept,)
        async with Node.open("guest", context=folder.path / "context.json") as again:
            assert [voter.raw for voter in parts_of(again).trust.voters] == [kept]


async def test_a_retired_nodes_identity_is_not_renewed(mesh: LocalMesh, tmp_path: Path) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest", (int(READING), SECRET.address))
        old = age(mesh, folder.path)
        control = parts_of(hub).voter.control
        assert control is not None
        assert control.renewal.renew(old, [], 0, login=False).identity != b""
        await until(lambda: f"member/{old.tag.hex()}" in control.log.state.values)
        await parts_of(operator).requester.ask(
            parts_of(hub).me.identity, MEMBER_RETIRE, RetireMember("guest"), WAIT_S
        )
        assert control.renewal.renew(old, [], 0, login=False) == RenewalResult()
