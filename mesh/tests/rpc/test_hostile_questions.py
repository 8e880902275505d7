"""Questions that are made to do harm: to whoever is asked, or by its mouth to others."""

import asyncio
import logging
from dataclasses import replace

import pytest

from mesh.tests.support.lying import WAIT_S, Liar, command
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.open_broker import wide_open
from mesh.tests.support.raw_calls import raw_call
from mesh.tests.support.waiting import until
from meshfold.core.errors import GrantRevoked, WiringError
from meshfold_core.budget import Budget
from meshfold_core.model.registry import FrameKind
from meshfold_mesh.node import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol import limits
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.discovery import CLOCK
from meshfold_mesh.protocol.records import Query, encode
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.protocol.subjects import GROUP

pytestmark = pytest.mark.slow

#: Deeper than any decoder of Python follows.
DEEP = encode(Query(REPORT.name, b'{"a":' + b"[" * 300_000 + b"]" * 300_000 + b"}"), 1)


async def put(asker: Node, asked: Node, body: bytes, reply: str) -> None:
    """Send a box as a question, with a reply subject of our choice."""
    subject = parts_of(asker).connection.subjects.node("q", parts_of(asked).me.identity.tag)
    box = parts_of(asker).sealing.seal_message(FrameKind.QUERY, parts_of(asked).me.identity, body, subject)
    await parts_of(asker).connection.transport.publish(subject, box, reply=reply)


async def test_a_question_nested_without_end_is_refused_and_leaves_no_traceback(
    mesh: LocalMesh, caplog: pytest.LogCaptureFixture
) -> None:
    async with mesh.node("hub") as hub, mesh.node("intruder") as intruder:
        with caplog.at_level(logging.ERROR):
            await put(intruder, hub, DEEP, "")
            await until(lambda: parts_of(hub).diagnostics.refusals.rejected["format"] == 1)
        assert not caplog.records
        assert (await intruder.admin.query(REPORT, ReportQuery(), node="hub")).name == "hub"


async def test_nobody_has_a_node_speak_where_it_may_not_speak_itself(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("intruder") as intruder, mesh.node("edge") as edge:
        subjects = parts_of(hub).connection.subjects
        victim = parts_of(edge).me.identity.tag
        heard: list[str] = []
        listener = wide_open(mesh)
        await listener.connect()
        try:
            elsewhere = (f"{subjects.inbox(victim)}.abc", f"{subjects.root}.x.y", "$JS.API.INFO")
            for subject in elsewhere:
                await listener.subscribe(subject, lambda message: heard.append(message.subject))
            for subject in elsewhere:
                await put(intruder, hub, encode(Query("status"), 1), subject)
            await until(lambda: parts_of(hub).diagnostics.refusals.rejected["address"] == len(elsewhere))
            await parts_of(hub).connection.transport.barrier()
            await listener.barrier()
            assert heard == []
        finally:
            await listener.close()


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_a_retired_node_is_answered_nothing_where_its_login_still_lives(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("leaver") as leaver:
        parts = parts_of(leaver)
        identity = parts_of(hub).me.identity
        own = parts.connection.transport
        other = wide_open(mesh)
        other._inbox_prefix = parts_of(leaver).connection.subjects.inbox(parts_of(leaver).me.identity.tag)
        await other.connect()
        try:
            parts.connection.transport = other
            assert await parts_of(leaver).requester.ask(identity, CLOCK, NOTHING, WAIT_S)
            done = await command(mesh, "node", "retire", "leaver")
            assert done.code == 0, done.error
            for question in ("clock", "challenge", "status", "contacts"):
                with pytest.raises(GrantRevoked, match="was retired"):
                    await parts_of(leaver).requester.ask(identity, raw_call(question), {}, WAIT_S)
            before = parts_of(hub).diagnostics.refusals.rejected["revoked"]
            await parts_of(leaver).presence.heartbeats.beat()
            async with asyncio.timeout(WAIT_S):
                await until(lambda: parts_of(hub).diagnostics.refusals.rejected["revoked"] > before)
        finally:
            parts.connection.transport = own
            await other.close()


async def test_no_election_has_the_name_of_the_voters_group(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("intruder") as intruder:
        with pytest.raises(WiringError, match="not an election"):
            await intruder.election(GROUP).campaign()
        status = await hub.admin.query(REPORT, ReportQuery(), node="hub")
        assert status.voter is not None
        assert [row.leader for row in status.voter.groups if row.group == GROUP] == ["hub"]


async def test_large_heartbeats_are_read_up_to_an_allowance(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("intruder") as intruder:
        liar = Liar(intruder)
        size = 800_000
        parts_of(hub).presence.receiver._read_bytes = Budget(
            replace(limits.HEARTBEAT_BYTES, amount=5 * size // 2, per_s=1)
        )
        before = parts_of(hub).diagnostics.refusals.rejected["limit"]
        for _ in range(4):
            await liar.says(groups=[{"group": "x" * size}])
        await until(lambda: parts_of(hub).diagnostics.refusals.rejected["limit"] > before)
        # What is small is heard still.
        await liar.says(groups=[], pid=7)
        tag = parts_of(intruder).me.identity.tag
        await until(lambda: (last := parts_of(hub).trust.directory.last(tag)) is not None and last.pid == 7)
