"""No site, and no other client of the relay, can use up what the honest sites need."""

import asyncio
import os
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.relay_tap import RELAY_URL, RelayTap
from meshfold.testing import SimulatedMesh
from meshfold_core.concurrency.tasks import Subtasks
from meshfold_mesh.protocol.limits import SITE_CALLS
from meshfold_mesh.protocol.link_token import SiteIntroduction, SiteToken
from meshfold_mesh.sites.connection.relay_connection import caller, subject_prefix
from meshfold_mesh.voter.links.link_handlers import LinkHandlers
from meshfold_security.tunnel import KNOCK, LinkKey, Tunnel, write_application

pytestmark = pytest.mark.slow

FUEL = mf.route("engine/fuel/used", int, retention="7d")
BERTH = mf.call("office/port/berth", int, int)


async def flood(tap: RelayTap, messages: Callable[[], Iterable[tuple[str, bytes]]]) -> None:
    while True:
        for message in messages():
            tap.publish(*message)
        await asyncio.sleep(0.5)


async def warnings_of(mesh: SimulatedMesh) -> str:
    return "\n".join((await mesh.status()).warnings)


async def test_replays_and_knocks_stop_neither_a_metered_link_nor_its_next_handshake(
    simulated_mesh: SimulatedMesh,
) -> None:
    harbour = simulated_mesh
    ship = await harbour.add_site("ship-1")
    await harbour.link(ship, back=["engine/>"], options='budget = "400kB/day"')
    tap = await RelayTap().connect()
    for _ in range(6):
        await ship.restart("link-1")
    engine = await ship.start("engine")
    assert len(tap.hellos) >= 6
    knocks = [(subject, KNOCK) for subject in dict(tap.recorded)]
    async with Subtasks() as tasks:
        tasks.start(flood(tap, lambda: tap.hellos + knocks))
        await harbour.advance(80)
        assert len(tap.hellos) < 12
        for site in (ship, harbour):
            await engine.publish(FUEL, 1, until="replicated", timeout="30s")
            await site.restart("link-1")
        await engine.publish(FUEL, 2, until="replicated", timeout="30s")
        assert "replays @ship-1" in await warnings_of(harbour)


async def test_a_removed_site_costs_the_voters_little_and_keeps_no_site_from_joining(
    monkeypatch: pytest.MonkeyPatch, simulated_mesh: SimulatedMesh
) -> None:
    harbour = simulated_mesh
    queries = 0
    admit = LinkHandlers.admit

    async def counted(*arguments: Any) -> Any:
        nonlocal queries
        queries += 1
        return await admit(*arguments)

    monkeypatch.setattr(LinkHandlers, "admit", counted)
    await harbour.restart("hub")
    removed, new = [await harbour.add_site(name) for name in ("ship-1", "ship-2")]
    await harbour.link(removed)
    old_token = SiteToken.parse(harbour.root_key.with_name("ship-1.token").read_text().strip())
    tap = await RelayTap().connect()
    await removed.restart("link-1")
    await harbour.apply(f'[links.ship-1]\nsites = ["ship-*"]\nrelay = "{RELAY_URL}"')
    path = harbour.root_key.with_name("new.token")
    await harbour.command(f"link invite ship-1 --out {path}")
    await harbour.command("link rm ship-1 --yes")

    def with_new_key() -> tuple[str, bytes]:
        key = LinkKey(os.urandom(32))
        card = old_token.card._replace(node_pub=key.sign_pub, tunnel_pub=key.tunnel_pub)
        application = write_application(
            old_token.secret, card, SiteIntroduction(os.urandom(16), "ship-2", b"").encode()
        )
        hello = Tunnel(key, card, old_token.card, joins=True, application=application).call()
        return f"{subject_prefix(old_token.card)}.a.{caller(card)}", hello

    async with Subtasks() as tasks:
        tasks.start(flood(tap, lambda: [tap.hellos[0], with_new_key(), with_new_key()]))
        await harbour.advance(15)
        await new.apply("[links.local]")
        await new.command(f"link join --token-file {path}")
        await new.start("link-1")
        await harbour.until((harbour.folder("link-1") / "links" / "ship-2").exists, 3)
        assert 2 < queries < 16
        assert "@ship-1" in await warnings_of(harbour)


async def test_the_calls_of_one_site_do_not_crowd_out_those_of_another(simulated_mesh: SimulatedMesh) -> None:
    harbour = simulated_mesh
    ships = [await harbour.add_site(name) for name in ("ship-1", "ship-2")]
    await harbour.link(*ships, options='serves = ["office/port/>"]')
    office = await harbour.start("office")
    greedy, honest = [await ship.start("bridge") for ship in ships]

    @office.serve(BERTH, concurrency=2)
    async def berth(number: int) -> int:
        await asyncio.sleep(0.5)
        return number

    call = BERTH.at_site("local")
    assert await greedy.call(call, 0) == 0

    async def call_greedily() -> None:
        await greedy.call(call, 0, timeout="5m")

    async with Subtasks() as tasks:
        for _ in range(270):
            tasks.start(call_greedily())
        await harbour.advance(2)
        assert [await honest.call(call, number, timeout="2s") for number in range(3)] == [0, 1, 2]
        warnings = await warnings_of(harbour)
        assert "@ship-1" in warnings and "@ship-2" not in warnings


async def test_a_site_is_slowed_to_its_rate_of_calls_unless_the_rules_raise_it(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.sites.exchange.SITE_CALLS", replace(SITE_CALLS, amount=2, per_s=2))
    harbour = simulated_mesh
    ship = await harbour.add_site("ship-1")
    serves = 'serves = ["office/port/>"]'
    await harbour.link(ship, options=serves)
    office = await harbour.start("office")
    bridge = await ship.start("bridge")

    @office.serve(BERTH)
    async def berth(number: int) -> int:
        return number

    async def duration_s() -> float:
        await bridge.call(BERTH.at_site("local"), 0)
        began_s = harbour.elapsed_s
        for number in range(10):
            await bridge.call(BERTH.at_site("local"), number)
        return harbour.elapsed_s - began_s

    assert await duration_s() > 4
    assert "@ship-1 has exceeded its budget of 2 calls per second" in await warnings_of(harbour)
    await harbour.apply(f'[links.ship-1]\nrelay = "{RELAY_URL}"\n{serves}\nbudgets.calls = 1000')
    await harbour.advance(5)
    assert await duration_s() < 2
