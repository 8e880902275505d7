"""Routes keep working without a voter for the grace period, also after their nodes restart."""

import asyncio
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.separate_folders import founded
from mesh.tests.support.waiting import WAIT_S, until
from meshfold.core import Schema, route
from meshfold.core.errors import ConfigError, GrantDenied
from meshfold.mesh import Node
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.presence import credentials
from meshfold_mesh.protocol.credentials import KEYS_OF, KeysOf
from meshfold_mesh.protocol.report import REPORT, ReportQuery
from meshfold_mesh.protocol.voters import VOTER_GRACE, SetGrace
from meshfold_mesh.transport.login import jwt_expiry_s

pytestmark = pytest.mark.slow

COUNT = route("edge", "line", "count", schema=Schema.int())
SECRET = route("edge", "line", "secret", schema=Schema.int())


async def test_a_route_works_after_both_nodes_restarted_without_a_voter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.member.policy_sync.POLICY_LATE_MS", 0)
    monkeypatch.setattr(credentials, "RESUME_S", 0.1)
    async with founded(tmp_path, "hub") as machines:

        async def flows() -> None:
            await machines.nodes["edge"].bridge.share(COUNT).ready(WAIT_S)
            bridge = machines.nodes["panel"].bridge.read(COUNT)
            await bridge.ready(WAIT_S)
            machines.nodes["edge"].bridge.graph.publish(COUNT, 1)
            await until(lambda: bridge.counters["delivered"] == 1)

        await machines.join("edge", "panel")
        await flows()
        await machines.stop("hub", "edge", "panel")
        await machines.start("edge", "panel")
        await flows()
        await until(
            lambda: (
                "grace period ends" in "".join(parts_of(machines.nodes["edge"]).diagnostics.problems.lines())
            )
        )
        async with Node("panel", machines.context("panel"), quiet=True) as command:
            answers = (await command.admin.query_all(REPORT, ReportQuery())).answers
        assert "a revoked reader may still read" in "".join(
            problem.text for problem in answers["edge"].problems
        )


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_restarts_and_a_clock_that_is_set_back_do_not_extend_the_period(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub"), mesh.node("edge"):
        pass
    monkeypatch.setattr(credentials, "RESUME_S", 0.05)
    path = mesh.state_dir / "nodes" / "edge" / "keys"

    def last_heard(minutes_ago: int) -> int:
        at_ms = int(time.time() - 60 * minutes_ago) * 1000
        path.write_bytes(at_ms.to_bytes(8, "big") + path.read_bytes()[8:])
        return at_ms

    at_ms = last_heard(50)
    async with mesh.node("edge") as edge:
        await until(parts_of(edge).policy_sync.may_send)
    assert abs(int.from_bytes(path.read_bytes()[:8], "big") - at_ms) < 10_000
    monkeypatch.setattr("meshfold_mesh.node.startup.ALONE_S", 0.3)
    for minutes_ago in (61, -5):
        last_heard(minutes_ago)
        async with mesh.node("edge") as edge:
            assert not parts_of(edge).policy_sync.may_send()
            assert not parts_of(edge).sealing.keyring.held()


async def test_a_route_with_a_shorter_period_waits_for_the_voter_while_others_go_on(mesh: LocalMesh) -> None:
    hub = await mesh.node("hub").__aenter__()
    async with mesh.node("edge") as edge, mesh.node("panel") as panel:
        with pytest.raises(ConfigError, match="15 s to 30 days"):
            edge.bridge.share(SECRET, grace=1)
        secret = panel.bridge.read(SECRET)
        count = panel.bridge.read(COUNT)
        for bridge in (edge.bridge.share(SECRET, grace=300), edge.bridge.share(COUNT), secret, count):
            await bridge.ready(WAIT_S)
        await hub.__aexit__(None, None, None)
        await edge.diagnostics.transport.barrier()
        parts_of(edge).trust.policy._heard_ms = parts_of(edge).me.clock.mono_ms() - 301_000
        edge.bridge.graph.publish(SECRET, 1)
        edge.bridge.graph.publish(COUNT, 1)
        await until(lambda: count.counters["delivered"] == 1)
        assert secret.counters["delivered"] == 0
        async with mesh.node("hub"):
            await until(lambda: secret.counters["delivered"] == 1)


async def test_login_and_grant_outlast_the_longest_period(tmp_path: Path) -> None:
    async with founded(tmp_path, "hub") as machines, machines.operator() as operator:
        await machines.join("edge")
        end_s = time.time() + 30 * 86_400 + 3600
        edge = parts_of(machines.nodes["edge"])
        with pytest.raises(ConfigError):
            await parts_of(operator).voter_client.ask(VOTER_GRACE, SetGrace(31 * 86_400), WAIT_S)
        await parts_of(operator).voter_client.ask(VOTER_GRACE, SetGrace(30 * 86_400), WAIT_S)
        await until(lambda: (jwt_expiry_s((tmp_path / "edge" / "login.jwt").read_text()) or 0) > end_s)
        assert max(grant.not_after_ms for grant in edge.me.grants.values()) > end_s * 1000


@pytest.mark.parametrize("name", ["edge", "panel"])
async def test_a_node_that_alone_lost_the_voters_gets_new_keys_but_no_more_time_from_a_contact(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("panel") as panel:
        await edge.bridge.share(COUNT).ready(WAIT_S)
        bridge = await panel.bridge.read(COUNT).ready(WAIT_S)
        await until(
            lambda: parts_of(edge).presence.contacts.tags() and parts_of(panel).presence.contacts.tags()
        )
        parts = parts_of(edge if name == "edge" else panel)
        control = parts_of(hub).voter.control
        for subscription in list(parts.policy_sync._subscriptions.values()):
            await subscription.close()
        monkeypatch.setattr(parts.voter_client, "_ask_one", lambda *_: asyncio.Event().wait())
        heard_ms = parts.trust.policy._heard_ms = parts.me.clock.mono_ms() - 600_000

        assert control is not None
        record = await control.policy_store.revoke([bytes(32)], None)
        await until(
            lambda: parts_of(edge).trust.policy.record == parts_of(panel).trust.policy.record == record
        )
        edge.bridge.graph.publish(COUNT, 1)
        await until(lambda: bridge.counters["delivered"] == 1)
        assert parts.trust.policy._heard_ms == heard_ms

        # A revoked node gets nothing this way.
        await control.policy_store.revoke(parts.me.grants, None)
        with pytest.raises(GrantDenied):
            await parts_of(hub).responder.answer_self(KEYS_OF, KeysOf(parts.me.identity.raw, wrap=b""))


async def test_credentials_that_met_a_full_disk_are_saved_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with founded(tmp_path, "hub") as machines, machines.operator() as operator:
        await machines.join("edge")
        edge = parts_of(machines.nodes["edge"])
        first_grants = set(edge.me.grants)
        with monkeypatch.context() as full:
            full.setattr(type(edge.me.store), "save", Mock(side_effect=OSError("No space left on device")))
            await parts_of(operator).voter_client.ask(VOTER_GRACE, SetGrace(30 * 86_400), WAIT_S)
            await until(lambda: "cannot be saved" in str(edge.diagnostics.problems.lines()))
        edge.presence.credentials.refresh_soon()
        await until(lambda: "cannot be saved" not in str(edge.diagnostics.problems.lines()))
        saved = {bytes.fromhex(path.stem) for path in (tmp_path / "edge").glob("*.grant")}
        assert saved == set(edge.me.grants) != first_grants
