"""NATS permissions follow the grants: a node that loses a grant is disconnected by the server,
and what is no safe login is refused.
"""

import asyncio
import base64
import dataclasses
import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from mesh.tests.support.logins import READING, SECRET, WAIT_S, authority_of, client_of, joined, refused
from mesh.tests.support.mesh_states import NOBODY_ANSWERS
from mesh.tests.support.node_parts import parts_of, services_of
from mesh.tests.support.waiting import until
from meshfold.core import Action
from meshfold.core.errors import FrameRejected, GrantDenied, TransportTimeout
from meshfold.core.ports import TransportEvent
from meshfold.security import Grant
from meshfold_mesh.member.enrolment import AuthorityFolder, MemberFolder
from meshfold_mesh.member.enrolment.authority_folder import LOGIN_S_MAX, RETIRED_KEPT
from meshfold_mesh.node import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.presence import credentials
from meshfold_mesh.protocol.credentials import MemberKeys
from meshfold_mesh.protocol.grants import (
    GRANT_ISSUE,
    GRANT_LIST,
    GRANT_REVOKE,
    IssueGrant,
    RevokeGrant,
)
from meshfold_mesh.protocol.members import MEMBER_RETIRE, RetireMember
from meshfold_mesh.protocol.paging import PageQuery
from meshfold_mesh.transport import Login, NatsTransport
from meshfold_mesh.transport.broker import Permissions
from meshfold_mesh.transport.broker.jwt import _sign, key_text, mint_user
from meshfold_mesh.transport.connection import NatsConnection
from meshfold_mesh.transport.login import check_login, login_faults
from meshfold_ops.cli.mesh_checks import MeshState, login_check

pytestmark = [pytest.mark.slow, pytest.mark.real_server("the server's own permissions")]

OPEN = Permissions(pub=(">",), sub=(">",), allow_responses=True)


async def until_refused(make: Callable[[], NatsTransport]) -> None:
    """Wait until a login is refused."""
    async with asyncio.timeout(WAIT_S):
        while not await refused(make()):
            pass


async def grants_of(operator: Node, name: str) -> list[str]:
    """Ids of a member's grants that hold."""
    rows = (await operator.admin.query(GRANT_LIST, PageQuery(), node="hub")).grants
    return [row.id for row in rows if row.subject == name and not row.revoked]


async def test_who_loses_its_last_grant_is_cut_off_at_the_server(mesh: LocalMesh, tmp_path: Path) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(SECRET).ready(WAIT_S)
        await hub.bridge.read(SECRET).ready(WAIT_S)
        folder = await joined(mesh, tmp_path / "guest", (int(READING), SECRET.address))
        stolen = (folder.path / "login.jwt").read_text()
        async with Node.open("guest", context=folder.path / "context.json") as guest:
            await guest.bridge.read(SECRET).ready(WAIT_S)
            thief = client_of(mesh, folder, stolen)
            await thief.connect()
            await thief.subscribe(
                parts_of(hub).connection.subjects.route_any_site("d", SECRET.addr), lambda message: None
            )
            ended: list[str] = []
            thief.on_event(lambda event: ended.append(event.kind))
            for grant in await grants_of(operator, "guest"):
                await operator.admin.query(GRANT_REVOKE, RevokeGrant(grant), node="hub")
            await until(lambda: "disconnected" in ended)
            await thief.close()
            assert await refused(client_of(mesh, folder, stolen)), "the old login still opens the door"
            # The honest node may go on to ask, and nothing else; others notice nothing.
            await until(
                lambda: (
                    parts_of(guest).connection.transport.narrow
                    and parts_of(guest).connection.transport.connected
                )
            )
            edge.bridge.graph.publish(SECRET, "after")
            await until(lambda: hub.bridge.read(SECRET).counters["delivered"] == 1)
            assert hub.bridge.read(SECRET).counters["dropped"] == {}
            # A new grant brings a new login.
            fresh = again(mesh, folder)
            await operator.admin.query(GRANT_ISSUE, IssueGrant(fresh.raw), node="hub")
            await until(
                lambda: not parts_of(guest).connection.transport.narrow and bool(parts_of(guest).me.grants)
            )
        assert (folder.path / "login.jwt").read_text() != stolen


async def test_who_lost_its_last_grant_goes_on_to_ask_over_the_connection_it_has(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credentials, "GRANTLESS_S", 0.01)
    opened: list[str] = []
    connect = NatsConnection.connect

    async def counting(connection: NatsConnection) -> None:
        opened.append(connection._name)
        await connect(connection)

    monkeypatch.setattr(NatsConnection, "connect", counting)
    async with mesh.node("hub"), mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest", (int(READING), SECRET.address))
        async with Node.open("guest", context=folder.path / "context.json") as guest:
            asked = 0
            ask = parts_of(guest).presence.credentials._ask_keys

            async def asking(ask_s: float) -> MemberKeys:
                nonlocal asked
                asked += 1
                return await ask(ask_s)

            monkeypatch.setattr(parts_of(guest).presence.credentials, "_ask_keys", asking)
            for grant in await grants_of(operator, "guest"):
                await operator.admin.query(GRANT_REVOKE, RevokeGrant(grant), node="hub")
            await until(
                lambda: (
                    parts_of(guest).connection.transport.narrow
                    and parts_of(guest).connection.transport.connected
                )
            )
            before = asked
            opened_then = opened.count("guest")
            await until(lambda: asked > before + 10)
            assert opened.count("guest") <= opened_then + 2


def again(mesh: LocalMesh, folder: MemberFolder) -> Grant:
    """A further grant of the issuer for the guest.

    With the same permissions, it would count as a copy of the first.
    """
    from meshfold.security import Capability

    now_ms = time.time_ns() // 1_000_000
    return authority_of(mesh).issuer.issue_grant(
        folder.enrolment().identity.node_pub,
        (Capability(READING | Action.DEBUG_READ, SECRET.address),),
        not_before_ms=now_ms,
        not_after_ms=now_ms + 3_600_000,
        policy_epoch=0,
    )


async def test_who_has_grants_left_goes_on_under_a_login_of_what_is_left(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(SECRET).ready(WAIT_S)
        folder = await joined(mesh, tmp_path / "guest", (int(READING), SECRET.address))
        async with Node.open("guest", context=folder.path / "context.json") as guest:
            (first,) = await grants_of(operator, "guest")
            extra = again(mesh, folder)
            await operator.admin.query(GRANT_ISSUE, IssueGrant(extra.raw), node="hub")
            await until(lambda: extra.hash in parts_of(guest).me.grants)
            wide = (folder.path / "login.jwt").read_text()
            await guest.bridge.read(SECRET).ready(WAIT_S)
            await operator.admin.query(GRANT_REVOKE, RevokeGrant(first), node="hub")
            await until_refused(lambda: client_of(mesh, folder, wide))
            await until(
                lambda: (
                    parts_of(guest).connection.transport.connected
                    and not parts_of(guest).connection.transport.narrow
                )
            )
            bridge = guest.bridge.read(SECRET)
            seen = bridge.counters["delivered"]
            edge.bridge.graph.publish(SECRET, "still read")
            await until(lambda: bridge.counters["delivered"] > seen)
            assert bridge.counters["dropped"] == {}
        assert services_of(hub).login_revoker.pushed >= 2


async def test_a_retired_node_gets_in_with_no_login_and_a_new_server_is_told(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest", (int(READING), SECRET.address))
        logins = [(folder.path / name).read_text() for name in ("login.jwt", "narrow.jwt")]
        assert not await refused(client_of(mesh, folder, logins[1]))
        await parts_of(operator).requester.ask(
            parts_of(hub).me.identity, MEMBER_RETIRE, RetireMember("guest"), timeout_s=WAIT_S
        )
        for jwt in logins:
            await until_refused(lambda jwt=jwt: client_of(mesh, folder, jwt))  # type: ignore[misc]
        with pytest.raises(GrantDenied, match="was retired"):
            async with Node.open("guest", context=folder.path / "context.json"):
                pass
        ends_s = folder.enrolment().identity.not_after_ms // 1000
        assert authority_of(mesh).retired == {folder.keys.login_pub: ends_s + 1}
        revoker: Any = services_of(hub).login_revoker
        pushed = revoker.pushed
        mesh.restart_server()
        await until(lambda: revoker.pushed > pushed)
        for jwt in logins:
            await until_refused(lambda jwt=jwt: client_of(mesh, folder, jwt))  # type: ignore[misc]


@pytest.mark.covers("HG25")
async def test_a_bearers_login_is_refused_by_the_server_and_by_whoever_is_sent_one(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub"):
        folder = await joined(mesh, tmp_path / "guest", (int(READING), SECRET.address))
        authority = authority_of(mesh)
        key = Ed25519PrivateKey.generate()
        public = key.public_key().public_bytes_raw()
        permissions = {
            "pub": {"allow": [">"]},
            "sub": {"allow": [">"]},
            "subs": -1,
            "data": -1,
            "payload": -1,
        }
        nats = {"type": "user", "version": 2, "bearer_token": True, **permissions}
        nats["issuer_account"] = key_text("account", authority.accounts.account_pub)
        claims = {
            "sub": key_text("user", public),
            "name": "bearer",
            "exp": int(time.time()) + 600,
            "nats": nats,
        }
        bearer = _sign(claims, authority.broker_keys().current.account, "account")
        assert mesh.context is not None
        # Signed by the mesh's own key, and still no login: it would work for whoever sees it.
        client = NatsTransport(
            mesh.context.url, name="b", login=Login(jwt=lambda: bearer, sign=key.sign), inbox_prefix="_B"
        )
        assert await refused(client)
        endless = _sign(
            {**claims, "exp": 0, "nats": {**nats, "bearer_token": False}},
            authority.broker_keys().current.account,
            "account",
        )
        late = mint_user(
            authority.broker_keys().current.account,
            public,
            name="l",
            permissions=OPEN,
            expires_s=int(time.time()) + 10**7,
        )
        kept = (folder.path / "login.jwt").read_text()
        for jwt, reason in ((bearer, "format"), (endless, "time"), (late, "time"), ("junk", "time")):
            with pytest.raises(FrameRejected) as caught:
                folder.save_logins(jwt, (folder.path / "narrow.jwt").read_text(), 0, has_login=True)
            assert caught.value.reason == reason
            assert (folder.path / "login.jwt").read_text() == kept
        check_login(kept, time.time())
        assert login_faults(kept) == []
        assert [fault.split()[0] for fault in login_faults(endless)] == ["never"]
        assert len(login_faults(bearer)) == 1
        for jwt, ok in ((kept, True), (bearer, False), (endless, False)):
            assert login_check(found_with(tuple(login_faults(jwt)))).ok is ok


def found_with(faults: tuple[str, ...]) -> MeshState:
    """What `status --checks` judges, with these faults of the login."""
    return dataclasses.replace(NOBODY_ANSWERS, login_faults=faults)


def refused_by(authority: AuthorityFolder, login_pub: bytes) -> int:
    """Until when the account refuses a login's issues, in seconds since 1970; 0 where it does not name it."""
    claims = authority.accounts.account_jwt.split(".")[1]
    document = json.loads(base64.urlsafe_b64decode(claims + "=" * (-len(claims) % 4)))
    return int(document["nats"].get("revocations", {}).get(key_text("user", login_pub), 0))


def issued(jwt: str) -> int:
    """When a login says it was issued."""
    claims = jwt.split(".")[1]
    return int(json.loads(base64.urlsafe_b64decode(claims + "=" * (-len(claims) % 4)))["iat"])


async def test_a_spared_login_is_refused_after_its_moment_even_where_no_server_took_the_account(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest", (int(READING), SECRET.address))
        # It is noted by whoever let it in, a little after it was let in.
        while not (held := await grants_of(operator, "guest")):
            pass
        (first,) = held
        await operator.admin.query(GRANT_ISSUE, IssueGrant(again(mesh, folder).raw), node="hub")
        revoker: Any = services_of(hub).login_revoker

        async def nobody() -> None:
            raise TransportTimeout("no server accepts the account", subject="", timeout_s=0.0)

        with monkeypatch.context() as broken:
            broken.setattr(revoker, "_push", nobody)
            await operator.admin.query(GRANT_REVOKE, RevokeGrant(first), node="hub")
            await until(
                lambda: any(
                    "logins not revoked" in line for line in parts_of(hub).diagnostics.problems.lines()
                )
            )
        assert refused_by(authority_of(mesh), folder.keys.login_pub) > 0
        # When a server is back it is told.
        wide = (folder.path / "login.jwt").read_text()
        revoker.on_transport_event(TransportEvent("connected"))
        await until_refused(lambda: client_of(mesh, folder, wide))


async def test_a_login_that_an_earlier_life_spared_is_refused_from_the_next_start_on(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub"):
        folder = await joined(mesh, tmp_path / "guest", (int(READING), SECRET.address))
    authority = authority_of(mesh)
    now_s = int(time.time())
    login_pub = folder.keys.login_pub
    authority.revoke_logins(frozenset(), {login_pub: now_s}, now_s, spare=frozenset({login_pub}))
    assert refused_by(authority_of(mesh), login_pub) == 0
    wide = (folder.path / "login.jwt").read_text()
    async with mesh.node("hub"):
        await until_refused(lambda: client_of(mesh, folder, wide))
        assert refused_by(authority_of(mesh), login_pub) == now_s


def test_sparing_a_login_never_admits_one_that_was_refused_before(mesh: LocalMesh) -> None:
    key, other = (Ed25519PrivateKey.generate().public_key().public_bytes_raw() for _ in range(2))
    now_s = int(time.time())
    authority_of(mesh).revoke_logins(frozenset(), {key: now_s - 60}, now_s)
    # Opened again, as after a restart.
    authority = authority_of(mesh)
    authority.revoke_logins(frozenset(), {key: now_s}, now_s, spare=frozenset({key}))
    assert refused_by(authority, key) == now_s - 60
    authority.revoke_logins(frozenset(), {other: now_s}, now_s, spare=frozenset({key, other}))
    assert refused_by(authority, key) == now_s - 60
    assert refused_by(authority, other) == 0
    authority.revoke_logins(frozenset(), {}, now_s)
    assert refused_by(authority, key) == now_s
    authority.revoke_logins(frozenset(), {key: now_s + 9}, now_s, spare=frozenset({key}))
    assert refused_by(authority, key) == now_s


def test_a_retired_key_is_never_spared(mesh: LocalMesh) -> None:
    authority = authority_of(mesh)
    key = Ed25519PrivateKey.generate().public_key().public_bytes_raw()
    now_s = int(time.time())
    authority.revoke_logins(
        frozenset(), {key: now_s}, now_s, retired={key: now_s + 9}, spare=frozenset({key})
    )
    assert refused_by(authority, key) > now_s + 9


def test_a_retired_key_is_named_until_its_identity_has_ended_and_many_were_retired_after_it(
    mesh: LocalMesh,
) -> None:
    authority = authority_of(mesh)
    key, other = (Ed25519PrivateKey.generate().public_key().public_bytes_raw() for _ in range(2))
    now_s = int(time.time())
    ends_s = now_s + 365 * 86_400
    authority.revoke_logins(frozenset({key}), {other: now_s}, now_s, retired={key: ends_s})
    for at_s in (now_s, now_s + LOGIN_S_MAX, ends_s):
        authority.revoke_logins(frozenset({key}), {}, at_s)
        assert refused_by(authority_of(mesh), key) > ends_s, "whenever it was issued"
    assert refused_by(authority, other) == 0, "the logins of a revoked grant end within a day"
    authority.revoke_logins(frozenset(), {}, ends_s + 1)
    assert refused_by(authority, key) > ends_s, "its narrow login never expires"
    later = {number.to_bytes(32, "big"): ends_s + 1 for number in range(RETIRED_KEPT)}
    authority.revoke_logins(frozenset(), {}, ends_s + 2, retired=later)
    assert authority_of(mesh).retired == later


def test_no_login_of_a_retired_key_is_dated_after_what_is_refused(mesh: LocalMesh) -> None:
    authority = authority_of(mesh)
    key, other = (Ed25519PrivateKey.generate().public_key().public_bytes_raw() for _ in range(2))
    now_s = int(time.time())
    authority.revoke_logins(frozenset(), {other: now_s + 5}, now_s, retired={key: now_s + 9})
    for expires_s in (now_s + LOGIN_S_MAX, None):
        jwt = authority.mint_login(key, name="gone", permissions=OPEN, expires_s=expires_s)
        assert issued(jwt) <= refused_by(authority, key)
    jwt = authority.mint_login(other, name="left", permissions=OPEN, expires_s=now_s + LOGIN_S_MAX)
    assert issued(jwt) > refused_by(authority, other)
