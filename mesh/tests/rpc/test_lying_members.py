"""What a member says of itself decides nothing: neither its name, nor that it leads,
nor that a command was carried out.
"""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs

from mesh.tests.support.guests import join_as
from mesh.tests.support.lying import WAIT_S, Liar, command, tally
from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.raw_calls import raw_call
from mesh.tests.support.waiting import until
from meshfold.core import Schema, route
from meshfold.core.errors import ConfigError, GrantDenied, MeshfoldError
from meshfold.mesh import Node
from meshfold_mesh.member.enrolment.member_folder import MemberFolder
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.grants import GRANT_LIST, GrantRevocation
from meshfold_mesh.protocol.node_queries import EXPLAIN, ExplainQuery
from meshfold_mesh.protocol.paging import PageQuery
from meshfold_mesh.protocol.records import Heartbeat
from meshfold_mesh.protocol.report import REPORT, ReportQuery, VoterReport
from meshfold_security import Identity

pytestmark = pytest.mark.slow

SECRET = route("hub", "plan", "secret", schema=Schema.int())
PRESSURE = route("edge", "line", "pressure", schema=Schema.float("bar"))
READING = ("--action", "META_READ", "--action", "PAYLOAD_OPEN")


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_a_grant_goes_to_the_key_that_joined_under_the_name_and_not_to_who_calls_itself_so(
    mesh: LocalMesh,
) -> None:
    assert mesh.context is not None
    async with mesh.node("hub") as hub, mesh.node("gate") as gate, mesh.node("intruder") as intruder:
        await Liar(intruder).says(name="gate")
        await until(lambda: parts_of(hub).diagnostics.refusals.rejected["member"])
        assert parts_of(hub).trust.directory.by_name("gate", frozenset()) == parts_of(
            hub
        ).trust.directory.lookup(parts_of(gate).me.identity.tag)
        done = await command(mesh, "grant", "issue", "gate", SECRET.text, *READING, "--json")
        assert done.code == 0, done.error
        listed = (await command(mesh, "grant", "ls", "--json")).document["grants"]
        assert [row["subject"] for row in listed if row["id"] == done.document["id"]] == ["gate"]
        assert bytes.fromhex(done.document["id"]) not in {
            grant.hash for grant in parts_of(hub).trust.book.grants_of(parts_of(intruder).me.identity.tag)
        }


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_commands_reach_the_voter_whoever_else_says_that_it_leads(mesh: LocalMesh) -> None:
    asked: list[str] = []
    leads = GroupRow("control", "log", "intruder", 10**9, 10**9, "control:1000000000", ("intruder",))
    async with mesh.node("hub") as hub, mesh.node("intruder") as intruder:
        liar = Liar(intruder)
        true = await parts_of(intruder).responder.answer_self(REPORT, ReportQuery())
        liar.answers("status", structs.replace(true, voter=VoterReport([leads], has_elections=True)))
        for query in ("grants", "grant_revoke", "grant_issue", "member", "key_rotate", "member_retire"):
            liar.answers(query, {"id": "", "policy_epoch": 99, "grants": []}, asked)
        issued = await command(mesh, "grant", "issue", "hub", SECRET.text, *READING, "--json")
        revoked = await command(mesh, "grant", "revoke", issued.document["id"])
        assert revoked.code == 0, revoked.error
        assert bytes.fromhex(issued.document["id"]) in parts_of(hub).trust.book.policy.revoked
        assert (await command(mesh, "key", "rotate", ">")).code == 0
        groups = (await command(mesh, "status", "--json")).document["groups"]
        assert [(row["leader"], row["voters"]) for row in groups] == [("hub", ["hub"])]
        assert parts_of(intruder).voter.log_status().leader == "hub"
        assert not asked


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_a_revocation_that_the_voters_did_not_sign_is_no_success(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        issued = await command(mesh, "grant", "issue", "hub", SECRET.text, *READING, "--json")
        old = control_of(hub).policy_store.record.encode()
        claimed = GrantRevocation(issued.document["id"], 99)
        Liar(hub).answers("grant_revoke", {"change": claimed, "policy": old})
        done = await command(mesh, "grant", "revoke", issued.document["id"])
        assert done.code == 1 and "does not contain the change" in done.error
        Liar(hub).answers("grant_revoke", {"change": claimed, "policy": b""})
        done = await command(mesh, "grant", "revoke", issued.document["id"])
        assert done.code != 0 and "revoked;" not in done.out


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_a_name_in_use_is_refused_until_its_member_is_retired(mesh: LocalMesh, tmp_path: Path) -> None:
    async with mesh.node("hub") as hub:
        first = await join_as(mesh, "gate", tmp_path / "first")
        records = control_of(hub).members
        await until(lambda: records.by_name("gate"))
        for name in ("gate", "hub"):
            with pytest.raises(ConfigError, match=f"the name {name} belongs to"):
                await join_as(mesh, name, tmp_path / "second")
        # Whoever holds the authority's folder can sign any name; the voters refuse it all the same.
        with pytest.raises(ConfigError, match="the name gate belongs to"):
            async with mesh.node("gate"):
                pass
        assert (await command(mesh, "node", "retire", "gate")).code == 0
        second = await join_as(mesh, "gate", tmp_path / "second")
        await until(
            lambda: (found := records.by_name("gate")) and found.tag == second.enrolment().identity.tag
        )
        assert first.enrolment().identity.tag != second.enrolment().identity.tag


async def test_two_nodes_that_join_under_one_name_at_once_do_not_both_get_in(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub"):
        joined = await asyncio.gather(
            *(join_as(mesh, "gate", tmp_path / str(number)) for number in range(3)), return_exceptions=True
        )
        assert sum(isinstance(one, MemberFolder) for one in joined) == 1, joined
        assert sum(isinstance(one, ConfigError) for one in joined) == 2, joined


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_a_member_without_grants_holds_its_name_too(mesh: LocalMesh, tmp_path: Path) -> None:
    assert mesh.context is not None
    async with mesh.node("hub") as hub:
        folder = (await join_as(mesh, "gate", tmp_path / "gate")).path
        async with asyncio.timeout(WAIT_S), Node.open(state_dir=folder) as gate:
            done = await command(mesh, "grant", "issue", "gate", SECRET.text, *READING, "--json")
            assert done.code == 0, done.error
            await until(lambda: parts_of(gate).me.grants)
        assert parts_of(hub).trust.directory.by_name("gate", frozenset()) is not None


async def test_counters_and_schemas_of_a_route_count_from_its_owner_alone(mesh: LocalMesh) -> None:
    false = route("edge", "line", "pressure", schema=Schema.float("psi"))
    async with (
        mesh.node("hub") as hub,
        mesh.node("edge") as edge,
        mesh.node("panel") as panel,
        mesh.node("intruder") as intruder,
    ):
        await edge.bridge.share(PRESSURE).ready(WAIT_S)
        claims = [tally(false, published=9000, offered=9000, sent_seq=7000), tally(false)]
        await Liar(intruder).says(routes=claims, reads=[f"m {PRESSURE.address}"])
        life = parts_of(intruder).me.graph.incarnation
        await until(
            lambda: parts_of(hub).trust.directory.incarnation(parts_of(intruder).me.identity.tag) == life
        )
        await panel.bridge.read(PRESSURE).ready(WAIT_S)
        edge.bridge.graph.publish(PRESSURE, 1.0)
        await until(lambda: panel.bridge.graph.latest(PRESSURE))
        flow = await hub.diagnostics.audit_flow()
        assert [row.producer for row in flow.routes] == [edge.id]
        assert flow.unexplained == 0 and not flow.routes[0].dropped
        heard = parts_of(hub).trust.directory.last(parts_of(intruder).me.identity.tag)
        assert heard is not None and not heard.routes


@pytest.mark.parametrize(
    "claim",
    [{"sent_seq": -1}, {"pending": -5}, {"offered": 2**63}, {"dropped": {"ttl": -3}}, {"address": "none"}],
)
async def test_a_heartbeat_with_impossible_claims_is_refused_and_counted(
    mesh: LocalMesh, claim: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    async with mesh.node("hub") as hub, mesh.node("intruder") as intruder:
        before = sum(parts_of(hub).diagnostics.refusals.rejected.values())
        await Liar(intruder).says(routes=[structs.replace(tally(PRESSURE), **claim)])
        await until(lambda: sum(parts_of(hub).diagnostics.refusals.rejected.values()) > before)
        assert not caplog.records


async def test_grants_are_listed_to_their_holder_and_to_administrators(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        mine = (await edge.admin.query(GRANT_LIST, PageQuery(), node="hub")).grants
        assert {row.subject for row in mine} == {"edge"}
        everyone = {
            row.subject for row in (await operator.admin.query(GRANT_LIST, PageQuery(), node="hub")).grants
        }
        assert everyone >= {"edge", "hub", "operator"}
        with pytest.raises(GrantDenied, match="see what hub may do"):
            await edge.admin.query(
                EXPLAIN, ExplainQuery(who="hub", route=SECRET.text, action="OWN"), node="hub"
            )
        assert (
            await edge.admin.query(EXPLAIN, ExplainQuery(route=PRESSURE.text, action="OWN"), node="hub")
        ).node == "edge"
        assert parts_of(hub).trust.book.grants_of(parts_of(edge).me.identity.tag)


async def test_a_lie_that_is_sent_to_a_reader_directly_counts_as_little(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    false = route("edge", "line", "pressure", schema=Schema.float("psi"))
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("panel") as panel:
        await edge.bridge.share(PRESSURE).ready(WAIT_S)
        async with mesh.node("intruder") as intruder:
            beats = parts_of(intruder).presence.heartbeats
            victim = parts_of(panel)
            claim = structs.replace(
                parts_of(intruder).presence.heartbeats._compose(10**6, False), routes=[tally(false)]
            )
            heard: list[int] = []
            true = victim.presence.receiver.apply
            tag = victim.me.identity.tag

            def note(sender: Identity, incarnation: bytes, heartbeat: Heartbeat) -> None:
                true(sender, incarnation, heartbeat)
                heard.append(heartbeat.counter)

            monkeypatch.setattr(victim.presence.receiver, "apply", note)
            to = (victim.connection.subjects.beat(parts_of(intruder).me.identity.tag, tag),)
            beats._send(claim, to)
            await until(lambda: claim.counter in heard)
            await panel.bridge.read(PRESSURE).ready(WAIT_S)
            beats._send(structs.replace(claim, counter=claim.counter + 1), to)
            await until(lambda: claim.counter + 1 in heard)
            edge.bridge.graph.publish(PRESSURE, 1.0)
            await until(lambda: panel.bridge.graph.latest(PRESSURE))
            assert panel.bridge.read(PRESSURE).state == "ready"


async def test_a_question_with_fields_of_wrong_kinds_is_refused_and_counted(
    mesh: LocalMesh, caplog: pytest.LogCaptureFixture
) -> None:
    wrong: dict[str, dict[str, Any]] = {
        "contacts": {"owns": 7, "uses": [None]},
        "why": {"event": "x", "depth": "deep"},
        "keys": {"grants": ["no hex"]},
        "heartbeat": {"uses": [f"d {PRESSURE.address}"], "incarnation": "no hex"},
        "audit": {"count": []},
    }
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        for query, args in wrong.items():
            with pytest.raises(MeshfoldError):
                await parts_of(operator).requester.ask(
                    parts_of(hub).me.identity, raw_call(query), args, WAIT_S
                )
        assert parts_of(hub).diagnostics.refusals.rejected["format"] >= 4
        assert not [record for record in caplog.records if record.levelname != "DEBUG"]
