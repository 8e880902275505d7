"""Voters are added, removed, replaced and rebuilt, over a real server."""

import asyncio
import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from mesh.tests.support.node_parts import parts_of, silent_at
from mesh.tests.support.separate_folders import LOCK, Machines, founded
from mesh.tests.support.voting import NAMES, WAIT_S
from mesh.tests.support.waiting import until
from meshfold.consensus import RaftLog
from meshfold.core import Action, Schema, route
from meshfold.core.errors import ConfigError, Fenced, FrameRejected, NoQuorum
from meshfold.security import Capability
from meshfold_consensus import Command, Granted
from meshfold_core.concurrency.tasks import cancel_and_wait
from meshfold_mesh.member.enrolment import AuthorityFolder, RootLock, local_identity
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.grants import GRANT_ISSUE, GRANT_REVOKE, IssueGrant, RevokeGrant
from meshfold_mesh.protocol.keys import KEY_ROTATE, RotateKey
from meshfold_mesh.protocol.members import MEMBER_RETIRE, RetireMember
from meshfold_mesh.voter.grants.former_issuers import SERVED_KEY
from meshfold_mesh.voter.rebuild import rebuild
from meshfold_security import AT_ONCE, Authority
from meshfold_security.voter_list import VoterList

pytestmark = pytest.mark.slow

COUNT = route("edge", "line", "count", schema=Schema.int())


async def flows(machines: Machines, reader: str) -> None:
    """Return when an event of `edge` has reached the reader."""
    bridge = machines.nodes[reader].bridge.read(COUNT)
    edge = machines.nodes["edge"]
    await edge.bridge.share(COUNT).ready(WAIT_S)
    await bridge.ready(WAIT_S)
    before = bridge.counters["delivered"]
    edge.bridge.graph.publish(COUNT, 1)
    await until(lambda: bridge.counters["delivered"] > before)


async def test_one_voter_grows_to_three_and_shrinks_to_another_one(tmp_path: Path) -> None:
    async with founded(tmp_path, "hub") as machines:
        await machines.join("hub-2", "hub-3", "edge")
        log = machines.nodes["edge"].control_log
        index = await log.put("app/edge/x", b"1")
        async with machines.admin() as admin:
            for name in ("hub-2", "hub-3", "hub-3"):
                await admin.add(name)
        await until(lambda: machines.voters_at("edge") == set(NAMES))
        stock = machines.control("hub").policy_store.tree.store.export_keys()
        assert machines.control("hub-3").policy_store.tree.store.export_keys() == stock
        async with machines.admin("hub-3") as admin:
            for name in ("hub", "hub-2", "hub-2"):
                await admin.remove(name)
            with pytest.raises(ConfigError, match="only voter"):
                await admin.remove("hub-3")
            assert "root/d/2" in machines.control("hub-3").policy_store.tree.store.export_keys()
            await until(lambda: not [*tmp_path.glob("hub-2/authority"), *tmp_path.glob("hub-2/voter/*/keys")])
            await flows(machines, "hub-2")
            await admin.add("hub-2")
        found = await log.get("app/edge/x")
        assert found is not None and found.version == index


async def test_a_change_is_refused_if_the_new_majority_would_not_respond(tmp_path: Path) -> None:
    async with founded(tmp_path, *NAMES) as machines, machines.admin() as admin:
        await machines.join("hub-4")
        await machines.stop("hub-3", "hub-4")
        for change, name in ((admin.remove, "hub-2"), (admin.add, "hub-4")):
            with pytest.raises(ConfigError, match="no majority"):
                await change(name)
        with pytest.raises(ConfigError, match="no voter named"):
            await admin.replace("hub-9", "hub-4")
        await machines.start("hub-4")
        await admin.replace("hub-3", "hub-4")
        await until(lambda: machines.voters_at("hub-2") == {"hub", "hub-2", "hub-4"})
        assert machines.control(await machines.leader()).members.by_name("hub-3") is None


async def test_a_voter_list_needs_the_root_key_and_a_majority_and_never_goes_back(tmp_path: Path) -> None:
    async with founded(tmp_path, *NAMES) as machines:
        voters = [parts_of(node) for node in machines.nodes.values()]
        known = voters[0].trust.known_voters
        founding = voters[0].trust.known_voters.state()
        assert known.current is not None
        await machines.stop(*NAMES[1:])
        proposal = VoterList.propose(machines.root, 1, known.voters, known.current.voters[:2], 0)
        forged = VoterList.propose(Authority.generate(proposal.cluster), 1, known.voters, proposal.voters, 0)

        def signed(voter_list: VoterList, *by: int) -> VoterState:
            signatures = tuple(
                (voters[at].me.keys.node_pub, voter_list.sign(voters[at].me.keys)) for at in by
            )
            return VoterState(replace(voter_list, signatures=signatures).encode())

        valid = signed(proposal, 0, 1).current
        for state in (
            signed(forged, 0, 1, 2),
            signed(proposal, 0),
            signed(proposal, 0, 0),
            signed(replace(proposal, previous=())),
            VoterState(proposals=(forged.encode(),)),
            *(VoterState(valid[:at]) for at in range(1, len(valid), 37)),
            *(
                VoterState(valid[:at] + bytes([valid[at] ^ 4]) + valid[at + 1 :])
                for at in range(0, len(valid), 11)
            ),
        ):
            with pytest.raises(FrameRejected):
                known.take(state)
        assert known.state() == founding
        known.take(VoterState(valid))
        known.take(founding)
        assert machines.voters_at("hub") == {"hub", "hub-2"}


@pytest.mark.soak_variants
@pytest.mark.parametrize("writes", [1, 2, 3])
async def test_a_decided_change_is_finished_after_every_voter_stopped_in_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, writes: int
) -> None:
    async with founded(tmp_path, "hub") as machines:
        await machines.join("hub-2")
        submit = RaftLog.submit
        written = list[str]()

        async def failing(log: RaftLog, command: Command) -> int | None:
            if command.key.startswith("voters/"):
                written.append(command.key)
                if len(written) > writes:
                    raise NoQuorum("interrupted", group="control")
            return await submit(log, command)

        monkeypatch.setattr(RaftLog, "submit", failing)
        async with machines.admin() as admin:
            adding = asyncio.create_task(admin.add("hub-2"))
            await until(lambda: len(written) > writes)
            await cancel_and_wait((adding,))
        await machines.stop("hub", "hub-2")
        monkeypatch.setattr(RaftLog, "submit", submit)
        await machines.start("hub", "hub-2")
        await until(lambda: machines.voters_at("hub") == machines.voters_at("hub-2") == {"hub", "hub-2"})
        await machines.join("edge", at="hub-2")
        await until(lambda: "voters/next" not in machines.control("hub").log.state.values)


async def test_the_time_of_a_removed_voters_issuer_does_not_begin_anew_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.voter.grants.former_issuers.HANDOVER_S", 3600.0)
    monkeypatch.setattr("meshfold_mesh.voter.voter_services.FOLDER_S", 0.2)
    async with founded(tmp_path, "hub") as machines:
        await machines.join("hub-2")
        async with machines.admin() as admin:
            await admin.add("hub-2")
            await admin.remove("hub-2")
        await until(lambda: SERVED_KEY in machines.control("hub").log.state.values)
        log = machines.control("hub").log
        (issuer,) = json.loads(log.state.values[SERVED_KEY].value)
        while json.loads(log.state.values[SERVED_KEY].value)[issuer] <= 1800:
            await log.put(SERVED_KEY, json.dumps({issuer: 1800}).encode())
            await until(lambda: json.loads(log.state.values[SERVED_KEY].value)[issuer] != 1800)
        await machines.stop("hub")
        monkeypatch.setattr("meshfold_mesh.voter.grants.former_issuers.HANDOVER_S", 1800.0)
        await machines.start("hub")
        await until(lambda: bytes.fromhex(issuer) in machines.control("hub").policy_store.record.revoked)


async def test_a_removed_voters_issuer_is_revoked_and_the_nodes_that_it_admitted_stay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.voter.grants.former_issuers.HANDOVER_S", 0.5)
    monkeypatch.setattr("meshfold_mesh.voter.voter_services.FOLDER_S", 0.2)
    async with founded(tmp_path, "hub") as machines:
        await machines.join("hub-2", "edge", "away")
        await machines.stop("away")
        stolen = machines.authority("hub")
        edge = parts_of(machines.nodes["edge"])
        now_ms = edge.me.clock.now_ms()
        debug = (Capability(Action.DEBUG_READ, ">"),)
        given, forged = (
            stolen.issuer.issue_grant(
                key, debug, not_before_ms=AT_ONCE, not_after_ms=now_ms + 3_600_000, policy_epoch=0
            )
            for key in (edge.me.keys.node_pub, parts_of(machines.nodes["hub-2"]).me.keys.node_pub)
        )
        async with machines.operator() as operator:
            await parts_of(operator).voter_client.ask(GRANT_ISSUE, IssueGrant(given.raw), WAIT_S)
        async with machines.admin() as admin:
            await admin.add("hub-2")
        async with machines.admin("hub-2") as admin:
            await admin.remove("hub")
        await machines.stop("hub")
        await until(lambda: stolen.issuer.certificate.grant_pub in edge.trust.book.policy.revoked)

        def may_debug(tag: bytes) -> bool:
            return edge.trust.book.decide(tag, Action.DEBUG_READ, COUNT.addr).allowed

        edge.trust.book.add(forged, now_ms)
        assert not may_debug(forged.tag)
        for node in machines.nodes.values():
            with pytest.raises(FrameRejected):
                parts_of(node).trust.directory.admit(
                    local_identity(stolen, tmp_path, "thief", now_ms, ())[1].raw
                )
        # It knows only a voter that is gone, and all that it has is from the revoked issuer.
        (tmp_path / "away" / "login.jwt").write_text("ended")
        await machines.start("away")
        await until(lambda: may_debug(given.tag))
        await flows(machines, "away")
        async with machines.operator("hub-2") as operator:
            await parts_of(operator).voter_client.ask(GRANT_REVOKE, RevokeGrant(given.hash.hex()), WAIT_S)
        await until(lambda: not may_debug(given.tag))


@pytest.mark.parametrize("voters", [NAMES, NAMES[:1]])
async def test_a_rebuild_from_an_old_copy_is_followed_by_nodes_that_saw_more(
    tmp_path: Path, voters: tuple[str, ...]
) -> None:
    async with founded(tmp_path, *voters) as machines:
        await machines.join("edge")
        last = voters[-1]
        edge = machines.nodes["edge"]
        await edge.control_log.put("app/edge/kept", b"1")
        await until(lambda: "app/edge/kept" in machines.control(last).log.state.values)
        with pytest.raises(ConfigError, match="already open in this process"):
            rebuild(machines.context(last), last, LOCK)
        await machines.stop(last)
        shutil.copytree(tmp_path / last, tmp_path / "backup")
        await machines.start(last)
        lost = await edge.control_log.put("app/edge/lost", b"2")
        async with machines.operator() as operator:
            await parts_of(operator).voter_client.ask(KEY_ROTATE, RotateKey(">"), WAIT_S)
        await until(lambda: parts_of(edge).trust.policy.record.epochs.rotations)
        await machines.stop(*voters)
        shutil.rmtree(tmp_path / last)
        shutil.move(tmp_path / "backup", tmp_path / last)

        found = await asyncio.to_thread(rebuild, machines.context(last), last, LOCK)
        assert found.retired == voters[:-1] and found.last_index < lost
        await machines.start(last)
        await until(lambda: parts_of(edge).trust.policy_epoch > 1000)
        assert set(await edge.control_log.snapshot("app/edge/")) == {"app/edge/kept"}
        assert await edge.control_log.put("app/edge/next", b"3") > lost
        await machines.join("hub-4", at=last)
        async with machines.admin(last) as admin:
            await admin.add("hub-4")
        await flows(machines, "hub-4")
        assert not parts_of(edge).sealing.opener.starts.fenced


async def test_voters_that_crashed_while_they_stored_new_keys_lead_again(tmp_path: Path) -> None:
    async with founded(tmp_path, *NAMES) as machines:
        for name in NAMES:
            store = machines.control(name).policy_store.tree.store
            for epoch in (1, 2):
                store.adopt(f"members/{epoch}/1", bytes([epoch]) * 32)
            assert store.folder is not None
            (store.folder / "root-d-1.key").touch(mode=0o600)
        await machines.stop(*NAMES)
        await machines.start(*NAMES)
        await machines.leader()


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_a_node_of_a_local_mesh_takes_over_and_the_lease_of_the_removed_voter_ends(
    mesh: LocalMesh,
) -> None:
    root = AuthorityFolder.open(mesh.state_dir / "authority").root(RootLock.file(mesh.state_dir / "root.key"))
    async with mesh.node("hub"), mesh.node("edge"), mesh.node("operator") as operator:
        session = parts_of(operator)
        granted = await session.consumer_runtime.electorate.campaign("line-7", "0" * 16, 60.0)
        assert isinstance(granted, Granted)
        admin = operator.admin.voters(root)
        await admin.add("edge")
        await admin.remove("hub")
        with pytest.raises(Fenced):
            await session.consumer_runtime.electorate.keep_alive(granted.token, WAIT_S)
    async with mesh.node("edge"), mesh.node("panel") as panel:
        assert await panel.control_log.put("app/panel/x", b"") > granted.token.number
        assert not parts_of(panel).trust.known_voters.former_issuers()


async def test_nodes_follow_a_second_rebuild_from_the_same_copy_and_it_keeps_their_revocations(
    tmp_path: Path,
) -> None:
    async with founded(tmp_path, "hub") as machines:
        await machines.join("edge", "gone-0", "gone-1")
        await machines.stop("gone-0", "gone-1", "hub")
        shutil.copytree(tmp_path / "hub", tmp_path / "backup")
        with pytest.raises(ConfigError, match="policy is damaged"):
            rebuild(machines.context("hub"), "hub", LOCK, newer_policy=b"PR")
        edge = parts_of(machines.nodes["edge"])
        for number in range(2):
            shutil.rmtree(tmp_path / "hub")
            shutil.copytree(tmp_path / "backup", tmp_path / "hub")
            before = edge.trust.policy.record
            await asyncio.to_thread(
                rebuild, machines.context("hub"), "hub", LOCK, newer_policy=before.encode()
            )
            await machines.start("hub")
            async with machines.operator() as operator:
                await parts_of(operator).voter_client.ask(
                    MEMBER_RETIRE, RetireMember(f"gone-{number}"), WAIT_S
                )
            await until(lambda: edge.trust.policy.record == machines.control("hub").policy_store.record)
            assert edge.trust.policy.record.revoked > before.revoked
            await flows(machines, "hub")
            await machines.stop("hub")
        assert "ALARM" not in "".join(edge.diagnostics.problems.lines())


async def test_a_repeated_retirement_changes_the_policy_once_and_the_node_is_not_missed(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        parts = parts_of(hub)
        ask = parts_of(operator).voter_client.ask
        await edge.bridge.share(COUNT).ready(WAIT_S)
        bridge = await operator.bridge.read(COUNT).ready(WAIT_S)
        edge.bridge.graph.publish(COUNT, 1)
        await until(lambda: bridge.counters["delivered"])
        await until(lambda: parts.trust.directory.alive(parts_of(edge).me.identity.tag))
        before = parts.trust.policy_epoch
        await asyncio.gather(*(ask(MEMBER_RETIRE, RetireMember("edge"), WAIT_S) for _ in range(3)))
        assert parts.trust.policy_epoch == before + 1
        await until(
            lambda: parts_of(operator).bridges.incoming[COUNT.address].flow("operator")[0].unknown_tail
        )
        monkeypatch.setattr(parts.trust.directory, "alive", lambda tag: False)
        assert "edge" not in silent_at(hub)
