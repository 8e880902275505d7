"""What people are told while the voters answer too late."""

import asyncio
from typing import Any

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import until
from meshfold.core.errors import NoQuorum, TransportTimeout
from meshfold_core.concurrency.tasks import cancel_and_wait
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.elections import ELECTION_CAMPAIGN, ELECTION_RESIGN, Campaign
from meshfold_mesh.protocol.leaders import GroupState
from meshfold_ops.cli.status import Status, screen_of, status_of

pytestmark = pytest.mark.slow


async def test_status_names_the_candidates_and_a_timeout_names_the_node(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def never(*_: object) -> Any:
        await asyncio.Event().wait()

    monkeypatch.setattr("meshfold_mesh.protocol.findings.LEADERLESS_S", 0.0)
    async with mesh.node("hub") as hub, mesh.node("edge") as edge, mesh.node("operator") as operator:
        parts_of(hub).responder.serve(ELECTION_CAMPAIGN, never)
        with pytest.raises(TransportTimeout, match=r"^hub did not answer `election_campaign` within 0\.1 s$"):
            await edge.admin.query(
                ELECTION_CAMPAIGN, Campaign("line", "0" * 16, 1.0), node="hub", timeout=0.0999649
            )
        campaign = asyncio.ensure_future(edge.election("line").campaign())
        await until(parts_of(edge).consumer_runtime.electorate.campaigns)
        screen = "\n".join(screen_of(await status_of(operator), 200, 50))
        await cancel_and_wait((campaign,))
        assert "line: leader unknown, waiting to lead: edge" in screen
        assert "problem: edge: has waited" in screen


async def test_status_names_no_leader_whose_lease_has_ended_at_its_node(mesh: LocalMesh) -> None:
    async def unanswered(*_: object) -> Any:
        raise NoQuorum("no majority", group="control")

    async def leaders() -> list[str | None]:
        return [group.leader for group in (await status_of(operator)).groups if group.group == "line"]

    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        async with mesh.node("edge") as edge:
            lease = await edge.election("line").campaign(lease=60.0)
            assert await leaders() == ["edge"]
            parts_of(hub).responder.serve(ELECTION_RESIGN, unanswered)
            await lease.resign()
            assert await leaders() == []
        async with mesh.node("edge") as edge:
            await until(lambda: parts_of(hub).trust.directory.alive(bytes.fromhex(edge.id)))
            assert await leaders() == [], "nor after a restart"
        assert (await operator.election("line").leader()) is not None, "the voter has not heard of it"


async def test_status_says_when_the_leader_cannot_list_the_elections(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def late(*_: object) -> Any:
        raise NoQuorum("no majority", group="control")

    async with mesh.node("hub"), mesh.node("operator") as operator:
        monkeypatch.setattr("meshfold_consensus.elections.Elections.all", late)
        assert "leaders of elections are unknown" in str((await status_of(operator)).problems)


def test_status_says_when_the_holder_of_a_lease_does_not_answer() -> None:
    groups = [GroupState("line", "election", "edge", 7, 7, None)]
    document = Status(
        mesh="plant", nodes=[], servers=1, groups=groups, problems=[], warnings=[], findings=[], silent=()
    )
    assert "leader edge (does not respond;" in screen_of(document, 200, 50)[1]
