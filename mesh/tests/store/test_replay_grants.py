"""A grant to replay every route, together with narrower grants to read."""

from __future__ import annotations

import time

import pytest
from expiring_grants import outsider_of
from logins import authority_of
from meshfold.core.errors import GrantDenied
from meshfold.core.model.registry import Action
from meshfold.mesh import Node
from meshfold.mesh.node.local import LocalMesh
from meshfold.mesh.protocol.grants import GRANT_ISSUE, IssueGrant
from meshfold.mesh.protocol.keys import KEY_ROTATE, RotateKey
from meshfold.security import Capability, Caveat, CaveatKind
from node_parts import parts_of
from storing import COUNTS, READING, collect, eventually, grant, store, values
from waiting import WAIT_S

REPLAY_ALL = Capability(Action.REPLAY_READ, ">", (Caveat(CaveatKind.EPOCHS, (0, 2**32 - 1)),))


async def grant_outsider(mesh: LocalMesh, operator: Node, *capabilities: Capability) -> None:
    issued = authority_of(mesh).issuer.issue_grant(
        outsider_of(mesh), capabilities, not_after_ms=(int(time.time()) + 3_600) * 1000
    )
    await operator.query(GRANT_ISSUE, IssueGrant(issued.raw), node="hub", timeout=WAIT_S)


async def rotate(operator: Node, producer: Node) -> None:
    """Rotate the root key, and wait until the producer uses the new one."""
    parts = parts_of(producer)
    await operator.query(KEY_ROTATE, RotateKey(">"), node="hub", timeout=WAIT_S)
    await eventually(lambda: parts.sealing.keyring.epochs.vector((), parts.me.clock.now_ms())[0])


async def test_a_reader_of_one_route_that_may_replay_all_reads_across_a_rotation(mesh: LocalMesh) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("operator") as operator:
        await store(edge, edge.share(COUNTS, contract="at_least_once"), [1])
        await rotate(operator, edge)
        await grant_outsider(mesh, operator, Capability(READING, COUNTS.address), REPLAY_ALL)
        async with mesh.node("outsider") as reader:
            seen = collect(reader)
            await reader.read(COUNTS, since="first").ready(WAIT_S)
            await eventually(lambda: values(seen) == [1])


@pytest.mark.slow
async def test_a_reader_whose_grant_began_within_an_epoch_is_told_which_grant_opens_it(
    mesh: LocalMesh,
) -> None:
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("operator") as operator:
        await store(edge, edge.share(COUNTS, contract="at_least_once"), [1])
        await rotate(operator, edge)
        since = (Caveat(CaveatKind.SINCE_MS, (1,)),)
        await grant_outsider(mesh, operator, Capability(READING, COUNTS.address, since), REPLAY_ALL)
        async with mesh.node("outsider") as reader:
            seen = collect(reader)
            with pytest.raises(GrantDenied, match="META_READ --action PAYLOAD_OPEN --action REPLAY_READ"):
                await reader.read(COUNTS, since="first").ready(WAIT_S)
            await grant(mesh, operator, "outsider", READING | Action.REPLAY_READ)
            await eventually(lambda: values(seen) == [1])


async def test_a_node_that_may_have_too_many_earlier_keys_reads_with_the_newest(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold.security.past_keys.PAST_MAX", 2)
    async with mesh.node("hub"), mesh.node("edge") as edge, mesh.node("operator") as operator:
        await grant_outsider(mesh, operator, Capability(READING, COUNTS.address), REPLAY_ALL)
        async with mesh.node("outsider") as reader:
            await rotate(operator, edge)
            await store(edge, edge.share(COUNTS, contract="at_least_once"), [1])
            seen = collect(reader)
            await reader.read(COUNTS, since="first").ready(WAIT_S)
            await eventually(lambda: values(seen) == [1])
