"""When a grant expires and no other covers its permissions, its keys are rotated,
and its logins and consumers end.
"""

import asyncio
import contextlib
import os
import threading
import time
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.expiring_grants import ended, guest_of, outsider_of, rotations
from mesh.tests.support.logins import authority_of, client_of, joined, refused
from mesh.tests.support.node_parts import control_of, parts_of, services_of
from mesh.tests.support.storing import COUNTS, READING, collect, eventually, store, values
from mesh.tests.support.voting import NAMES, Voters
from mesh.tests.support.waiting import WAIT_S, until
from mesh.tests.support.wrong_clocks import DAY_S, set_clock, start_with
from meshfold.core import Schema, route
from meshfold.core.errors import KeyMissing, NoQuorum
from meshfold.mesh import Node
from meshfold.security import Capability, Grant
from meshfold_core.model.registry import Action
from meshfold_mesh.base.files import write_private
from meshfold_mesh.member.enrolment import MemberFolder
from meshfold_mesh.member.enrolment.authority_folder import AuthorityFolder
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.presence import credentials
from meshfold_mesh.protocol.grants import GRANT_ISSUE, GRANT_REVOKE, IssueGrant, RevokeGrant
from meshfold_mesh.protocol.store import DURABLE_FOLLOW, FollowRoutes, StreamOffset
from meshfold_mesh.rules.links import CARRYING
from meshfold_mesh.transport import NatsTransport
from meshfold_mesh.voter.grants.grant_expiry import ENDED
from meshfold_mesh.voter.policy.policy_rules import loses_permissions, lost_paths
from meshfold_security import Authority, Issuer

pytestmark = pytest.mark.slow

#: The grants of these tests last so long, and have expired at the second time. In seconds.
VALID_S = 600
LATER_S = 660
LEVEL = route("edge", "tank", "level", schema=Schema.int())
EDGE = ("read", "logical", "edge")
BELOW_EDGE = "read.logical.edge.>"


@pytest.fixture(autouse=True)
def clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nodes have clocks that a test can set, and voters look for expired grants often."""
    start_with(monkeypatch, ())
    monkeypatch.setattr("meshfold_mesh.voter.voter_services.EXPIRY_S", 0.02)


def members_epoch(voter: Node) -> int:
    return control_of(voter).policy_store.tree.store.members()[-1][0]


async def issue(
    mesh: LocalMesh,
    operator: Node,
    node_pub: bytes,
    pattern: str,
    actions: Action = READING,
    seconds: int = VALID_S,
) -> Grant:
    grant = authority_of(mesh).issuer.issue_grant(
        node_pub,
        (Capability(actions, pattern),),
        not_after_ms=(int(time.time()) + seconds) * 1000,
        depth_left=1,
    )
    await parts_of(operator).voter_client.ask(GRANT_ISSUE, IssueGrant(grant.raw), WAIT_S)
    return grant


async def server_knows(voter: Node, grant: Grant) -> None:
    """Wait until a voter has told the server of an expired grant."""
    await ended(voter, grant)
    revoker: Any = services_of(voter).login_revoker
    await until(lambda: revoker.pushed and revoker._pushed and revoker._spared is None)


async def cut_off(voter: Node, grant: Grant, client: NatsTransport) -> None:
    """Check that the client's login is refused once the server knows of an expired grant."""
    await server_knows(voter, grant)
    assert await refused(client)


def login_of(folder: MemberFolder) -> str:
    return (folder.path / "login.jwt").read_text()


@pytest.mark.parametrize("pattern", [LEVEL.address, BELOW_EDGE, ">"])
@pytest.mark.real_server("one test of this feature uses a real server")
async def test_the_keys_of_an_expired_grant_open_no_new_events(
    mesh: LocalMesh, tmp_path: Path, pattern: str
) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator, mesh.node("edge") as edge:
        folder = await joined(mesh, tmp_path / "guest")
        grant = await issue(mesh, operator, folder.keys.node_pub, pattern)
        async with guest_of(folder) as guest:
            kept = parts_of(guest).sealing.keyring
        await edge.bridge.share(LEVEL).ready(WAIT_S)
        reader = await hub.bridge.read(LEVEL).ready(WAIT_S)
        owner = parts_of(edge)
        before = owner.sealing.keyring.key_for("d", LEVEL.addr, owner.me.clock.now_ms())[2]
        kept.key_at("d", LEVEL.addr, before)

        for node in (edge, operator, hub):
            set_clock(node, LATER_S)
        await ended(hub, grant)
        await until(
            lambda: owner.sealing.keyring.epochs.vector(LEVEL.addr.tokens, owner.me.clock.now_ms()) != before
        )
        kept.set_epochs(owner.sealing.keyring.epochs, 1, owner.me.clock.now_ms())
        with pytest.raises(KeyMissing):
            kept.key_for("d", LEVEL.addr, owner.me.clock.now_ms())
        assert members_epoch(hub) == 1
        edge.bridge.graph.publish(LEVEL, 1)
        await until(lambda: reader.counters["delivered"] == 1)


async def test_an_expired_owner_is_cut_off_stays_a_member_and_can_get_a_new_grant(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credentials, "GRANTLESS_S", 0.05)
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest")
        grant = await issue(mesh, operator, folder.keys.node_pub, LEVEL.address, Action.OWN)
        async with guest_of(folder) as guest:
            parts = parts_of(guest)
            stolen = login_of(folder)
            assert not await refused(client_of(mesh, folder, stolen))
            for node in (guest, operator, hub):
                set_clock(node, LATER_S)
            await cut_off(hub, grant, client_of(mesh, folder, stolen))
            await until(lambda: parts.connection.transport.narrow and not parts.me.grants)
            assert not control_of(hub).policy_store.record.revoked

            again = await issue(mesh, operator, folder.keys.node_pub, LEVEL.address, Action.OWN, DAY_S)
            await until(
                lambda: list(parts.me.grants) == [again.hash] and not parts.connection.transport.narrow
            )
            await guest.bridge.share(LEVEL).ready(WAIT_S)


@pytest.mark.real_server("the server's own permissions")
async def test_keys_end_before_logins_and_are_rotated_once(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.voter.grants.grant_expiry.LOGIN_DELAY_MS", 1000 * LATER_S)
    async with mesh.node("hub") as hub:
        folder = await joined(mesh, tmp_path / "guest")
        async with mesh.node("operator") as operator:
            grant = await issue(mesh, operator, folder.keys.node_pub, BELOW_EDGE)
        async with guest_of(folder):
            stolen = login_of(folder)
        set_clock(hub, LATER_S)
        await until(lambda: rotations(hub))
        assert not await refused(client_of(mesh, folder, stolen))
        set_clock(hub, 2 * LATER_S)
        await cut_off(hub, grant, client_of(mesh, folder, stolen))
        assert rotations(hub) == [(EDGE, 1)]


async def test_a_holder_goes_on_with_its_other_grants_and_forgets_the_expired_one(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.voter.grants.login_revoker.LEAD_S", 0.1)
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest", (int(READING), COUNTS.address))
        lent = await issue(mesh, operator, folder.keys.node_pub, LEVEL.address, Action.WRITE_REQUEST)
        async with guest_of(folder) as guest:
            parts = parts_of(guest)
            stolen = login_of(folder)
            for node in (guest, operator, hub):
                set_clock(node, LATER_S)
            await cut_off(hub, lent, client_of(mesh, folder, stolen))
            await until(lambda: lent not in folder.enrolment().grants and lent.hash not in parts.me.grants)
            await until(
                lambda: parts.connection.transport.connected and not parts.connection.transport.narrow
            )
            assert len(parts.me.grants) == 1
        assert rotations(hub) == [], "the grant gave no key"
        assert members_epoch(hub) == 0


async def test_a_grant_that_another_covers_ends_without_any_effect(mesh: LocalMesh, tmp_path: Path) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest")
        grant = await issue(mesh, operator, folder.keys.node_pub, LEVEL.address)
        covering = [
            await issue(mesh, operator, folder.keys.node_pub, BELOW_EDGE, action, 2 * LATER_S)
            for action in (Action.META_READ, Action.PAYLOAD_OPEN)
        ]
        record = control_of(hub).policy_store.record
        set_clock(hub, LATER_S)
        await ended(hub, grant)
        assert control_of(hub).policy_store.record == record
        assert not authority_of(mesh).revokes_logins

        set_clock(hub, 3 * LATER_S)
        await ended(hub, *covering)
        assert rotations(hub) == [(EDGE, 1)]


async def test_grants_that_expired_without_a_voter_cause_one_rotation_and_none_at_the_next_start(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub"), mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest")
        grants = [
            await issue(mesh, operator, node_pub, pattern)
            for node_pub in (folder.keys.node_pub, outsider_of(mesh))
            for pattern in (LEVEL.address, BELOW_EDGE)
        ]
        async with guest_of(folder):
            stolen = login_of(folder)
    for _ in range(2):
        start_with(monkeypatch, (LATER_S,))
        async with mesh.node("hub") as hub:
            await ended(hub, *grants)
            await services_of(hub).grant_expiry.end_expired()
            assert rotations(hub) == [(EDGE, 1)]
            assert members_epoch(hub) == 1
            await cut_off(hub, grants[0], client_of(mesh, folder, stolen))


async def test_the_next_leader_finishes_an_end_without_a_second_rotation(
    three: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise NoQuorum("the leader fails after the rotation", group="")

    voters = Voters(three)
    await voters.start(*NAMES)
    try:
        await voters.lead("hub")
        folder = await joined(three, tmp_path / "guest")
        async with three.node("operator") as operator:
            grant = await issue(three, operator, folder.keys.node_pub, BELOW_EDGE)
        async with guest_of(folder):
            stolen = login_of(folder)
        monkeypatch.setattr(services_of(voters.nodes["hub"]).login_revoker, "end_logins", fail)
        for node in voters.nodes.values():
            set_clock(node, LATER_S)
        await until(lambda: any(map(rotations, voters.nodes.values())))
        await voters.stop("hub")
        leader = voters.nodes[await voters.leader()]
        await ended(leader, grant)
        assert rotations(leader) == [(EDGE, 1)]
        await cut_off(leader, grant, client_of(three, folder, stolen))
    finally:
        await voters.stop(*voters.nodes)


async def test_a_delegated_grant_that_was_only_shown_in_passing_is_ended_too(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest", (int(READING), COUNTS.address))
        giver = parts_of(operator).me.keys
        parent = await issue(mesh, operator, giver.node_pub, BELOW_EDGE, READING | Action.DELEGATE, DAY_S)
        passed_on = parent.attenuate(
            giver,
            folder.keys.node_pub,
            (Capability(READING, LEVEL.address),),
            not_after_ms=(int(time.time()) + VALID_S) * 1000,
        )
        # As after a heartbeat: the voter knows the grant, but the query for keys does not name it.
        parts_of(hub).trust.add_grants(folder.enrolment().identity, [passed_on.raw])
        async with guest_of(folder) as guest:
            parts_of(guest).sealing.keyring.key_for("d", LEVEL.addr)
        set_clock(hub, LATER_S)
        await ended(hub, passed_on)
        assert rotations(hub) == [(LEVEL.addr.tokens, 1)]


async def test_a_shreddable_route_below_an_expired_prefix_gets_new_keys(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        await control_of(hub).policy_store.make_shreddable([LEVEL.addr])
        grant = await issue(mesh, operator, outsider_of(mesh), BELOW_EDGE)
        set_clock(hub, LATER_S)
        await ended(hub, grant)
        assert rotations(hub)[-2:] == [(EDGE, 1), (LEVEL.addr.tokens, 2)]


async def test_a_grant_that_a_wrong_clock_ended_is_ended_again_at_its_time(
    mesh: LocalMesh, tmp_path: Path
) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        folder = await joined(mesh, tmp_path / "guest")
        grant = await issue(mesh, operator, folder.keys.node_pub, BELOW_EDGE)
        set_clock(hub, DAY_S)
        await server_knows(hub, grant)
        set_clock(hub, 0)
        await until(lambda: ENDED + grant.hash.hex() not in control_of(hub).log.state.values)
        async with guest_of(folder):
            stolen = login_of(folder)
        assert not await refused(client_of(mesh, folder, stolen))
        set_clock(hub, LATER_S)
        await ended(hub, grant)
        assert rotations(hub)[-1] == (EDGE, 2)
        await cut_off(hub, grant, client_of(mesh, folder, stolen))


async def test_the_grant_of_a_node_that_is_switched_off_needs_no_rotation_beside_the_weekly_one(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mesh.node("hub") as hub:
        await until(lambda: "first-epoch" in control_of(hub).log.state.values)
        folder = await joined(mesh, tmp_path / "guest", (int(READING), ">"))
    start_with(monkeypatch, (25 * DAY_S,))
    async with mesh.node("hub") as hub:
        await until(lambda: rotations(hub))
        set_clock(hub, 31 * DAY_S)
        await ended(hub, *folder.enrolment().grants)
        assert rotations(hub) == [((), 1)]
        assert members_epoch(hub) == 0


async def test_the_age_of_the_root_key_counts_over_restarts_of_the_voter(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    epochs: list[int] = []
    for day in (0, 6, 12, 18, 24):
        start_with(monkeypatch, (day * DAY_S,))
        async with mesh.node("hub") as hub:
            await services_of(hub).keys._rotate_due()
            epochs.append(control_of(hub).policy_store.record.epochs.timeline(())[-1][1][0])
    assert epochs == [0, 0, 1, 1, 2]


async def follow(mesh: LocalMesh, folder: MemberFolder, guest: Node) -> NatsTransport:
    """Have a consumer of `COUNTS` deliver to a client with the login that can only ask the voters."""
    listener = client_of(mesh, folder, (folder.path / "narrow.jwt").read_text())
    await listener.connect()
    parts = parts_of(guest)
    token = os.urandom(16).hex()
    await listener.subscribe(
        f"{parts.connection.subjects.inbox(parts.me.identity.tag)}.{token}", lambda message: None
    )
    await listener.barrier()
    query = FollowRoutes([COUNTS.address], token, StreamOffset(), since_ns=0)
    await parts_of(guest).voter_client.ask(DURABLE_FOLLOW, query, WAIT_S)
    return listener


async def readers_at(voter: Node) -> set[bytes]:
    """The tags of the nodes that have consumers."""
    handlers: Any = services_of(voter).store
    stream = handlers._streams.named("default").stream
    return {stream.reader_of(name) for name in await stream.consumers(await stream.find())}


@pytest.mark.parametrize("end", ["expires", "is revoked", "expires without a voter"])
async def test_consumers_end_with_their_grant_and_those_of_others_stay(
    mesh: LocalMesh, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    async with mesh.node("hub") as hub, mesh.node("operator") as operator, mesh.node("edge") as edge:
        shared = edge.bridge.share(COUNTS)
        await store(edge, shared, [1])
        await issue(mesh, operator, outsider_of(mesh), COUNTS.address, seconds=DAY_S)
        folder = await joined(mesh, tmp_path / "guest")
        grant = await issue(mesh, operator, folder.keys.node_pub, COUNTS.address)
        async with guest_of(folder) as guest:
            listener = await follow(mesh, folder, guest)
        async with contextlib.AsyncExitStack() as stack, mesh.node("outsider", granted=False) as other:
            events = collect(other)
            await other.bridge.read(COUNTS, since="first").ready(WAIT_S)
            await eventually(lambda: values(events) == [1])
            try:
                assert grant.tag in await readers_at(hub)
                if end == "is revoked":
                    await operator.admin.query(GRANT_REVOKE, RevokeGrant(grant.hash.hex()), node="hub")
                elif end == "expires":
                    for node in (other, edge, operator, hub):
                        set_clock(node, LATER_S)
                else:
                    await hub.__aexit__(None, None, None)
                    start_with(monkeypatch, (LATER_S,))
                    hub = await stack.enter_async_context(mesh.node("hub"))
                async with asyncio.timeout(WAIT_S):
                    while grant.tag in (readers := await readers_at(hub)):
                        pass
                assert parts_of(other).me.identity.tag in readers
            finally:
                await listener.close()


def grant_of(*capabilities: Capability) -> Grant:
    issuer = Issuer.generate(Authority.generate(bytes(16)), not_before_ms=0, not_after_ms=1)
    return issuer.issue_grant(issuer.certificate.grant_pub, capabilities, not_after_ms=1)


def test_only_the_permissions_and_keys_that_no_remaining_grant_gives_are_lost() -> None:
    reading = grant_of(Capability(READING, BELOW_EDGE))
    narrower = grant_of(Capability(READING, LEVEL.address))
    metadata = grant_of(Capability(Action.META_READ, ">"))
    owning = grant_of(Capability(Action.OWN, BELOW_EDGE))
    assert not loses_permissions(narrower, [reading])
    assert lost_paths(narrower, [reading]) == []
    for remaining in (narrower, metadata):
        assert loses_permissions(reading, [remaining])
        assert lost_paths(reading, [remaining]) == [EDGE]
    assert loses_permissions(reading, [owning])
    assert lost_paths(reading, [owning]) == [], "an owner has every key"
    assert lost_paths(owning, [reading]) == [EDGE]


def test_the_keys_that_a_link_passed_to_another_site_are_lost_with_its_grant() -> None:
    capabilities = Capability(Action.REPLAY_READ, BELOW_EDGE), CARRYING
    link = grant_of(*capabilities)
    assert lost_paths(link, [grant_of(Capability(Action.REPLAY_READ, ">"))]) == [EDGE]
    assert lost_paths(link, [grant_of(*capabilities)]) == []


@pytest.mark.real_server("the server's own permissions")
async def test_a_login_that_is_signed_meanwhile_does_not_undo_a_revocation(
    mesh: LocalMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = authority_of(mesh)
    authority.revoke_logins(frozenset(), {}, 0)
    reading = threading.Thread(target=vars(AuthorityFolder)["_read_revoked"], args=(authority,))

    def write_after_reading(path: Path, data: bytes) -> None:
        if path.name == "revoked.json":
            reading.start()
            reading.join(0.2)
        write_private(path, data)

    monkeypatch.setattr(f"{AuthorityFolder.__module__}.write_private", write_after_reading)
    authority.revoke_logins(frozenset(), {bytes(32): 5}, 0)
    reading.join()
    assert bytes(32).hex().encode() in authority.dump_revoked()
