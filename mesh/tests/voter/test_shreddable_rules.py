"""Only the rules make a route shreddable."""

from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import control_of, parts_of
from mesh.tests.support.shreddable import rules_for
from meshfold.core.errors import ConfigError, WiringError
from meshfold.testing import CommandFailed, SimulatedMesh
from meshfold_connectors.file_source import FileSource
from meshfold_mesh.rules import parse_rules
from meshfold_mesh.voter.policy.shreddable_upgrade import list_shreddable_routes

FUEL = mf.route("engine/fuel/used", int, retention="30d")
CREW = mf.route("engine/crew/names", str, retention="30d")


def test_a_program_cannot_make_a_route_shreddable() -> None:
    options: dict[str, Any] = {"shreddable": True}
    with pytest.raises(TypeError, match="shreddable"):
        mf.route("engine/fuel/used", int, **options)


@pytest.mark.parametrize(
    ("routes", "error"),
    [
        (["*/crew/names"], "is a pattern"),
        (["{self}/crew/names"], "is a pattern"),
        (["engine/crew/names@oslo"], "another site"),
        (["engine/crew"], "rules.toml:2"),
        ([f"engine/crew/{number}" for number in range(513)], "maximum is 512"),
    ],
)
def test_an_invalid_table_is_rejected(routes: list[str], error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        parse_rules(f"[shreddable]\nroutes = {routes}")


@pytest.mark.slow
async def test_a_route_that_a_link_sends_cannot_become_shreddable(simulated_mesh: SimulatedMesh) -> None:
    ship = simulated_mesh
    harbour = await ship.add_site("harbour")
    await ship.apply(rules_for(CREW))
    await ship.link(harbour, routes=["engine/>"])
    with pytest.raises(CommandFailed, match="the link harbour sends it"):
        await ship.apply(rules_for(CREW, FUEL))
    assert "does not send engine/crew/names" in (await ship.apply(f"{rules_for(CREW)}# again")).out
    engine = await ship.start("engine")
    office = await harbour.start("office")
    await engine.publish(CREW, "Ada", until="broker")
    await engine.publish(FUEL, 1, until="broker")
    await ship.advance("20s")
    assert [event.value for event in await office.history(FUEL.at_site(ship.name))] == [1]
    assert not await office.history(CREW.at_site(ship.name))


@pytest.mark.slow
async def test_a_route_stays_shreddable_and_its_earlier_events_stay_readable(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    engine, office = await mesh.start("engine", "office")
    await engine.publish(CREW, "before", until="broker")
    assert "becomes shreddable permanently" in (await mesh.apply(rules_for(CREW))).out
    with pytest.raises(CommandFailed, match='add "engine/crew/names"'):
        await mesh.apply("[roles]")
    await engine.publish(CREW, "shredded", until="broker")
    await mesh.command(f"key shred {CREW.text} 1", check=False)
    await mesh.advance(15)
    await engine.publish(CREW, "after", until="broker")
    assert [event.value for event in await office.history(CREW)] == ["before", "after"]


@pytest.mark.slow
async def test_a_node_rejects_what_shredding_would_not_reach(simulated_mesh: SimulatedMesh) -> None:
    await simulated_mesh.apply(rules_for(CREW))
    engine = await simulated_mesh.start("engine")
    with pytest.raises(WiringError, match="omit local="):
        engine.bridge.share(CREW.with_options(local=True))
    with pytest.raises(WiringError, match='add "engine/crew/names-refused"'):
        engine.source("names", FileSource(simulated_mesh.folder("engine"), pattern="*.log"), into=CREW)


@pytest.mark.slow
@pytest.mark.parametrize("rules", ["", "[roles.office]\nbudgets.shreddable_routes = 100"])
async def test_the_upgrade_lists_the_routes_that_writers_have_made_shreddable(
    simulated_mesh: SimulatedMesh, rules: str
) -> None:
    mesh = simulated_mesh
    if rules:
        await mesh.apply(rules)
    hub = mesh.node("hub")
    assert hub is not None
    control = control_of(hub)
    await hub._reply(control.policy_store.make_shreddable([CREW.addr, FUEL.addr]))
    for _ in range(2):
        await hub._reply(list_shreddable_routes(control.rules, control.policy_store.record.epochs, "hub", 0))
    assert control.rules.revision.revision == 1 + bool(rules)
    assert control.rules.current.shreddable == (CREW.addr, FUEL.addr)
    assert control.rules.revision.text.startswith(rules)
    engine = await mesh.start("engine")
    assert parts_of(engine).trust.is_shreddable(CREW)
    await mesh.apply(control.rules.revision.text)
