"""NATS permissions, row by row: what the server itself denies to a login minted from grants (rows
HG19 to HG25).
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.sealed_routes import signed
from mesh.tests.support.waiting import until
from meshfold.core import Schema, route
from meshfold.core.errors import GrantDenied, KeyMissing, TransportClosed
from meshfold.core.ports import Message
from meshfold_core.model.registry import Action
from meshfold_mesh.node import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.grants import GRANT_ISSUE, GRANT_REVOKE, IssueGrant, RevokeGrant
from meshfold_mesh.transport import Login, NatsTransport
from meshfold_mesh.transport.broker import Permissions
from meshfold_mesh.transport.broker.jwt import mint_user

pytestmark = [pytest.mark.slow, pytest.mark.real_server("the server's own permissions")]

WAIT_S = 30.0
SECRET = route("edge", "vault", "secret", schema=Schema.str())


@asynccontextmanager
async def holding(mesh: LocalMesh, action: Action) -> AsyncIterator[tuple[Node, Node, Node]]:
    """(hub, edge, a node whose only grant is this action on the secret route)."""
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(SECRET).ready(WAIT_S)
        async with mesh.node("outsider", granted=False):
            pass
        grant = signed(mesh, "outsider", SECRET.address, action)
        await operator.admin.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")
        async with mesh.node("outsider", granted=False) as holder:
            yield hub, edge, holder


async def refuses_to_hear(node: Node, subject: str) -> None:
    """The server says no to a subscription."""
    with pytest.raises(GrantDenied):
        await parts_of(node).connection.transport.subscribe(subject, lambda message: None)


@pytest.mark.covers("HG19")
async def test_a_metadata_reader_gets_neither_payload_nor_its_key(mesh: LocalMesh) -> None:
    async with holding(mesh, Action.META_READ) as (_, _, holder):
        subjects = parts_of(holder).connection.subjects
        await refuses_to_hear(holder, subjects.route_any_site("d", SECRET.addr))
        await refuses_to_hear(holder, subjects.every("d"))
        with pytest.raises(KeyMissing):
            parts_of(holder).sealing.keyring.key_for("d", SECRET.addr, parts_of(holder).me.clock.now_ms())
        bridge: Any = holder.bridge.read(SECRET)
        await bridge.ready(WAIT_S)
        assert bridge.form == "m"


@pytest.mark.covers("HG20")
async def test_a_writer_cannot_publish_as_the_owner(mesh: LocalMesh) -> None:
    async with holding(mesh, Action.WRITE_REQUEST) as (hub, edge, holder):
        await hub.bridge.read(SECRET).ready(WAIT_S)
        heard: list[Message] = []
        subjects = parts_of(holder).connection.subjects
        await parts_of(hub).connection.transport.subscribe(
            subjects.route_any_site("d", SECRET.addr), heard.append
        )
        for site in ("s-local", "s-elsewhere"):
            subject = f"{subjects.root}.d.{site}.{SECRET.address}"
            await parts_of(holder).connection.transport.publish(subject, b"forged")
        await parts_of(holder).connection.transport.barrier()
        edge.bridge.graph.publish(SECRET, "honest")
        await until(lambda: hub.bridge.graph.latest(SECRET) is not None and len(heard) > 0)
        assert all(message.data != b"forged" for message in heard)
        assert any(row.action == "broker" for row in parts_of(holder).diagnostics.refusals.recent)


@pytest.mark.covers("HG22")
async def test_no_stream_or_consumer_can_be_made_or_read_around(mesh: LocalMesh) -> None:
    async with holding(mesh, Action.META_READ) as (_, _, holder):
        before = len(parts_of(holder).diagnostics.refusals.recent)
        wanted = (
            "$JS.API.STREAM.CREATE.MF",
            "$JS.API.CONSUMER.CREATE.MF.stolen",
            "$JS.API.CONSUMER.CREATE.MF.stolen.mf.c.d",
            "$JS.API.DIRECT.GET.MF",
            "$JS.API.STREAM.MSG.GET.MF",
            "$KV.mf.key",
        )
        for subject in wanted:
            await parts_of(holder).connection.transport.publish(subject, b"{}")
        await parts_of(holder).connection.transport.barrier()
        await until(lambda: len(parts_of(holder).diagnostics.refusals.recent) >= before + len(wanted))


@pytest.mark.covers("HG24")
async def test_nobody_hears_the_inboxes_of_others(mesh: LocalMesh) -> None:
    async with holding(mesh, Action.META_READ | Action.PAYLOAD_OPEN) as (hub, _, holder):
        for subject in (
            "_MF.>",
            "_INBOX.>",
            ">",
            f"_MF.{hub.id}.>",
            "mf.>",
            parts_of(holder).connection.subjects.every("q"),
        ):
            await refuses_to_hear(holder, subject)
        await refuses_to_hear(
            holder, parts_of(holder).connection.subjects.node("k", parts_of(hub).me.identity.tag)
        )


@pytest.mark.covers("HG25")
async def test_a_login_of_another_key_or_past_its_end_is_refused(mesh: LocalMesh) -> None:
    assert mesh.context is not None
    key = Ed25519PrivateKey.generate()
    signer = Ed25519PrivateKey.generate()
    open_to_all = Permissions(pub=(">",), sub=(">",), allow_responses=True)
    for life_s in (600, -600):
        token = mint_user(
            signer.private_bytes_raw(),
            key.public_key().public_bytes_raw(),
            name="stranger",
            permissions=open_to_all,
            expires_s=int(time.time()) + life_s,
        )
        transport = NatsTransport(
            mesh.context.url,
            name="stranger",
            login=Login(jwt=lambda token=token: token, sign=key.sign),  # type: ignore[misc]
            inbox_prefix="_STRANGER",
        )
        with pytest.raises(TransportClosed):
            await transport.connect()
        await transport.close()


async def test_a_revoked_login_shrinks_at_once(mesh: LocalMesh) -> None:
    async with holding(mesh, Action.META_READ | Action.PAYLOAD_OPEN) as (hub, _, holder):
        await holder.bridge.read(SECRET).ready(WAIT_S)
        (grant,) = parts_of(holder).me.grants.values()
        async with mesh.node("operator") as operator:
            await operator.admin.query(GRANT_REVOKE, RevokeGrant(grant.hash.hex()), node="hub")
        await until(lambda: not parts_of(holder).me.grants)
        subject = parts_of(holder).connection.subjects.route_any_site("d", SECRET.addr)
        with pytest.raises(GrantDenied):
            async with asyncio.timeout(WAIT_S):
                while True:  # until the login that allows less has taken over
                    await (
                        await parts_of(holder).connection.transport.subscribe(subject, lambda message: None)
                    ).close()
        assert parts_of(hub).trust.book.policy.epoch >= 1


async def test_a_member_that_was_asked_once_cannot_answer_the_requests_to_others(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("liar") as liar:
        replies: asyncio.Queue[str] = asyncio.Queue()

        def note(message: Message) -> None:
            if message.data == b"question":
                replies.put_nowait(message.reply)

        requests: list[asyncio.Task[Message]] = []
        seen: list[str] = []
        for node in (liar, hub):
            subject = parts_of(node).connection.subjects.node("q", bytes.fromhex(node.id))
            await node.diagnostics.transport.subscribe(subject, note)
            requests.append(
                asyncio.create_task(
                    edge.diagnostics.transport.request(subject, b"question", timeout_s=WAIT_S)
                )
            )
            seen.append(await asyncio.wait_for(replies.get(), WAIT_S))
        for guess in (seen[0], *(f"{seen[0].rpartition('.')[0]}.{number}" for number in range(200))):
            await liar.diagnostics.transport.publish(guess, b"liar")
        await liar.diagnostics.transport.barrier()
        await hub.diagnostics.transport.publish(seen[1], b"hub")
        assert [(await one).data for one in requests] == [b"liar", b"hub"]
