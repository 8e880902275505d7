"""Three voters in one mesh: one log, the same keys, records that a majority signed."""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.node_parts import handler_of, parts_of
from mesh.tests.support.sealed_routes import signed
from mesh.tests.support.voting import NAMES, WAIT_S, Voters
from mesh.tests.support.waiting import until
from meshfold.core import Schema, route
from meshfold.core.errors import ConfigError, FrameRejected, GrantDenied, MeshfoldError, NoQuorum, NotLeader
from meshfold.mesh import Node
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.presence import credentials
from meshfold_mesh.protocol.call import Call, Empty
from meshfold_mesh.protocol.credentials import CHALLENGE
from meshfold_mesh.protocol.elections import GROUP_STEP_DOWN, StepDown
from meshfold_mesh.protocol.grants import GRANT_ISSUE, GRANT_REVOKE, IssueGrant, RevokeGrant
from meshfold_mesh.protocol.keys import KEY_ROTATE, RotateKey
from meshfold_mesh.protocol.members import INVITE_PUT, PutInvite
from meshfold_mesh.protocol.policy import POLICY_SIGN, VOTER_KEYS, KeyNames, PolicySignature, SignPolicy
from meshfold_mesh.protocol.voters import (
    VOTER_APPOINT,
    VOTER_CHANGE,
    VOTER_GRACE,
    AppointIssuer,
    ChangeVoters,
    SetGrace,
)
from meshfold_security import Identity, KeyRotation, PolicyRecord

pytestmark = pytest.mark.slow

ASK_S = 5.0
SECRET = route("edge", "vault", "secret", schema=Schema.str())


@pytest.fixture
async def voters(three: LocalMesh) -> AsyncIterator[Voters]:
    """All three, running."""
    running = Voters(three)
    await running.start(*NAMES)
    yield running
    await running.stop(*list(running.nodes))


@pytest.mark.real_server("one test of this feature uses a real server")
async def test_three_voters_keep_one_log_and_the_same_keys(voters: Voters) -> None:
    leader = await voters.leader()
    control = voters.control(leader)
    await control.log.put("app/edge/x", b"1")
    for name in NAMES:
        state = voters.control(name).log.state
        await until(lambda state=state: "app/edge/x" in state.values)
    stock = control.policy_store.tree.store.export_keys()
    assert len(stock) == 4
    assert await holding(voters, stock)
    record: PolicyRecord = control.policy_store.record
    assert len(record.signatures) >= 2
    members = parts_of(voters.nodes[leader]).trust.directory
    record.verify(record.cluster, {voter.tag: voter for voter in parts_of(voters.nodes[leader]).trust.voters})
    assert members.lookup(record.signatures[0][0]) is not None


async def test_voters_that_are_told_to_step_down_take_turns(three: LocalMesh, voters: Voters) -> None:
    led = {await voters.leader()}
    async with three.node("operator") as operator, asyncio.timeout(WAIT_S):
        while len(led) < len(NAMES):
            with contextlib.suppress(MeshfoldError):
                await parts_of(operator).voter_client.ask_once(GROUP_STEP_DOWN, StepDown("control"), ASK_S)
            led.add(await voters.leader())
    assert led == set(NAMES)


async def holding(voters: Voters, stock: dict[str, bytes], least: int = 2) -> bool:
    """Whether so many voters come to hold the same keys."""

    def same() -> bool:
        return (
            sum(voters.control(name).policy_store.tree.store.export_keys() == stock for name in voters.nodes)
            >= least
        )

    await until(same)
    return True


async def revoked(voters: Voters, operator: Node, name: str) -> bytes:
    """Revoke a grant of `name`, by whoever leads; its hash."""
    grant = signed(voters.mesh, name, SECRET.address)
    await parts_of(operator).voter_client.ask(GRANT_ISSUE, IssueGrant(grant.raw), ASK_S)
    await parts_of(operator).voter_client.ask(GRANT_REVOKE, RevokeGrant(grant.hash.hex()), ASK_S)
    return grant.hash


async def test_one_of_three_may_be_away_and_two_may_not(
    voters: Voters, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.rpc.voter_client.ASK_S_MAX", 3.0)
    async with voters.mesh.node("operator") as operator:
        first = await voters.leader()
        await voters.stop(first)
        gone = await revoked(voters, operator, "hub")
        second = await voters.leader()
        record = voters.control(second).policy_store.record
        assert gone in record.revoked and second != first
        await until(lambda: gone in parts_of(operator).trust.policy.record.revoked)
        # The members take it because a majority signed it, and would not without.
        alone = replace(record, log_index=record.log_index + 1, signatures=record.signatures[:1])
        with pytest.raises(FrameRejected) as caught:
            parts_of(operator).policy_sync.take(alone.encode())
        assert caught.value.reason == "sig"

        (third,) = set(NAMES) - {first, second}
        await voters.stop(third)
        grant = signed(voters.mesh, "hub-2", SECRET.address)
        changes: list[tuple[Call[Any, Any], Any]] = [
            (GRANT_ISSUE, IssueGrant(grant.raw)),
            (KEY_ROTATE, RotateKey(">")),
        ]
        for call, request in changes:
            with pytest.raises(NoQuorum) as nobody:
                await parts_of(operator).voter_client.ask(call, request, 1.0)
            assert "start the voters that are offline" in str(nobody.value)
        store = voters.control(second).policy_store
        with pytest.raises((NoQuorum, NotLeader)):
            await store.revoke([grant.hash], None)
        assert store.record == record
        await voters.start(third)
        assert (
            await revoked(voters, operator, "hub-3")
            in voters.control(await voters.leader()).policy_store.record.revoked
        )


async def test_a_voter_that_was_away_has_every_key_before_it_decides(voters: Voters) -> None:
    async with voters.mesh.node("operator") as operator:
        ask = parts_of(operator).voter_client.ask
        first = await voters.leader()
        away = next(name for name in NAMES if name != first)
        async with voters.mesh.node("outsider", granted=False):
            pass
        await voters.stop(away)
        await ask(KEY_ROTATE, RotateKey(">"), ASK_S)
        # Its only grant: with it the members' key goes.
        await revoked(voters, operator, "outsider")
        leader = await voters.leader()
        stock = voters.control(leader).policy_store.tree.store.export_keys()
        assert "root/d/1" in stock and any(name.startswith("members/1/") for name in stock)
        await voters.start(away)
        await voters.stop(leader)
        other = next(iter(set(voters.nodes) - {away}))
        # The one that drew the keys is gone; whoever of the others leads, both come to hold them.
        for name in (other, away):
            await voters.lead(name)
            assert voters.control(name).policy_store.tree.store.export_keys() == stock
        async with voters.mesh.node("edge") as edge:
            bridge = voters.nodes[away].bridge.read(SECRET)
            await edge.bridge.share(SECRET).ready(WAIT_S)
            edge.bridge.graph.publish(SECRET, "under the newest key")
            await until(lambda: bridge.counters["delivered"] == 1)


async def test_a_voter_signs_one_record_of_a_rank_and_the_next_goes_above_it(voters: Voters) -> None:
    leader = await voters.leader()
    control = voters.control(leader)
    store = control.policy_store
    other = next(name for name in NAMES if name != leader)
    session = parts_of(voters.nodes[leader])
    record = store.record
    next_record = replace(
        record, policy_epoch=record.policy_epoch + 1, log_index=record.log_index + 1, signatures=()
    )
    two = replace(next_record, decided=((bytes(8), bytes(8)),))

    async def ask(proposed: PolicyRecord) -> PolicySignature:
        request = SignPolicy(proposed.encode(), VoterState().encode(), {})
        return await session.requester.ask(
            parts_of(voters.nodes[other]).me.identity, POLICY_SIGN, request, WAIT_S
        )

    assert (await ask(next_record)).signature
    assert await ask(two) == PolicySignature(signed=next_record.rank)
    assert await ask(next_record) == await ask(next_record)
    # Also after a restart, and though the first came to nothing.
    await voters.stop(other)
    await voters.start(other)
    await voters.lead(leader)
    assert await ask(two) == PolicySignature(signed=next_record.rank)
    (third,) = set(NAMES) - {leader, other}
    await voters.stop(third)
    await voters.lead(leader)
    made = await store.decide_clone(bytes(8), [bytes(8)])
    assert made.rank > next_record.rank


async def test_a_voter_signs_for_the_leader_only_what_follows_its_log(voters: Voters) -> None:
    leader = await voters.leader()
    other, third = (name for name in NAMES if name != leader)
    record = voters.control(leader).policy_store.record
    following = replace(record, log_index=record.log_index + 1, signatures=())
    told = parts_of(voters.nodes[other]).me.identity

    async def ask(by: Node, proposed: PolicyRecord) -> PolicySignature:
        request = SignPolicy(proposed.encode(), VoterState().encode(), {})
        return await parts_of(by).requester.ask(told, POLICY_SIGN, request, WAIT_S)

    with pytest.raises(NotLeader):
        await ask(voters.nodes[third], following)
    node, vector = record.epochs.next_of(())
    rotation = KeyRotation(node, vector[-1], 1, 0, (bytes(32),) * 3, above=vector[:-1])
    forged = replace(following, epochs=record.epochs.with_rotations([rotation], 1))
    for proposed, reason in (
        (replace(following, log_index=record.log_index), "policy"),
        (replace(following, voters=bytes(32)), "member"),
        (forged, "key"),
    ):
        with pytest.raises(FrameRejected) as caught:
            await voters.while_leading(leader, ask, voters.nodes[leader], proposed)
        assert caught.value.reason == reason
    async with voters.mesh.node("edge") as edge:
        leading = parts_of(voters.nodes[leader]).me.identity
        for call, asked in (
            (POLICY_SIGN, SignPolicy(b"", VoterState().encode(), {})),
            (VOTER_KEYS, KeyNames(["root/d/0"])),
            (INVITE_PUT, PutInvite(b"")),
            (VOTER_CHANGE, ChangeVoters()),
            (VOTER_APPOINT, AppointIssuer(b"", b"", {})),
            (VOTER_GRACE, SetGrace(60)),
        ):
            with pytest.raises(GrantDenied):
                await voters.while_leading(leader, parts_of(edge).requester.ask, leading, call, asked, WAIT_S)


async def test_a_voter_whose_votes_are_lost_does_not_vote_again(voters: Voters) -> None:
    leader = await voters.leader()
    await voters.stop(leader)
    for raft in voters.mesh.state_dir.glob("voter/*/raft"):
        if raft.parent.name == voters.mesh_id(leader):
            shutil.rmtree(raft)
    with pytest.raises(ConfigError, match="has voted"):
        await voters.start(leader)
    await voters.leader()


async def test_a_node_waits_longer_for_voters_that_are_slower_than_its_first_question_allows(
    voters: Voters, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credentials, "KEYS_ASK_S", 0.05)
    asked = list[str]()
    for node in voters.nodes.values():
        responder = parts_of(node).responder
        answer = handler_of(node, CHALLENGE.name)

        async def slowly(asker: Identity, request: Empty, answer: Any = answer) -> Any:
            asked.append(asker.name)
            await asyncio.sleep(10 * credentials.KEYS_ASK_S)
            return await answer(asker, request)

        responder.serve(CHALLENGE, slowly)
    async with voters.mesh.node("edge") as edge:
        assert parts_of(edge).presence.heartbeats.running
    # Three voters, and each question waits twice as long as the one before.
    assert len(asked) < 40


def test_a_folder_is_refused_with_other_founders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    with pytest.raises(ConfigError, match="1, 3, 5 or 7"), LocalMesh(tmp_path / "even", voters=("a", "b")):
        pass
    with LocalMesh(tmp_path / "one") as mesh, mesh.node("hub"):
        pass
    with LocalMesh(tmp_path / "one", voters=NAMES) as mesh, pytest.raises(ConfigError, match="founded with"):
        mesh.node("hub").__enter__()


@pytest.mark.real_server("the server's own permissions")
async def test_a_leader_that_the_server_reports_gone_is_given_up_without_a_timeout(
    voters: Voters, monkeypatch: pytest.MonkeyPatch
) -> None:
    def leaders() -> set[str | None]:
        return {voters.control(name).log.status().leader for name in NAMES}

    # Without timeouts there is no election, so they are disabled only once all voters follow one leader.
    await until(lambda: len(leaders()) == 1 and None not in leaders())
    monkeypatch.setattr(
        "meshfold_consensus.adaptive_timeout.AdaptiveTimeout.election_ticks", property(lambda pace: 100_000)
    )
    leader = await voters.leader()
    first, second = (voters.control(name).log for name in NAMES if name != leader)
    wire: Any = voters.control(leader).log._wire
    await wire._scope.close()
    await until(lambda: leader not in (first.status().leader, second.status().leader))
    # If the vote was split, the timeout decides.
    monkeypatch.setattr(
        "meshfold_consensus.adaptive_timeout.AdaptiveTimeout.election_ticks", property(lambda pace: 20)
    )
    await until(lambda: first.status().leader is not None)
