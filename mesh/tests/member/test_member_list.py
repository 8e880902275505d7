"""The signed member list and its changes."""

import asyncio
import random

import pytest

from mesh.tests.support.node_parts import handler_of, parts_of
from mesh.tests.support.waiting import until
from meshfold.core.errors import FrameRejected, GrantDenied, GrantRevoked
from meshfold_mesh.member.member_list import ListedMember, MemberList, MemberListDelta
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.presence.member_subscriber import MemberSubscriber
from meshfold_mesh.protocol.discovery import ALIVE, MemberChanges, MemberListVersion
from meshfold_mesh.protocol.members import MEMBER_RETIRE, RetireMember

pytestmark = pytest.mark.slow

WAIT_S = 30.0


def test_a_copy_catches_up_after_late_and_repeated_changes_of_several_voters(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("meshfold_mesh.member.member_list.PAGE_MAX", 3)
    chance = random.Random(1)
    voters = (MemberList(), MemberList())
    copy = MemberList()
    sent: list[MemberListDelta] = []
    for step in range(2000):
        voter = voters[chance.random() < 0.1]
        members = {tag: ListedMember("silent", chance.choice("xy")) for tag in chance.sample("abcdefgh", 6)}
        voter.update(members)
        sent.append(voter.changes(copy.id, copy.version))
        copy.apply(chance.choice(sent[-4:]))
        if step % 5 == 0:
            assert any(copy.apply(voter.changes(copy.id, copy.version)) for _ in range(3))
            assert {tag: one for tag, one in copy.entries.items() if one.state != "gone"} == members


async def test_a_subscriber_gets_the_list_once_and_then_signed_changes(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("panel") as panel:
        parts = parts_of(panel)
        records = list[bytes]()
        queries = list[MemberListVersion]()

        async def ask(position: MemberListVersion, timeout_s: float) -> MemberChanges:
            queries.append(position)
            answer = await panel.admin.query(ALIVE, position, timeout=WAIT_S)
            records.append(answer.changes)
            return answer

        def states() -> list[str]:
            changes = (
                MemberListDelta.verified(member_record, parts.trust.voters_by_tag)
                for member_record in records
            )
            return [entry.state for one in changes for entry in one.entries.values()]

        scope = parts_of(panel).scope.child("subscriber")
        subscriber = MemberSubscriber(parts.trust.known_voters, parts.trust.directory, scope, ask)
        assert {one.name for one in (await subscriber.everyone()).living} == {"hub", "panel"}
        subscriber.subscribe()
        async with mesh.node("edge"):
            await until(lambda: states().count("alive") >= 3)
        await until(lambda: "gone" in states() and parts.trust.directory.alive(parts_of(hub).me.identity.tag))
        assert "edge" not in {one.name for one in (await subscriber.everyone()).living}
        assert all(query.wait and query.version for query in queries[1:])
        await scope.close()

        by_member = MemberListDelta("", 0, 0, {}, False).sign(parts.me.keys, parts.me.context.cluster)
        for forged in (by_member, records[0].replace(b"alive", b"gone"), records[0][:20], b""):
            with pytest.raises(FrameRejected):
                MemberListDelta.verified(forged, parts.trust.voters_by_tag)


async def test_a_subscriber_that_is_retired_while_it_waits_gets_no_changes(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits = asyncio.Event()
    changes = asyncio.Event()

    async def changed(*_: object) -> None:
        waits.set()
        await changes.wait()

    monkeypatch.setattr("meshfold_mesh.voter.members.member_publisher.MemberPublisher.changed", changed)
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        async with mesh.node("panel") as panel:
            identity = parts_of(panel).me.identity
        query = MemberListVersion("", 0, wait=True)
        answer = asyncio.ensure_future(handler_of(hub, ALIVE.name)(identity, query))
        await until(waits.is_set)
        await parts_of(operator).voter_client.ask(MEMBER_RETIRE, RetireMember("panel"), WAIT_S)
        await until(lambda: parts_of(hub).trust.is_retired(identity))
        changes.set()
        with pytest.raises((GrantDenied, GrantRevoked)):
            await answer
