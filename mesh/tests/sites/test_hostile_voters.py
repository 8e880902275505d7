"""A site whose voters sign anything harms neither the readers nor the voters of the receiving site."""

import contextlib

import pytest
from msgspec import structs

import meshfold as mf
from mesh.tests.support.node_parts import control_of, parts_of
from meshfold.core.errors import WouldBlock
from meshfold.testing import SimulatedMesh
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.links import SignedRevocations
from meshfold_mesh.sites.forwarding import revocations
from meshfold_mesh.sites.link import SiteLink
from meshfold_mesh.sites.messages import Bundle
from meshfold_mesh.sites.state.channel import Channel
from meshfold_mesh.sites.state.journal import LinkJournal
from meshfold_mesh.voter.state.link_registry import LinkRegistry
from meshfold_security import voucher
from meshfold_security.frame import SIGNATURE_BYTES
from meshfold_security.revocations import FormerProducer, Revocations
from meshfold_security.voucher import BOX_BYTES, DOMAIN

pytestmark = pytest.mark.slow

FUEL = mf.route("engine/fuel/used", int, retention="7d")


async def test_a_voucher_for_a_route_with_placeholders_stops_no_reader(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    harbour = simulated_mesh
    ships = [await harbour.add_site(name) for name in ("ship-1", "ship-2")]
    await harbour.link(*ships, back=["engine/>"])
    hostile = ships[0].node("hub")
    assert hostile is not None
    issuer = control_of(hostile).authority.issuer
    pattern = Address.of("{any}", "fuel", "used", layer="internal")
    append = LinkJournal.append

    def append_a_lie(journal: LinkJournal, channel: Channel, bundle: Bundle) -> None:
        statement = voucher._STATEMENT.decode(bundle.voucher[: -BOX_BYTES - SIGNATURE_BYTES])
        if statement.certificate == issuer.certificate.raw:
            body = voucher._STATEMENT.encode(structs.replace(statement, route=pattern.text))
            lie = body + issuer.sign(DOMAIN, body) + bundle.voucher[-BOX_BYTES:]
            bundle = Bundle(bundle.events, lie, bundle.frames)
        append(journal, channel, bundle)

    monkeypatch.setattr(LinkJournal, "append", append_a_lie)
    office = await harbour.start("office")
    sites: list[str | None] = []

    @office.on(FUEL.at_site("*"))
    def note(event: mf.Event[int]) -> None:
        sites.append(event.site)

    for ship in ships:
        engine = await ship.start("engine")
        await engine.publish(FUEL, 1)
        await harbour.advance(10)
    await harbour.until(lambda: sites)
    assert sites == ["ship-2"]
    assert parts_of(office).diagnostics.refusals.rejected["format"]
    assert [event.site for event in await office.history(FUEL.at_site("*"))] == ["ship-2"]


async def test_a_site_cannot_flood_the_voters_with_revocations(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    links: dict[str, SiteLink] = {}
    serve = revocations.CrossingRevocations.serve

    def record_and_serve(crossing: revocations.CrossingRevocations, link: SiteLink) -> None:
        links[link.our_name] = link
        serve(crossing, link)

    monkeypatch.setattr(revocations.CrossingRevocations, "serve", record_and_serve)
    harbour = simulated_mesh
    ships = {name: await harbour.add_site(name) for name in ("ship-1", "ship-2")}
    await harbour.link(*ships.values())
    hub = harbour.node("hub")
    assert hub is not None
    registry = LinkRegistry(control_of(hub).log)

    async def revoke(site: str, number: int) -> None:
        voter, link = ships[site].node("hub"), ships[site].node("link-1")
        assert voter is not None and link is not None
        former = [FormerProducer(FUEL.address, number.to_bytes(8), (1,))]
        signed = SignedRevocations(Revocations.write(control_of(voter).authority.issuer, former))
        await link._reply(links[site].exchange.ask(revocations._REVOKED, signed, 30))

    for number in range(40):
        with contextlib.suppress(WouldBlock):
            await revoke("ship-1", number)
    accepted = len(registry.revoked("ship-1"))
    assert 0 < accepted < 30
    await revoke("ship-2", 0)
    await harbour.advance(11)
    await revoke("ship-1", 40)
    assert (len(registry.revoked("ship-1")), len(registry.revoked("ship-2"))) == (accepted + 1, 1)
    warnings = "\n".join((await harbour.status()).warnings)
    assert "@ship-1" in warnings and "@ship-2" not in warnings
