"""Nothing in the folder of a removed voter leads to a link key or a token that is made after its removal."""

import contextlib
import itertools
import re
import shutil
from pathlib import Path

import pytest

import meshfold as mf
from mesh.tests.support import node_parts
from meshfold.core.errors import ConfigError, FrameRejected, GrantDenied
from meshfold.testing import SimulatedMesh
from meshfold_mesh.durable import Retention
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.invites import Invites
from meshfold_mesh.protocol.link_token import SiteToken
from meshfold_mesh.protocol.links import (
    LINK_PLAN,
    LINK_VOTERS_CHANGED,
    LinkPlanQuery,
    ReportSiteKeys,
)
from meshfold_mesh.protocol.members import INVITE_PUT
from meshfold_mesh.protocol.site_names import mirror_of
from meshfold_mesh.sites.connection.relay_connection import subject_prefix
from meshfold_mesh.sites.messages import Bundle
from meshfold_mesh.sites.relay_client import RelayPlan, with_servers
from meshfold_mesh.sites.state.folder import LinkFolder
from meshfold_mesh.sites.state.journal import open_journal
from meshfold_mesh.sites.state.mirror import wrap
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.policy.invite_log import INVITES
from meshfold_security import unseal_secret
from meshfold_security.endorsement import check_endorsement
from meshfold_security.join import JoinToken
from meshfold_security.site_voters import SiteVoters
from meshfold_security.tunnel import Card, LinkKey
from meshfold_security.voucher import Voucher

ORDERS = mf.route("office/fleet/orders", str, retention="7d")
FUEL = mf.route("engine/fuel/used", int, retention="7d")


class Thief:
    """Has a copy of a voter's folder, and tries each key in it in the place of the enrol key."""

    def __init__(self, folder: Path, copy: Path) -> None:
        shutil.copytree(folder, copy, ignore=shutil.ignore_patterns("*.sock"))
        self.authority = AuthorityFolder.open(copy / "authority")
        self._files = [path.read_bytes() for path in sorted(copy.rglob("*")) if path.is_file()]
        self._keys = [content for content in self._files if len(content) == 32]
        self._issuers = list(map(self.authority.issuer.with_enrol_key, self._keys))

    def has(self, secret: bytes) -> bool:
        return any(secret in content for content in self._files)

    def is_end(self, link: str, card: Card) -> bool:
        seeds = (*self._keys, *(issuer.enrol_key.link_seed(link) for issuer in self._issuers))
        return any(LinkKey(seed).tunnel_pub == card.tunnel_pub for seed in seeds)

    def gets_of_link(self, link: str, token: SiteToken) -> set[str]:
        secrets = [issuer.enrol_key.token_secret(token.id) for issuer in self._issuers]
        public = [issuer.enrol_key.voucher_pub for issuer in self._issuers]
        found = {
            "token": token.secret in secrets or self.has(token.secret),
            "link key": self.is_end(link, token.card),
            "vouchers": check_endorsement(token.endorsement, token.card) in public,
        }
        return {name for name, is_found in found.items() if is_found}

    def opens_invite(self, control: Control, token: JoinToken) -> bool:
        """It is given the present control log, which an administrator can read."""
        sealed = control.log.state.values[INVITES + token.id.hex()].value[16:]
        for issuer in self._issuers:
            with contextlib.suppress(ConfigError):
                return token.secret in unseal_secret(sealed, key=issuer.enrol_key.invites_key())
        return self.has(token.secret)


def control_of(mesh: SimulatedMesh, name: str) -> Control:
    node = mesh.node(name)
    assert node is not None
    return node_parts.control_of(node)


async def invite_site(harbour: SimulatedMesh) -> tuple[Path, SiteToken]:
    path = harbour.root_key.with_name("ships.token")
    path.unlink(missing_ok=True)
    await harbour.command(f"link invite ship-1 --uses 5 --out {path}")
    return path, SiteToken.parse(path.read_text().strip())


async def invite_node(mesh: SimulatedMesh, name: str) -> JoinToken:
    path = mesh.root_key.with_name(f"{name}.token")
    await mesh.command(f"node invite {name} --out {path}")
    await mesh.advance(6)
    return JoinToken.decode(path.read_text())


async def change_voter(mesh: SimulatedMesh, verb: str, name: str) -> None:
    await mesh.command(f"voter {verb} {name} --key-file {mesh.root_key}")


@pytest.mark.slow
async def test_no_secret_of_a_removed_voter_leads_to_a_later_key_or_token(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    mesh = simulated_mesh
    await mesh.apply('[links.ship-1]\nrelay = "nats://relay:4222"')
    await mesh.start("hub-2", "hub-3")
    # The second thief has the key that has followed the first one.
    for name in ("hub-2", "hub-3"):
        await change_voter(mesh, "add", name)
        _, earlier_link = await invite_site(mesh)
        earlier_node = await invite_node(mesh, f"before-{name}")
        thief = Thief(mesh.folder(name), tmp_path / name)
        await change_voter(mesh, "rm", name)
        _, later_link = await invite_site(mesh)
        later_node = await invite_node(mesh, f"after-{name}")

        control = control_of(mesh, "hub")
        assert thief.gets_of_link("ship-1", earlier_link) == {"token", "link key", "vouchers"}
        assert thief.opens_invite(control, earlier_node)
        assert not thief.gets_of_link("ship-1", later_link)
        assert not thief.opens_invite(control, later_node)

    invites = Invites(thief.authority)
    forged = invites.make(mesh="m", name="spy", roles=(), capabilities=(), url="", expires_ms=2**42)
    async with mf.Node.open("operator", state_dir=mesh.folder("hub")) as operator:
        with pytest.raises(GrantDenied):
            await operator.admin.query(INVITE_PUT, invites.offer(forged.id))


async def exposed_links(site: SimulatedMesh) -> list[str]:
    """Return the sites that `status` advises to link again."""
    await site.advance(30)
    found = re.search(r"knows the keys of the links to ([^;]*);", " ".join((await site.status()).warnings))
    return found[1].split(", ") if found else []


def sent_bundles(site: SimulatedMesh, to: str, address: str) -> list[Bundle]:
    with open_journal(LinkFolder(site.folder("link-1"), to).journal) as journal:
        channel = journal.outgoing[address]
        return [journal.bundle(channel, number + 1) for number in range(channel.head.bundles)]


@pytest.mark.slow
async def test_the_removal_of_a_voter_reaches_a_linked_site_after_the_events_that_it_vouched_for(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    harbour = simulated_mesh
    ship = await harbour.add_site("ship-1")
    await harbour.link(ship, routes=["office/>"], back=["engine/>"])
    office, _ = await harbour.start("office", "hub-2")
    engine = await ship.start("engine")
    await change_voter(harbour, "add", "hub-2")
    await harbour.command("control leader control --step-down")
    thief = Thief(harbour.folder("hub-2"), tmp_path / "stolen")
    known_voters = node_parts.parts_of(office).trust.known_voters
    old_list = known_voters.current
    orders: list[str] = []
    fuel: list[int] = []
    engine.on(ORDERS.at_site("local"), name="orders")(lambda order: orders.append(order))
    office.on(FUEL.at_site("ship-1"), name="fuel")(lambda litres: fuel.append(litres))
    await engine.publish(FUEL, 1, time=1, until="replicated")
    with harbour.disconnect("relay"):
        await office.publish(ORDERS, "before", until="broker")
        await harbour.advance(5)
        await change_voter(harbour, "rm", "hub-2")
    await harbour.advance(50)
    await office.publish(ORDERS, "after")
    await engine.publish(FUEL, 2, time=2)
    await harbour.until(lambda: (orders, fuel) == (["before", "after"], [1, 2]))

    for site, other in ((harbour, "ship-1"), (ship, "local")):
        assert await exposed_links(site) == [other]

    # The ship no longer sends keys that the thief can decrypt, or knows already.
    bundles = sent_bundles(ship, "local", FUEL.address)
    before, after = (Voucher.check(bundle.voucher) for bundle in bundles if bundle.events)
    assert [raw for raw, _ in itertools.groupby(bundle.voucher for bundle in bundles)] == [
        before.raw,
        after.raw,
    ]
    stolen = [thief.authority.issuer.enrol_key.voucher_private], mirror_of(FUEL.addr, "ship-1").addr
    assert before.open(*stolen) and before.vector < after.vector
    with pytest.raises(FrameRejected):
        after.open(*stolen)

    # Even with the help of the ship's link node, the thief cannot undo that, or add an event.
    link = ship.node("link-1")
    assert link is not None and old_list is not None and known_voters.current is not None
    earlier, forged = (
        ReportSiteKeys("local", b"", SiteVoters.write(thief.authority.issuer, voters))
        for voters in (old_list, known_voters.current)
    )
    await link.admin.query(LINK_VOTERS_CHANGED, earlier)
    with pytest.raises(FrameRejected):
        await link.admin.query(LINK_VOTERS_CHANGED, forged)
    bundle = sent_bundles(harbour, "ship-1", ORDERS.address)[0]
    assert Voucher.check(bundle.voucher).issuer == thief.authority.issuer.certificate
    log = node_parts.parts_of(link).store.routes.log
    mirror = mirror_of(ORDERS.addr, "local")

    async def inject() -> None:
        await log.declare(mirror, "at_least_once", Retention())
        await log.append(mirror, wrap(1, bundle, payloads=True))

    await link._reply(inject())
    await harbour.until(lambda: node_parts.parts_of(engine).diagnostics.refusals.rejected.get("revoked"))


@pytest.mark.slow
async def test_links_from_before_and_after_a_removal_work_at_another_leader_and_after_a_restore(
    simulated_mesh: SimulatedMesh, tmp_path: Path
) -> None:
    harbour = simulated_mesh
    old, new = [await harbour.add_site(name) for name in ("ship-1", "ship-2")]
    await harbour.link(old, routes=["office/>"], back=["engine/>"])
    await harbour.start("hub-2", "hub-3", "hub-4")
    for name in ("hub-2", "hub-3", "hub-4"):
        await change_voter(harbour, "add", name)
    thief = Thief(harbour.folder("hub-2"), tmp_path / "stolen")
    await harbour.stop("hub-4")
    await change_voter(harbour, "rm", "hub-2")
    await harbour.start("hub-4")
    await harbour.command("control leader control --step-down")
    assert control_of(harbour, "hub-3").leads

    async def join(ship: SimulatedMesh) -> None:
        path, token = await invite_site(harbour)
        assert not thief.gets_of_link("ship-1", token)
        await ship.command(f"link join --token-file {path}")

    rules = (await harbour.command("rules export")).out
    await harbour.apply(rules.replace('["ship-1"]', '["ship-*"]'))
    await new.apply('[links.local]\nsends = ["engine/>"]')
    await join(new)
    await new.start("link-1")
    office = await harbour.start("office")
    engines = [await ship.start("engine") for ship in (old, new)]
    got: list[tuple[str | None, object]] = []

    def rpc(event: mf.Event[object]) -> None:
        got.append((event.site, event.value))

    office.on(FUEL.at_site("*"))(rpc)
    for engine in engines:
        engine.on(ORDERS.at_site("local"))(rpc)

    async def exchange(number: int) -> None:
        await office.publish(ORDERS, f"order {number}")
        for engine in engines:
            await engine.publish(FUEL, number)
        fuel = {("ship-1", number), ("ship-2", number)}
        await harbour.until(lambda: fuel <= set(got) and got.count(("local", f"order {number}")) == 2, "3m")

    await exchange(1)
    assert [await exposed_links(site) for site in (harbour, old, new)] == [["ship-1"], ["local"], []]

    # The voter that was away at the removal has fetched the key, so its backup is complete.
    backup = tmp_path / "backup"
    await harbour.command(f"voter backup {backup} --state-dir {harbour.folder('hub-4')}")
    restored = tmp_path / "restored"
    await harbour.command(
        f"voter restore {backup} --state-dir {restored} --key-file {harbour.root_key} --yes"
    )
    later = control_of(harbour, "hub").policy_store.tree.store.enrol_keys().values()
    assert {path.read_bytes() for path in restored.rglob("enrol-*.key")} > set(later)

    for name in ("hub", "hub-3", "hub-4", "link-1"):
        harbour.kill(name)
    await harbour.command(
        f"voter rebuild --state-dir {harbour.folder('hub')} --key-file {harbour.root_key} --yes"
    )
    await harbour.start("hub")
    link = await harbour.start("link-1")
    await exchange(2)

    # This is how a link from before the removal gets a new key.
    await harbour.command("link rm ship-1 --yes")
    await old.command("link rm local --yes")
    await join(old)
    await exchange(3)
    plan = await link.admin.query(LINK_PLAN, LinkPlanQuery())
    cards = {planned.key_id: planned.card for planned in plan.links}
    assert [thief.is_end("ship-1", cards[site.key_id]) for site in plan.sites] == [False, False]
    assert len(got) == len(set(got)) + 3
    # The rebuild has replaced the voters again, which concerns the link that was not renewed since.
    assert [await exposed_links(site) for site in (harbour, old, new)] == [["ship-2"], [], ["local"]]


def test_one_server_of_a_direct_link_carries_the_sites_of_all_its_keys() -> None:
    cards = [Card(*[bytes([number]) * 32] * 5) for number in range(3)]
    plans = [RelayPlan("ships", key_id, "url", "host:1", cards[key_id], None, True) for key_id in range(2)]
    relayed = RelayPlan("office", 0, "url", "", cards[2], None, True)
    (served,) = [plan.served for plan in with_servers([*plans, relayed]).values() if plan.served]
    assert set(served) == {f"{subject_prefix(card)}.>" for card in cards[:2]}
