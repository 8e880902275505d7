"""Who asked for what, allowed or refused, why and under which grant; and lives of a node in their order."""

import fcntl
import json
import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec import structs

from mesh.tests.support.killing import killed
from mesh.tests.support.lying import command
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.raw_calls import raw_call
from mesh.tests.support.sealed_routes import signed
from mesh.tests.support.waiting import until
from meshfold.core import Address, Schema, route
from meshfold.core.errors import ConfigError, GrantDenied, NoQuorum
from meshfold.security import Grant
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.registry import Action
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.enrolment import attenuate_from
from meshfold_mesh.member.enrolment.restart_state import RestartState
from meshfold_mesh.member.route_claims import RouteUse
from meshfold_mesh.node import Node
from meshfold_mesh.node.introspection.grant_filter import GrantFilter
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.grants import GRANT_ISSUE, GRANT_REVOKE, IssueGrant, RevokeGrant
from meshfold_mesh.protocol.node_queries import AUDIT, EXPLAIN, AuditQuery, ExplainQuery
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_ops.cli import app as cli
from meshfold_ops.cli.support import _JsonLines
from meshfold_security import StartRecord

pytestmark = pytest.mark.slow

WAIT_S = 30.0
FLOW = route("edge", "line", "flow", schema=Schema.int())


async def test_the_log_names_who_was_refused_what_and_why(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(FLOW).ready(WAIT_S)
        await hub.bridge.read(FLOW).ready(WAIT_S)
        edge.bridge.graph.publish(FLOW, 1)
        async with mesh.node("outsider", granted=False) as outsider:
            with pytest.raises(GrantDenied):
                outsider.bridge.read(FLOW)
            with pytest.raises(GrantDenied):
                await parts_of(outsider).requester.ask(
                    parts_of(outsider).trust.voters[0], AUDIT, AuditQuery(), WAIT_S
                )
        audit_page = await operator.admin.query(AUDIT, AuditQuery(count=500), node="hub")
        refused = [entry for entry in audit_page.entries if not entry.allowed]
        assert any(entry.who == "outsider" and "audit" in entry.action for entry in refused)
        allowed = [entry for entry in audit_page.entries if entry.who == "edge" and entry.action == "OWN"]
        assert allowed
        assert allowed[0].grant
        assert "allows" in allowed[0].because
    again = mesh.state_dir / "nodes" / "hub" / "audit.log"
    before = again.read_bytes()
    async with mesh.node("hub"):
        pass
    assert again.read_bytes().startswith(before) and again.read_bytes() != before


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_the_log_has_no_refusal_of_what_nobody_attempted(mesh: LocalMesh) -> None:
    state = route("panel", "line", "state", schema=Schema.int())
    async with (
        mesh.node("hub"),
        mesh.node("edge") as edge,
        mesh.node("panel") as panel,
        mesh.node("viewer") as viewer,
    ):
        await edge.bridge.share(FLOW).ready(WAIT_S)
        await panel.bridge.share(state).ready(WAIT_S)
        # The panel has two contacts, and only one of them owns the route that it reads.
        for node, read in ((panel, FLOW), (viewer, state)):
            await node.bridge.read(read).ready(WAIT_S)
        why = await panel.admin.query(EXPLAIN, ExplainQuery(route=FLOW.text, action="OWN"), node="panel")
        assert why.decision == "denied"
        audit_page = await panel.admin.query(AUDIT, AuditQuery(count=500), node="panel")
    entries = audit_page.entries
    assert [entry for entry in entries if entry.action == "OWN" and not entry.allowed] == []


async def test_claims_and_lists_are_not_logged_as_refusals(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        await edge.bridge.share(FLOW).ready(WAIT_S)
        parts = parts_of(edge)
        stranger = parts_of(hub).me.identity
        unknown = Address.parse("write.logical.nobody.line.flow.request")
        with (
            mock.patch.object(parts.trust.book, "_grants", {}),
            mock.patch.object(parts.trust.book, "_decisions", {}),
        ):
            assert not list(parts.trust.claims._granted(stranger, [RouteUse("w", unknown.text)]))
            assert not GrantFilter(parts.me, parts.trust, stranger).sees(Action.META_READ, unknown)
        audit_page = await edge.admin.query(AUDIT, AuditQuery(count=500), node="edge")
    entries = audit_page.entries
    assert [entry for entry in entries if entry.route == unknown.short] == []


async def test_a_query_that_failed_is_not_logged_as_refused(mesh: LocalMesh) -> None:
    async def busy(*_: object) -> dict[str, Any]:
        raise NoQuorum("no majority")

    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        parts_of(hub).responder.serve(raw_call("busy"), busy)
        for name, error in (("busy", NoQuorum), ("unknown", ConfigError)):
            with pytest.raises(error):
                await edge.admin.query(raw_call(name), {}, node="hub")
        audit_page = await hub.admin.query(AUDIT, AuditQuery(count=500), node="hub")
    entries = audit_page.entries
    logged = {entry.action: (entry.allowed, entry.because) for entry in entries}
    assert logged["ask busy"] == (True, "it failed: no majority") and not logged["ask ?"][0]


async def test_a_line_that_was_cut_off_is_counted_and_spoils_no_other(tmp_path: Path) -> None:
    audit = AuditLog("hub", HybridClock(SystemClock()))
    audit.open(tmp_path)
    (tmp_path / "audit.log").write_bytes(b'{"at_ms":17,"who":"\xff')
    audit.record("gate", "OWN", "a/b/c", False, "no grant")
    await audit.flush()
    code, document = run_cli("node", "audit", "--file", str(tmp_path / "audit.log"))
    [log] = document["logs"]
    assert (code, log["unreadable"], [entry["who"] for entry in log["entries"]]) == (1, 1, ["gate"])


async def test_each_entry_is_emitted_once_as_json_even_if_the_disk_fails(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "meshfold.audit")
    audit = AuditLog("hub", HybridClock(SystemClock()))
    audit.open(tmp_path / "missing")
    for count in (2, 3):
        audit.record("gate", "OWN", "a/b/c", False, "no\ngrant", count=count)
        with pytest.raises(FileNotFoundError):
            await audit.flush()
    (tmp_path / "missing").mkdir()
    await audit.flush()
    [written] = audit.tail(10).entries
    first, second = (json.loads(_JsonLines().format(record)) for record in caplog.records)
    assert first["message"] == "hub: DENIED  gate OWN a/b/c x2: no\\ngrant"
    assert first["audit"] == {"node": "hub", **structs.asdict(written), "count": 2}
    assert (second["audit"]["count"], written.count) == (3, 5)


def run_cli(*args: str) -> tuple[int, Any]:
    """A command's exit code and document."""
    from typer.testing import CliRunner

    result = CliRunner().invoke(cli.build_app(), [*args, "--json"])
    return result.exit_code, json.loads(result.stdout) if result.stdout.strip() else None


@pytest.mark.real_server("blocking calls in real threads")
def test_the_commands_list_rotate_and_read(mesh: LocalMesh) -> None:
    with mesh.node("hub") as hub, mesh.node("edge") as edge:
        edge.bridge.share(FLOW).ready(WAIT_S).result(WAIT_S)
        hub.bridge.read(FLOW).ready(WAIT_S).result(WAIT_S)
        code, document = run_cli("key", "rotate", "edge/line/flow")
        assert (code, document["epoch"]) == (0, 1)
        code, document = run_cli("key", "ls")
        assert code == 0
        assert [row["epoch"] for row in document["epochs"] if row["node"] == FLOW.address] == [1]
        code, document = run_cli("node", "audit", "--count", "50")
        assert code == 0
        assert {one["node"] for one in document["logs"]} == {"edge", "hub"}
        code, document = run_cli("grant", "ls")
        code, document = run_cli("grant", "show", document["grants"][0]["id"])
        assert code == 0
        assert len(document["links"]) == 2


async def test_a_holder_passes_on_less_without_anybodys_help(mesh: LocalMesh) -> None:
    reading = Action.META_READ | Action.PAYLOAD_OPEN
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.bridge.share(FLOW).ready(WAIT_S)
        async with mesh.node("third") as third, mesh.node("outsider", granted=False):
            pass
        assert third.name == "third"
        parent = signed(mesh, "third", "read.logical.edge.>", reading | Action.DELEGATE, depth_left=1)
        await operator.admin.query(GRANT_ISSUE, IssueGrant(parent.raw), node="hub")
        holder = mesh.state_dir / "nodes" / "third"
        (holder / "parent.grant").write_bytes(parent.raw)
        outsider = mesh.state_dir / "nodes" / "outsider"
        from meshfold_security import Identity

        pub = Identity.parse((outsider / "identity").read_bytes()).node_pub.hex()
        made = attenuate_from(holder, parent.hash.hex(), pub, FLOW.address, reading, (), 600)
        assert len(made.links) == 3
        with pytest.raises(ConfigError, match="attenuation"):
            attenuate_from(holder, parent.hash.hex(), pub, "read.logical.>", reading, (), 600)
        (outsider / "passed.grant").write_bytes(made.raw)
        async with mesh.node("outsider", granted=False) as reader:
            await reader.bridge.read(FLOW).ready(WAIT_S)
            edge.bridge.graph.publish(FLOW, 5)
            await until(lambda: reader.bridge.graph.latest(FLOW) is not None)
            # Revoking the link above takes everything below with it.
            await operator.admin.query(GRANT_REVOKE, RevokeGrant(parent.hash.hex()), node="hub")
            assert not parts_of(hub).trust.book.decide(made.tag, Action.META_READ, FLOW.addr).allowed
            await until(lambda: not parts_of(reader).me.grants)
        explained = await operator.admin.query(
            EXPLAIN, ExplainQuery(route=FLOW.address, action="META_READ", who="outsider"), node="hub"
        )
        assert "revoked by its link 2 of 3" in explained.because
        assert Grant.parse(made.raw).links[1].subject_pub == parent.subject_pub


@pytest.mark.covers("HK10")
@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_a_copy_of_a_nodes_folder_fences_both_until_an_operator_decides(mesh: LocalMesh) -> None:
    folder = mesh.state_dir / "nodes" / "edge"
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        async with mesh.node("edge"):
            pass
        copied = mesh.state_dir / "nodes-elsewhere"
        shutil.copytree(folder, copied)
        async with mesh.node("edge") as edge:
            await edge.bridge.share(FLOW).ready(WAIT_S)
            await hub.bridge.read(FLOW).ready(WAIT_S)
            edge.bridge.graph.publish(FLOW, 1)
            await until(lambda: hub.bridge.graph.latest(FLOW) is not None)
            starts = parts_of(hub).sealing.opener.starts
            await until(lambda: starts.newest(parts_of(edge).me.identity.tag) is not None)
            # The copy starts elsewhere: its record names the same life before it as the real one does.
            last = StartRecord.parse(
                (copied / "start").read_bytes(), cluster=parts_of(edge).me.context.cluster
            )
            keys = parts_of(edge).me.keys
            clone = StartRecord.issue(
                keys,
                parts_of(edge).me.context.cluster,
                b"theclone",
                last.incarnation,
                parts_of(edge).me.clock.stamp(),
            )
            starts.add_start(clone, parts_of(hub).me.clock.mono_ms())
            status = await operator.admin.query(REPORT, ReportQuery(), node="hub")
            assert any("two copies of edge" in problem.text for problem in status.problems)
            edge.bridge.graph.publish(FLOW, 2)
            await until(lambda: parts_of(hub).sealing.opener.counters().get("incarnation", 0) > 0)
            latest = hub.bridge.graph.latest(FLOW)
            assert latest is not None and latest.value == 1
            done = await command(mesh, "node", "decide", "edge", edge.incarnation)
            assert done.code == 0, done.error
            assert b"theclone".hex() in done.out
            edge.bridge.graph.publish(FLOW, 3)
            await until(lambda: (found := hub.bridge.graph.latest(FLOW)) is not None and found.value == 3)
        # The one that was decided for can be started again.
        async with mesh.node("edge") as edge:
            await edge.bridge.share(FLOW).ready(WAIT_S)
            edge.bridge.graph.publish(FLOW, 4)
            await until(lambda: (found := hub.bridge.graph.latest(FLOW)) is not None and found.value == 4)


async def test_the_same_node_twice_is_refused(mesh: LocalMesh) -> None:
    async with mesh.node("hub"):
        with pytest.raises(ConfigError, match="already open in this process; close it first"):
            async with mesh.node("hub"):
                pass


def test_a_node_that_another_process_runs_is_refused(tmp_path: Path) -> None:
    with (tmp_path / "running").open("ab") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(ConfigError, match="another process that is this node; .* count as a clone"):
            RestartState(tmp_path).acquire()


async def test_a_plain_restart_is_never_fenced(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub:
        for number in range(4):
            node: Node = mesh.node("edge")
            await node.__aenter__()
            await node.bridge.share(FLOW).ready(WAIT_S)
            await hub.bridge.read(FLOW).ready(WAIT_S)
            node.bridge.graph.publish(FLOW, number)
            await until(lambda n=number: (e := hub.bridge.graph.latest(FLOW)) is not None and e.value == n)
            await killed(node)
        assert parts_of(hub).sealing.opener.starts.fenced == {}
        assert parts_of(hub).sealing.opener.counters().get("incarnation", 0) == 0


@pytest.mark.real_server("it runs commands, which need a real socket")
async def test_where_a_reader_heard_several_lives_each_line_of_the_accounting_says_whose_it_is(
    mesh: LocalMesh,
) -> None:
    lives = list[str]()
    async with mesh.node("hub") as hub:
        for number in range(2):
            async with mesh.node("edge") as edge:
                lives.append(edge.incarnation)
                await edge.bridge.share(FLOW).ready(WAIT_S)
                await hub.bridge.read(FLOW).ready(WAIT_S)
                edge.bridge.graph.publish(FLOW, number)
                await until(
                    lambda n=number: (e := hub.bridge.graph.latest(FLOW)) is not None and e.value == n
                )
                lines = (await command(mesh, "status", "--flow")).out.splitlines()
                assert (", run " in lines[0]) == (number > 0)
    first, second = (line for line in lines if line.startswith("edge/line/flow"))
    assert first.endswith(f"from edge, run {lives[0]} (ended)") and second.endswith(
        f"from edge, run {lives[1]}"
    )
