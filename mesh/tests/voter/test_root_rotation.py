"""A thief has a voter with the root key. After a rotation it has nothing, and honest parties follow."""

import shutil
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.stolen_logins import connects, stolen_logins
from meshfold.core.errors import ConfigError, FrameRejected, GrantDenied, MeshfoldError
from meshfold.testing import SimulatedMesh
from meshfold_mesh.member.enrolment import AuthorityFolder, MemberFolder, RootLock
from meshfold_mesh.member.enrolment.grant_files import save_grants
from meshfold_mesh.member.enrolment.invites import Invites
from meshfold_mesh.member.enrolment.join_client import join
from meshfold_mesh.member.enrolment.voter_state import VoterState
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.tokens import TOKEN_LIST
from meshfold_mesh.rules.verbs import ADMIN
from meshfold_mesh.voter.links.link_handlers import card_of
from meshfold_mesh.voter.links.site_handlers import SiteHandlers
from meshfold_mesh.voter.state.link_registry import LinkRegistry
from meshfold_security import Capability, Identity, Issuer, KeyStore, NodeKeys, voters_hash
from meshfold_security.issuer import EVERYTHING
from meshfold_security.revocations import FormerProducer
from meshfold_security.root_chain import RecoveryKey, RootChain
from meshfold_security.voter_list import Voter, VoterList
from meshfold_testing.programs import BrokerProgram

KWH = mf.route("{meter}/power/kwh", int, retention="90d")
ORDERS = mf.route("office/fleet/orders", str, retention="90d")
FUEL = mf.route("engine/fuel/used", int, retention="90d")
RULES = """
roles.meter = { publishes = ["{self}/power/kwh"], offline_max = "60d" }
roles.office = { reads = ["*/power/kwh", "engine/>@*"], reads_since = 2020-01-01 }
nodes.meter = ["meter-*"]
nodes.office = ["office", "spy"]
"""
URL = "nats://broker:4222"

pytestmark = pytest.mark.slow


def now_ms() -> int:
    return time.time_ns() // 10**6


def running(mesh: SimulatedMesh, name: str) -> mf.Node:
    node = mesh.node(name)
    assert node is not None
    return node


class Thief:
    """Has a copy of a voter's folder, and the root key."""

    def __init__(self, mesh: SimulatedMesh, voter: str, folder: Path) -> None:
        shutil.copytree(mesh.folder(voter), folder, ignore=shutil.ignore_patterns("*.sock"))
        self.folder = folder
        self.authority = AuthorityFolder.open(folder / "authority")
        lock = RootLock.file(mesh.root_key)
        self.logins = stolen_logins(self.authority, lock)
        self.root = self.authority.root(lock)
        self.keys = NodeKeys.generate()
        self.issuer = Issuer.generate(self.root, not_before_ms=now_ms(), not_after_ms=2**62)

    def identity(self) -> Identity:
        keys = self.keys
        return self.root.issue_identity(
            node_pub=keys.node_pub,
            wrap_pub=keys.wrap_pub,
            channel_pub=keys.channel_pub,
            login_pub=keys.login_pub,
            name="thief",
            roles=("node", "voter"),
            not_before_ms=now_ms(),
            not_after_ms=now_ms() + 10**9,
        )

    def voter_list(self) -> VoterState:
        voter = Voter(self.identity(), self.issuer.certificate)
        return VoterState(VoterList.propose(self.root, 2**64 - 1, (), [voter], now_ms()).encode())

    def capture(self, node: mf.Node) -> None:
        """Become the only voter of a node, with a list and a policy that nothing can outrank."""
        parts = parts_of(node)
        parts.trust.known_voters.take(self.voter_list())
        policy = replace(
            parts.trust.policy.record,
            voters=voters_hash(parts.trust.voters),
            policy_epoch=2**31,
            signatures=(),
        )
        signed = replace(policy, signatures=(policy.sign(self.keys),))
        parts.policy_sync.take(signed.encode(), fresh=True)


async def set_recovery_key(mesh: SimulatedMesh) -> Path:
    path = mesh.root_key.with_name("recovery.key")
    digest = (await mesh.command(f"voter recovery-hash {path} --json")).json["hash"]
    await mesh.command(f"voter set-recovery-key {digest} --key-file {mesh.root_key}")
    return path


async def rotate(mesh: SimulatedMesh, voter: str, recovery: Path, since: str) -> dict[str, list[str]]:
    """Follow the manual. The new state directory takes the place of the old one."""
    home = mesh.folder(voter)
    number = len(list(home.parent.glob("old-*")))
    await mesh.stop(voter)
    old = home.rename(home.with_name(f"old-{number}"))
    mesh.root_key.unlink()
    result = await mesh.command(
        f"voter rotate-root --state-dir {old} --into {home} --since {since} --recovery-key-file {recovery}"
        f" --new-recovery-key-file {recovery}.next --new-key-file {mesh.root_key} --yes --json"
    )
    broker = mesh._program("broker")
    assert isinstance(broker, BrokerProgram)
    broker.accounts = AuthorityFolder.open(home / "authority").accounts
    await mesh.restart("broker")
    await mesh.start(voter)
    return dict(result.json)


async def values(node: mf.Node, route: mf.Route[Any]) -> list[object]:
    history = await node.history(route)
    assert not history.gaps
    return [event.value for event in history]


@pytest.mark.mesh(rules=RULES, voters=("v1", "v2", "v3"), grace="7d")
async def test_after_a_rotation_the_thief_has_nothing_and_all_others_follow(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    ship = await mesh.add_site("ship", grace="7d")
    await mesh.link(ship, routes=["office/>"], back=["engine/>"])
    office, *meters = await mesh.start("office", "meter-1", "meter-2", "meter-3")
    engine = await ship.start("engine")
    recovery = await set_recovery_key(mesh)
    for meter in meters:
        await meter.publish(KWH.of(meter.name), 1, until="broker")
    await office.publish(ORDERS, "before", until="broker")
    await engine.publish(FUEL, 1, until="broker")
    await mesh.advance(30)
    fingerprint = parts_of(office).me.mesh_fingerprint

    outage = mesh.disconnect("meter-2")
    await meters[1].publish(KWH.of("meter-2"), 2, until="local")
    thief = Thief(mesh, "v3", tmp_path / "stolen")
    assert [await connects(URL, login) for login in thief.logins] == [True] * 4
    await mesh.start("spy")
    await mesh.stop("spy")
    await mesh.command("token create backdoor --role office --for 3650d")
    thief.capture(meters[2])
    for name in ("link-1", "v2", "v3"):
        await mesh.stop(name)
    plan = await rotate(mesh, "v1", recovery, "20s")
    assert plan["retired"] == ["link-1", "operator", "v1", "v2", "v3"] and plan["unapproved"] == ["spy"]
    listed = (await mesh.command("voter created --since 1m")).out
    assert "the member spy" in listed and "meshfold token revoke backdoor" in listed
    await mesh.command("token revoke backdoor")
    await mesh.start("link-1")

    # Running nodes, a captured one and the linked site follow, and stored events stay readable.
    for meter in (meters[0], meters[2]):
        await meter.publish(KWH.of(meter.name), 2, until="broker", timeout=120)
    await office.publish(ORDERS, "after", until="broker", timeout=120)
    await mesh.advance(60)
    await engine.publish(FUEL, 2, until="broker")
    await office.publish(ORDERS, "with new link keys", until="broker")
    await mesh.advance(30)
    assert await values(engine, ORDERS.at_site(mesh.name)) == ["before", "after", "with new link keys"]
    assert await values(office, FUEL.at_site("ship")) == [1, 2]

    # The thief cannot log in, and so cannot delete the store.
    assert [await connects(URL, login) for login in thief.logins] == [False] * 4
    # It cannot join.
    token = Invites(thief.authority).make(
        mesh=mesh.name, name="thief", roles=("node",), capabilities=(), url=URL, expires_ms=now_ms() + 10**6
    )
    with pytest.raises(MeshfoldError):
        await join(token.encode(), tmp_path / "joined")
    mesh.launch("spy")
    await mesh.advance(30)
    assert any("node approve spy" in line for line in (await mesh.status()).problems)
    await mesh.stop("spy")
    await mesh.command("node retire spy")
    # It can neither grant, nor choose the voters, nor rotate.
    own_key = RecoveryKey(bytes(32))
    chains = (
        RootChain.begin(thief.root, own_key.hash).rotated(own_key, thief.root, own_key.hash),
        thief.authority.issuer.roots.rotated(own_key, thief.root, own_key.hash),
        parts_of(office).trust.directory.trust.chain.rotated(own_key, thief.root, own_key.hash),
    )
    grant = thief.root.issue_grant(
        thief.keys.node_pub, [Capability(EVERYTHING, ">")], not_after_ms=now_ms() + 10**6
    )
    for node in (office, meters[2], running(mesh, "v1")):
        trust = parts_of(node).trust
        with pytest.raises(FrameRejected):
            trust.directory.admit(thief.identity().raw)
        with pytest.raises(FrameRejected):
            trust.book.add(grant, now_ms())
        for roots in (b"", *chains):
            with pytest.raises(FrameRejected):
                trust.known_voters.take(VoterState(thief.voter_list().current, roots=bytes(roots)))
    # It has no key of new events, here or on the link.
    epoch = parts_of(meters[0]).trust.policy.record.epochs.timeline(())[-1][1][0]
    assert not KeyStore.load(next(thief.folder.glob("voter/*/keys"))).has_root(epoch)
    links = LinkRegistry(control_of(running(ship, "hub")).log)
    site = links.site(mesh.name)
    assert site is not None and site.card.fingerprint == fingerprint
    assert site.card != card_of(thief.authority.issuer, "ship")
    assert links.voters_pub(site) != thief.authority.issuer.enrol_key.voucher_pub
    assert links.removed_ns(thief.issuer.trust, thief.issuer.certificate)

    await mesh.skip("30d")
    outage.end()
    await meters[1].publish(KWH.of("meter-2"), 3, until="broker", timeout=120)
    await mesh.restart("meter-1")
    await mesh.advance(60)
    stored = [await values(office, KWH.of(f"meter-{number}")) for number in (1, 2, 3)]
    assert stored == [[1, 2], [1, 2, 3], [1, 2]]
    for own in (mesh, ship):
        status = await own.status()
        assert (status.problems, status.warnings) == ([], [])


@pytest.mark.mesh(rules=RULES)
async def test_a_stopped_node_follows_two_rotations_and_the_mesh_grows_again(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    meter = await mesh.start("meter-1")
    recovery = await set_recovery_key(mesh)
    await meter.publish(KWH.of("meter-1"), 1, until="broker")
    await mesh.stop("meter-1")
    await mesh.advance(10)
    other = (await mesh.command(f"voter recovery-hash {recovery}.other")).out.strip()
    again = await mesh.command(f"voter set-recovery-key {other} --key-file {mesh.root_key}", check=False)
    assert "already has another recovery key" in again.err
    await rotate(mesh, "hub", recovery, "1s")
    await mesh.stop("hub")
    used = await mesh.command(
        f"voter rotate-root --state-dir {mesh.folder('hub')} --into {recovery}.dir --since 1s"
        f" --recovery-key-file {recovery}",
        check=False,
    )
    assert "not the recovery key of the mesh" in used.err
    await rotate(mesh, "hub", Path(f"{recovery}.next"), "1s")

    meter, office, _ = await mesh.start("meter-1", "office", "hub-2")
    await mesh.command(f"voter add hub-2 --key-file {mesh.root_key}")
    await meter.publish(KWH.of("meter-1"), 2, until="broker", timeout=60)
    assert await values(office, KWH.of("meter-1")) == [1, 2]
    ship = await mesh.add_site("ship")
    await mesh.link(ship, routes=["office/>"])
    await office.publish(ORDERS, "sail", until="broker")
    engine = await ship.start("engine")
    await mesh.advance(20)
    assert await values(engine, ORDERS.at_site(mesh.name)) == ["sail"]
    assert (await mesh.status()).problems == []


def forge(issuer: Issuer, folder: Path, name: str) -> None:
    """Give the member in a folder a name, and the grant of an administrator."""
    old = Identity.parse((folder / "identity").read_bytes())
    until_ms = now_ms() + 10**10
    new = issuer.issue_identity(
        node_pub=old.node_pub,
        wrap_pub=old.wrap_pub,
        channel_pub=old.channel_pub,
        login_pub=old.login_pub,
        name=name,
        roles=("node",),
        not_before_ms=now_ms(),
        not_after_ms=until_ms,
    )
    (folder / "identity").write_bytes(new.raw)
    MemberFolder.open(folder).context().save(link=False)
    save_grants(folder, [issuer.issue_grant(new.node_pub, [ADMIN], not_after_ms=until_ms)])


@pytest.mark.mesh(rules=RULES)
async def test_a_thief_cannot_hide_behind_a_name_or_a_grant_that_it_signs(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    await mesh.start("insider", "renamed", "office")
    recovery = await set_recovery_key(mesh)
    await mesh.advance(100)
    issuer = AuthorityFolder.open(mesh.folder("hub") / "authority").issuer
    members = control_of(running(mesh, "hub")).members
    for name, forged in (("insider", "insider"), ("renamed", "printer")):
        await mesh.stop(name)
        forge(issuer, mesh.folder(name), forged)
    await mesh.start("insider")
    with pytest.raises(ConfigError, match="is named renamed"):
        await members.record(Identity.parse((mesh.folder("renamed") / "identity").read_bytes()))
    keys = NodeKeys.generate()
    ghost = issuer.issue_identity(
        node_pub=keys.node_pub,
        wrap_pub=keys.wrap_pub,
        channel_pub=keys.channel_pub,
        login_pub=keys.login_pub,
        name="office~0badc0de",
        roles=("node",),
        not_before_ms=0,
        not_after_ms=now_ms() + 10**10,
    )
    await members.record(ghost)
    assert "grant of insider" in (await mesh.command("voter created --since 1m")).out
    await mesh.stop("insider")

    assert (await rotate(mesh, "hub", recovery, "1m"))["unapproved"] == ["office~0badc0de"]
    control = control_of(running(mesh, "hub"))
    assert control.dormancy.is_dormant(ghost)
    insider = await mesh.start("insider")
    with pytest.raises(GrantDenied):
        await insider.admin.query(TOKEN_LIST, NOTHING)


@pytest.mark.mesh(rules=RULES)
async def test_all_whose_keys_were_in_the_backup_of_any_voter_are_retired(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    mesh._add_node("office", mesh.folder("hub"))
    await mesh.start("office", "meter-1", "hub-2", "hub-3")
    for command in ("add hub-2", "add hub-3", "rm hub-3"):
        await mesh.command(f"voter {command} --key-file {mesh.root_key}")
        await mesh.advance(10)
    recovery = await set_recovery_key(mesh)
    await mesh.advance(60)
    for name in ("office", "hub", "hub-3"):
        await mesh.stop(name)
    plan = await rotate(mesh, "hub-2", recovery, "10s")
    assert [name for name in plan["retired"] if "operator" not in name] == ["hub", "hub-2", "hub-3", "office"]


@pytest.mark.mesh(rules=RULES)
async def test_what_a_thief_has_sent_to_a_device_or_a_site_ends_with_the_rotation(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    ship = await mesh.add_site("ship")
    await mesh.link(ship, routes=["office/>"])
    office = await mesh.start("office")
    await ship.start("engine")
    recovery = await set_recovery_key(mesh)
    await office.publish(ORDERS, "before", until="broker")
    await mesh.advance(60)

    def for_ever(route: str, tag: bytes, epochs: tuple[int, ...]) -> FormerProducer:
        return FormerProducer(route, tag, (2**31,))

    def ordinary_login(authority: AuthorityFolder, member: Identity) -> str:
        return (mesh.folder("office") / "login.jwt").read_text()

    with monkeypatch.context() as stolen:
        stolen.setattr(SiteHandlers, "_still_owns", lambda *_: False)
        stolen.setattr("meshfold_mesh.voter.links.site_handlers.FormerProducer", for_ever)
        stolen.setattr("meshfold_mesh.voter.state.credential_renewal.narrow_login", ordinary_login)
        await mesh.restart("link-1")
        office = await mesh.restart("office")
        await mesh.advance(30)
    await mesh.stop("link-1")
    await rotate(mesh, "hub", recovery, "45s")
    await mesh.start("link-1")
    await mesh.advance(60)
    await office.publish(ORDERS, "after", until="broker", timeout=120)
    await mesh.advance(30)
    assert await values(await ship.restart("engine"), ORDERS.at_site(mesh.name)) == ["before", "after"]
