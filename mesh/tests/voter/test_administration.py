"""What a member with a narrow grant, or none, can reach:
not the administration, not the work of others, not their traces.
"""

import asyncio
import json
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from mesh.tests.support.guests import join_as
from mesh.tests.support.lying import WAIT_S, command
from mesh.tests.support.node_parts import parts_of, services_of
from mesh.tests.support.raw_calls import raw_call
from mesh.tests.support.waiting import until
from meshfold.core import Schema, SystemClock, route
from meshfold.core.errors import GrantDenied, MeshfoldError, WiringError
from meshfold.core.query import EventRow
from meshfold.mesh import Node
from meshfold.security import Capability
from meshfold_core.model.registry import Action
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.route_claims import CHECKED, DENIED, RouteClaims
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.control_log import LOG_GET, LOG_USAGE, LogKey
from meshfold_mesh.protocol.elections import GROUP_STEP_DOWN, StepDown
from meshfold_mesh.protocol.grants import (
    GRANT_LIST,
    GRANT_REVOKE,
    GRANT_SHOW,
    RevokeGrant,
    ShowGrant,
)
from meshfold_mesh.protocol.keys import KEY_LIST, KEY_ROTATE, KEY_SHRED, RotateKey, ShredKey
from meshfold_mesh.protocol.live import RETAINED, RetainedQuery, WantedRoute
from meshfold_mesh.protocol.members import (
    MEMBER_REMOVE,
    MEMBER_RETIRE,
    NODE_DECIDE,
    ChooseCopy,
    MemberSelector,
    RetireMember,
)
from meshfold_mesh.protocol.node_queries import (
    AUDIT,
    EXPLAIN,
    GRAPH,
    LATEST,
    AuditQuery,
    ExplainQuery,
    GraphQueryRequest,
    LatestQuery,
)
from meshfold_mesh.protocol.paging import PageQuery
from meshfold_mesh.protocol.route_rows import ROWS, RowsQuery
from meshfold_mesh.voter.state.renewal_policy import FOR_EVER
from meshfold_security import GrantStore

pytestmark = pytest.mark.slow

SECRET = route("hub", "plan", "secret", schema=Schema.int())
LINE = route("gate", "line", "speed", schema=Schema.int())


async def issue(mesh: LocalMesh, who: str, pattern: str, action: str) -> str:
    """Issue a grant by the operator's command, and return its id."""
    done = await command(mesh, "grant", "issue", who, pattern, "--action", action, "--json")
    assert done.code == 0, done.error
    return str(done.document["id"])


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_a_narrow_grant_to_administrate_reaches_nothing_else(mesh: LocalMesh, tmp_path: Path) -> None:
    async with mesh.node("hub") as hub:
        member = await join_as(mesh, "gate", tmp_path / "gate")
        others = await issue(mesh, "hub", SECRET.text, "META_READ")
        await join_as(mesh, "panel", tmp_path / "panel")
        own = await issue(mesh, "panel", LINE.text, "META_READ")
        admin = await issue(mesh, "gate", LINE.text, "KEY_ADMIN")
        asked: list[tuple[Any, Any]] = [
            (GRANT_REVOKE, RevokeGrant(others)),
            (KEY_ROTATE, RotateKey(">")),
            (KEY_ROTATE, RotateKey("read.logical.gate.line.>")),
            (KEY_ROTATE, RotateKey(SECRET.address)),
            (KEY_SHRED, ShredKey(SECRET.address, epoch=0)),
            (KEY_LIST, NOTHING),
            (MEMBER_RETIRE, RetireMember("operator")),
            (MEMBER_REMOVE, MemberSelector("operator")),
            (NODE_DECIDE, ChooseCopy("hub", incarnation="00" * 8)),
            (GROUP_STEP_DOWN, StepDown("line-7")),
            (GROUP_STEP_DOWN, StepDown("control")),
            (AUDIT, AuditQuery()),
            (LOG_USAGE, NOTHING),
            (LOG_GET, LogKey("policy")),
            (EXPLAIN, ExplainQuery(SECRET.address, who="hub")),
        ]
        async with Node.open(state_dir=member.path) as gate:
            for query, args in asked:
                with pytest.raises(GrantDenied, match="KEY_ADMIN"):
                    await parts_of(gate).requester.ask(parts_of(hub).me.identity, query, args, WAIT_S)
            seen = await gate.admin.query(GRANT_LIST, PageQuery(), node="hub")
            assert {row.id for row in seen.grants} == {own, admin}
            await gate.admin.query(KEY_ROTATE, RotateKey(LINE.address), node="hub")
            await gate.admin.query(GRANT_REVOKE, RevokeGrant(own), node="hub")
            await until(lambda: bytes.fromhex(own) in parts_of(hub).trust.book.policy.revoked)
            assert bytes.fromhex(others) not in parts_of(hub).trust.book.policy.revoked


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_nobody_learns_by_guessing_which_grants_there_are(mesh: LocalMesh, tmp_path: Path) -> None:
    async with mesh.node("hub"):
        member = await join_as(mesh, "gate", tmp_path / "gate")
        others = await issue(mesh, "hub", SECRET.text, "META_READ")
        async with Node.open(state_dir=member.path) as gate:
            for wanted in ("", others[:4], others, "none"):
                with pytest.raises(WiringError, match="matches 0 grants"):
                    await gate.admin.query(GRANT_SHOW, ShowGrant(wanted), node="hub")
            said = []
            for wanted in (others, "00" * 32):
                with pytest.raises(MeshfoldError) as refused:
                    await gate.admin.query(GRANT_REVOKE, RevokeGrant(wanted), node="hub")
                said.append(type(refused.value))
            assert said == [GrantDenied, GrantDenied]


async def test_who_may_not_read_a_route_does_not_learn_whether_it_is_there(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub") as hub:
        await hub.bridge.share(SECRET).ready(WAIT_S)
        member = await join_as(mesh, "gate", tmp_path / "gate")
        async with Node.open(state_dir=member.path) as gate:
            for r in (SECRET, LINE):
                with pytest.raises(GrantDenied):
                    await gate.admin.query(LATEST, LatestQuery(route=r.address), node="hub")
                answer = await gate.admin.query(
                    RETAINED, RetainedQuery([WantedRoute(r.address, "d")]), node="hub"
                )
                assert "may not" in answer.routes[0].denied


@pytest.mark.real_server("blocking calls in real threads")
def test_routes_that_a_node_has_no_grant_for_cost_no_more_than_its_allowance(mesh: LocalMesh) -> None:
    now_ns = [0]
    with mesh.node("hub") as hub:
        identity = parts_of(hub).me.identity
    book = mock.Mock(wraps=GrantStore(identity.cluster, frozenset(), clock=SystemClock()))
    entitled = RouteClaims(book, lambda: now_ns[0])
    names = [f"read.logical.a.b.c{number}.meta" for number in range(2 * DENIED.amount)]
    for _ in range(3):
        assert entitled.owned(identity, names) == []
        assert entitled.used(identity, [f"d {name}" for name in names]) == []
    assert DENIED.amount <= book.probe.call_count <= DENIED.amount + 10
    now_ns[0] = 3_600_000_000_000
    assert entitled.owned(identity, names) == []
    assert book.probe.call_count > DENIED.amount + 10


@pytest.mark.real_server("blocking calls in real threads")
def test_routes_that_a_node_names_cost_an_allowance_once_and_nothing_when_named_again(
    mesh: LocalMesh,
) -> None:
    now_ns = [0]
    with mesh.node("hub") as hub:
        identity = parts_of(hub).me.identity
        book = parts_of(hub).trust.book
    entitled = RouteClaims(book, lambda: now_ns[0])
    names = [f"m read.logical.a.b.c{number}.meta" for number in range(2 * CHECKED.amount)]
    first = entitled.used(identity, names)
    assert len(first) == CHECKED.amount
    for _ in range(3):
        assert entitled.used(identity, names) == first
    now_ns[0] = 1_000_000_000
    assert len(entitled.used(identity, names)) == CHECKED.amount + CHECKED.per_s


@pytest.mark.real_server("blocking calls in real threads")
def test_a_route_stays_checked_for_as_long_as_a_grant_has_the_right_that_allowed_it(mesh: LocalMesh) -> None:
    with mesh.node("hub") as hub:
        identity = parts_of(hub).me.identity
        book = mock.Mock(wraps=parts_of(hub).trust.book)
    now_ns = [0]
    entitled = RouteClaims(book, lambda: now_ns[0])
    names = ["m read.logical.a.b.c.meta"]
    assert entitled.used(identity, names)
    now_ns[0] = 3_600_000_000_000
    assert entitled.used(identity, names) and book.probe.call_count == 1
    book.grants_of.return_value = []
    book.probe.return_value = mock.Mock(allowed=False)
    assert not entitled.used(identity, names)


async def test_what_one_node_does_hides_no_trace_of_others(tmp_path: Path) -> None:
    audit = AuditLog("hub", HybridClock(SystemClock()))
    audit.open(tmp_path)
    for number in range(5000):
        audit.record("gate", "OWN", f"a/b/c{number}", False, "no grant")
    audit.record("panel", "OWN", "a/b/c", False, "no grant")
    await audit.flush()
    entries = [json.loads(line) for line in (tmp_path / "audit.log").read_bytes().splitlines()]
    by = [entry["who"] for entry in entries if "who" in entry]
    assert by.count("panel") == 1 and by.count("gate") < 200
    assert sum(entry["count"] for entry in entries if entry.get("who") == "gate") == 5000


@pytest.mark.parametrize("name", ["gate~0000000{}", "@ship-{}"])
async def test_neither_replicas_nor_other_sites_together_hide_a_trace(tmp_path: Path, name: str) -> None:
    audit = AuditLog("hub", HybridClock(SystemClock()))
    audit.open(tmp_path)
    for number in range(2000):
        audit.record(name.format(number % 10), "OWN", f"a/b/c{number}", False, "no grant")
    audit.record("operator", "ask grant_issue", "", True, "")
    await audit.flush()
    entries = [json.loads(line) for line in (tmp_path / "audit.log").read_bytes().splitlines()]
    assert [entry["action"] for entry in entries if entry.get("who") == "operator"] == ["ask grant_issue"]
    assert sum(entry.get("count", 0) for entry in entries) == 2001


async def test_a_command_that_is_none_leaves_a_short_trace(mesh: LocalMesh, tmp_path: Path) -> None:
    async with mesh.node("hub") as hub:
        member = await join_as(mesh, "gate", tmp_path / "gate")
        async with Node.open(state_dir=member.path) as gate:
            with pytest.raises(MeshfoldError):
                await parts_of(gate).requester.ask(
                    parts_of(hub).me.identity, raw_call("x" * 100_000), {}, WAIT_S
                )
        await parts_of(hub).diagnostics.audit.flush()
        entries = parts_of(hub).diagnostics.audit.tail(100).entries
        assert any(entry.action == "ask ?" for entry in entries)
        assert max(len(repr(entry)) for entry in entries) < 2000


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_a_grant_reaches_no_further_back_by_other_questions(mesh: LocalMesh, tmp_path: Path) -> None:
    async with mesh.node("hub") as hub:
        await hub.bridge.share(SECRET).ready(WAIT_S)
        member = await join_as(mesh, "gate", tmp_path / "gate")
        old = hub.bridge.graph.publish(SECRET, 1)
        since_ms = time.time_ns() // 1_000_000 + 1
        await until(lambda: time.time_ns() // 1_000_000 > since_ms)
        new = hub.bridge.graph.publish(SECRET, 2)
        actions = ("META_READ", "PAYLOAD_OPEN", "REPLAY_READ")
        words = [word for action in actions for word in ("--action", action)]
        caveat = ("--caveat", f"since-ms={since_ms}")
        done = await command(mesh, "grant", "issue", "gate", SECRET.text, *words, *caveat)
        assert done.code == 0, done.error
        async with Node.open(state_dir=member.path) as gate:
            rows = (
                await gate.admin.query(
                    GRAPH, GraphQueryRequest("replay", {"route": SECRET.address}), node="hub"
                )
            ).rows
            assert [row.event["value"] for row in rows if isinstance(row, EventRow)] == [2] and len(rows) == 1
            assert (
                await gate.admin.query(
                    GRAPH, GraphQueryRequest("open_payload", {"event": new.id}), node="hub"
                )
            ).rows
            with pytest.raises(MeshfoldError, match="older than"):
                await gate.admin.query(
                    GRAPH, GraphQueryRequest("open_payload", {"event": old.id}), node="hub"
                )


async def test_watches_take_no_thread_of_the_node_that_answers(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await hub.bridge.share(SECRET).ready(WAIT_S)
        asked = GraphQueryRequest("watch", {"route": SECRET.address, "count": 1}, deadline_ms=3_600_000)
        watches = [
            asyncio.ensure_future(
                parts_of(edge).requester.ask(parts_of(hub).me.identity, GRAPH, asked, 2 * WAIT_S)
            )
            for _ in range(50)
        ]
        await until(lambda: parts_of(hub).responder._listener._open.used("edge") >= 50)
        async with asyncio.timeout(WAIT_S):
            assert await asyncio.to_thread(lambda: True)
            assert (await edge.admin.query(ROWS, RowsQuery(("routes",)), node="hub")).routes
        hub.bridge.graph.publish(SECRET, 7)
        async with asyncio.timeout(WAIT_S):
            answers = await asyncio.gather(*watches)
        assert all(isinstance(row := page.rows[0], EventRow) and row.event["value"] == 7 for page in answers)


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_revoking_a_grant_takes_what_renewed_it_too(mesh: LocalMesh, tmp_path: Path) -> None:
    assert mesh.context is not None and mesh.context.authority_dir is not None
    issuer = AuthorityFolder.open(mesh.context.authority_dir).issuer
    reading = Capability(Action.META_READ, SECRET.address)
    now_ms = time.time_ns() // 1_000_000
    async with mesh.node("hub") as hub:
        identity = (await join_as(mesh, "gate", tmp_path / "gate")).enrolment().identity
        control = parts_of(hub).voter.control
        assert control is not None
        first, renewed, apart = (
            issuer.issue_grant(
                identity.node_pub,
                (reading,),
                not_before_ms=now_ms,
                not_after_ms=now_ms + hours * 3_600_000,
                policy_epoch=0,
            )
            for hours in (1, 2, 3)
        )
        admissions = services_of(hub).admissions
        assert admissions is not None
        await admissions._grants.record_renewable(dict.fromkeys((first, renewed), FOR_EVER))
        # One that an operator issued for a time stands by itself.
        parts_of(hub).trust.book.add(apart, now_ms)
        done = await command(mesh, "grant", "revoke", first.hash.hex())
        assert done.code == 0, done.error
        assert {first.hash, renewed.hash} <= control.policy_store.record.revoked
        assert apart.hash not in control.policy_store.record.revoked
