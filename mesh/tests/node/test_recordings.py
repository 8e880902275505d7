"""Recordings of sealed routes, opened later under a grant: two nodes, a voter, a real server."""

from __future__ import annotations

import time
from pathlib import Path

import pytest
from meshfold.core import Schema, route
from meshfold.core.errors import ConfigError, GrantDenied, GrantRevoked
from meshfold.core.model.registry import Action
from meshfold.mesh.member.enrolment import AuthorityFolder, identity_of
from meshfold.mesh.node import Node
from meshfold.mesh.node.local import LocalMesh
from meshfold.mesh.protocol.grants import GRANT_ISSUE, GRANT_REVOKE, IssueGrant, RevokeGrant
from meshfold.security import Capability, Grant
from meshfold.security.caveat import Caveat, CaveatKind
from node_parts import parts_of
from sealed_routes import READING, delivered, signed
from waiting import until

WAIT_S = 30.0
WORDS = route("edge", "line", "words", schema=Schema.str())


def for_the_past(mesh: LocalMesh, name: str, since_ms: int) -> Grant:
    """A grant of the issuer to open what was sealed since a time."""
    assert mesh.context is not None and mesh.context.authority_dir is not None
    now_ms = time.time_ns() // 1_000_000
    caveat = Caveat(CaveatKind.SINCE_MS, (since_ms,))
    return AuthorityFolder.open(mesh.context.authority_dir).issuer.issue_grant(
        identity_of(mesh.context, name).node_pub,
        (Capability(READING, WORDS.address), Capability(Action.REPLAY_READ, WORDS.address, (caveat,))),
        not_before_ms=now_ms,
        not_after_ms=now_ms + 3_600_000,
        policy_epoch=0,
    )


async def say(edge: Node, hub: Node, *words: str) -> None:
    """Publish, and wait until they arrived."""
    seen = delivered(hub, WORDS)
    for word in words:
        edge.graph.publish(WORDS, word)
    await until(lambda: delivered(hub, WORDS) == seen + len(words))


async def test_a_recording_opens_since_the_time_of_a_grant(mesh: LocalMesh, tmp_path: Path) -> None:
    path = tmp_path / "words.recording"
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.share(WORDS).ready(WAIT_S)
        await hub.read(WORDS).ready(WAIT_S)
        recording = await hub.record(WORDS, path)
        with pytest.raises(ConfigError, match="cannot write"):
            await hub.record(WORDS, path)
        await say(edge, hub, "zero", "nought")
        # Each revocation begins a policy epoch, and with it a key epoch of what the grant opened.
        async with mesh.node("outsider"):
            pass
        began_ms = []
        for word in ("one", "two", "three"):
            grant = signed(mesh, "outsider", WORDS.address)
            await operator.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")
            answer = await operator.query(GRANT_REVOKE, RevokeGrant(grant.hash.hex()), node="hub")
            await until(lambda e=answer.change.policy_epoch: parts_of(edge).trust.policy_epoch == e)
            began_ms.append(parts_of(edge).trust.policy.record.epochs.timeline(WORDS.addr.tokens)[-1][0])
            await say(edge, hub, word)
        await until(lambda: recording.frames >= 4)
        await recording.close()
        assert b"zero" not in path.read_bytes()
        with pytest.raises(GrantDenied, match="REPLAY_READ"):
            await hub.replay(WORDS, path)
        grant = for_the_past(mesh, "outsider", began_ms[0])
        await operator.query(GRANT_ISSUE, IssueGrant(grant.raw), node="hub")
        async with mesh.node("outsider") as auditor:
            replayed = await auditor.replay(WORDS, path)
            # The present is opened by PAYLOAD_OPEN; the past by REPLAY_READ.
            assert [event.value for event in replayed] == ["one", "two", "three"]
            assert replayed.rejected["epoch"] == replayed.frames - 3 > 0
            again = await auditor.replay(WORDS, path)
            assert [event.value for event in again] == [event.value for event in replayed]
            # Taken back, the keys go with the grant.
            await operator.query(GRANT_REVOKE, RevokeGrant(grant.hash.hex()), node="hub")
            await until(lambda: not parts_of(auditor).sealing.keyring.held_of_the_past())
            with pytest.raises(GrantRevoked):
                await auditor.replay(WORDS, path)
        with pytest.raises(ConfigError, match="not a recording"):
            await operator.replay(route("edge", "line", "other", schema=Schema.str()), path)


async def test_a_recording_that_is_none_or_was_cut_is_said_so(mesh: LocalMesh, tmp_path: Path) -> None:
    path = tmp_path / "words.recording"
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        await edge.share(WORDS).ready(WAIT_S)
        await hub.read(WORDS).ready(WAIT_S)
        recording = await hub.record(WORDS, path)
        await say(edge, hub, "one")
        await say(edge, hub, "two")
        await until(lambda: recording.frames >= 2)
        await recording.close()
        whole = path.read_bytes()
        assert [event.value for event in await operator.replay(WORDS, path)] == ["one", "two"]
        for size in range(0, len(whole), 7):
            path.write_bytes(whole[:size])
            try:
                replayed = await operator.replay(WORDS, path)
            except ConfigError as error:
                assert "not a recording" in str(error)
            else:
                assert [event.value for event in replayed] in ([], ["one"], ["one", "two"])
        path.write_bytes(whole[:-3] + b"xyz")
        altered = await operator.replay(WORDS, path)
        assert [event.value for event in altered] == ["one"]
        assert sum(altered.rejected.values()) == 1
        with pytest.raises(ConfigError, match="cannot read"):
            await operator.replay(WORDS, tmp_path / "nothing")
