"""Voters of several machines: `meshfold init` makes a folder for each, and each admits,
renews and revokes.
"""

import asyncio
import shutil
from pathlib import Path

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.separate_folders import LOCK, founded
from mesh.tests.support.voting import NAMES, WAIT_S
from mesh.tests.support.waiting import until
from meshfold.core.errors import ConfigError, GrantDenied, MeshfoldError
from meshfold_mesh.member.enrolment import AuthorityFolder, MemberFolder
from meshfold_mesh.member.enrolment.init_mesh import init_mesh
from meshfold_mesh.member.enrolment.invites import Invites
from meshfold_mesh.member.enrolment.join_client import join
from meshfold_mesh.node import Node
from meshfold_mesh.node.startup import ALONE_S
from meshfold_mesh.protocol.elections import GROUP_LEADER, GroupName
from meshfold_mesh.protocol.members import INVITE_PUT, MEMBER_RETIRE, PutInvite, RetireMember
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.transport.broker import EmbeddedServer

pytestmark = pytest.mark.slow


async def test_members_have_their_papers_renewed_whoever_leads(tmp_path: Path) -> None:
    async with founded(tmp_path, *NAMES) as machines:
        await machines.lead("hub-2")
        await machines.join("guest")
        guest = parts_of(machines.nodes["guest"]).me.identity
        assert len(machines.control("hub-2").renewal.renewable(guest.node_pub)) == 1
        await machines.stop("hub")
        for leader in NAMES[1:]:
            await machines.lead(leader)
            assert (await parts_of(machines.nodes["guest"]).presence.credentials._ask_keys(WAIT_S)).login


async def test_a_token_outlives_the_voter_that_made_it_and_is_used_once_over_all_voters(
    tmp_path: Path,
) -> None:
    async with founded(tmp_path, *NAMES) as machines:
        token = machines.invite("guest")
        offer = Invites(machines.authority("hub")).offer(token.id)
        async with machines.operator() as operator:
            with pytest.raises(GrantDenied):
                await parts_of(operator).voter_client.ask(INVITE_PUT, PutInvite(offer.invite), WAIT_S)
            await parts_of(operator).voter_client.ask(INVITE_PUT, offer, WAIT_S)
        await machines.stop("hub")
        await machines.lead("hub-2")
        joined = await join(token.encode(), tmp_path / "guest")
        await machines.lead("hub-3")
        with pytest.raises(ConfigError, match="used by another request"):
            await join(token.encode(), tmp_path / "thief")
        # A node whose answer was lost gets the same one from the next leader.
        identity = joined.enrolment().identity
        (joined.path / "member.json").unlink()
        assert (await join(token.encode(), joined.path)).enrolment().identity == identity
        assert all(
            token.secret not in one.value for one in machines.control("hub-3").log.state.values.values()
        )


async def test_revoked_logins_reach_a_restarted_server_from_another_voter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with founded(tmp_path, *NAMES) as machines:
        accounts = machines.authority("hub").accounts
        await machines.join("guest")
        await machines.stop("guest")
        await machines.lead("hub-2")
        async with machines.operator("hub-3") as operator:
            await parts_of(operator).voter_client.ask(MEMBER_RETIRE, RetireMember("guest"), WAIT_S)
        await until(lambda: "logins" in machines.control("hub-3").log.state.values)
        await machines.stop(*NAMES)
        machines.server.stop()
        machines.server = EmbeddedServer.start(tmp_path / "server", accounts)
        await machines.start("hub", "hub-3")
        # A guest that is disconnected while it waits for keys gets no answer.
        # It must start alone, as outside tests.
        monkeypatch.setattr("meshfold_mesh.node.startup.ALONE_S", ALONE_S)
        async with asyncio.timeout(WAIT_S):
            while True:
                try:
                    await machines.start("guest")
                except MeshfoldError as error:
                    if "no longer accepts any login" in str(error):
                        break
                else:
                    # The server did not know yet, and has thrown it out during its start.
                    await machines.stop("guest")


@pytest.mark.parametrize("voters", [NAMES[:1], NAMES], ids=["one voter", "three voters"])
async def test_a_command_that_the_server_disconnects_says_that_its_node_was_retired(
    tmp_path: Path, voters: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with founded(tmp_path, *voters) as machines, machines.operator() as operator:
        await machines.join("guest")
        await machines.stop("guest")
        with pytest.raises(GrantDenied, match="it was retired"):
            async with Node("guest", machines.context("guest"), quiet=True) as guest:
                await parts_of(operator).voter_client.ask(MEMBER_RETIRE, RetireMember("guest"), WAIT_S)
                await until(lambda: not parts_of(guest).connection.transport.connected)
                monkeypatch.setattr("meshfold_mesh.rpc.voter_client.ASK_S_MAX", 0.1)
                await parts_of(guest).voter_client.ask(GROUP_LEADER, GroupName(GROUP))


def test_carried_folders_are_made_once_and_each_has_its_own_issuer(tmp_path: Path) -> None:
    made = init_mesh(tmp_path / "m", LOCK, mesh="plant", voters=NAMES, url="nats://127.0.0.1:4222")
    assert [path.name for path in made.voter_folders] == list(NAMES[1:])
    issuers = [
        AuthorityFolder.open(path / "authority").issuer for path in (tmp_path / "m", *made.voter_folders)
    ]
    assert len({one.certificate.identity_pub for one in issuers}) == 3
    for path in made.voter_folders:
        assert MemberFolder.open(path).file.voters == made.context.voters
        assert all(one.stat().st_mode & 0o077 == 0 for one in path.rglob("*") if one.is_file())
        shutil.rmtree(path)
    again = init_mesh(
        tmp_path / "m", LOCK, mesh="plant", voters=NAMES, url="nats://127.0.0.1:4222", if_missing=True
    )
    assert again.context.voters == made.context.voters and not again.voter_folders
    for voters in (NAMES[:1], ("hub", "hub-2", "other")):
        with pytest.raises(ConfigError, match="holds the mesh"):
            init_mesh(tmp_path / "m", LOCK, mesh="plant", voters=voters, url="nats://x:1", if_missing=True)
