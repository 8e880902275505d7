"""`status` warns of a consumer whose input no node, rule or link declares."""

import re

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

RULES = """
[roles.office]
reads = [">"]
[roles.press]
publishes = ["plant/line/load", "hall/>"]
[roles.truck]
publishes = ["{self}/engine/fuel"]
[nodes]
office = ["office"]
press = ["press"]
truck = ["truck-*"]
"""


def stored(name: str) -> mf.Route[int]:
    return mf.route(name, int, retention="1d")


async def ignore(value: int) -> None:
    pass


async def warned(mesh: SimulatedMesh) -> set[str]:
    """Return the consumers that `status` warns of after a while."""
    await mesh.advance("70s")
    status = await mesh.status()
    assert not status.problems
    return set(re.findall(r"the consumer (\S+) reads", str(status.warnings)))


async def test_each_kind_of_consumer_is_named_until_it_closes_or_its_input_is_declared(
    simulated_mesh: SimulatedMesh,
) -> None:
    press, office, offline = await simulated_mesh.start("press", "office", "offline")
    load = stored("press/line/load")
    live = mf.route("press/line/live", int)
    own = mf.route("office/line/own", int)
    await offline.bridge.share(stored("offline/line/quiet")).ready()
    await offline.publish(mf.route("offline/line/live", int), 1)
    await simulated_mesh.advance(3)
    await simulated_mesh.stop(offline)
    office.on(stored("offline/line/quiet"), name="quiet")(ignore)
    office.on(mf.route("offline/line/live", int), name="offline")(ignore)
    office.on(own, name="own")(ignore)
    office.bridge.graph.publish(own, 1)
    office.on(load, name="handler")(ignore)
    office.pipe(load).into(stored("office/line/copy"), name="pipeline")
    office.queue("queue", load)
    office.pipe(live).into(mf.route("office/line/live", int), name="live-pipeline")
    handler = office.on(live, name="live")(ignore)
    assert await warned(simulated_mesh) == {"handler", "pipeline", "queue", "live", "live-pipeline"}
    press.bridge.share(load)
    await handler.close()
    assert await warned(simulated_mesh) == {"live-pipeline"}


@pytest.mark.mesh(rules=RULES)
async def test_a_rule_declares_a_route_whose_producer_has_never_run(simulated_mesh: SimulatedMesh) -> None:
    press, office = await simulated_mesh.start("press", "office")
    await press.publish(stored("hall/door-1/opened"), 1)
    inputs = {
        "named": "plant/line/load",
        "rare": "hall/door-1/alarms",
        "numbered": "hall/door-2/opened",
        "truck": "truck-7/engine/fuel",
        "fleet": "{truck}/engine/fuel",
        "wrong-stream": "plant/line/lod",
        "wrong-below-wildcard": "hall/door-1/opend",
        "wrong-truck": "truk-7/engine/fuel",
        "wrong-fleet": "{truck}/engin/fuel",
    }
    for name, route in inputs.items():
        office.on(stored(route), name=name)(ignore)
    assert await warned(simulated_mesh) == {name for name in inputs if name.startswith("wrong")}


@pytest.mark.soak_variants
@pytest.mark.parametrize("options", ["", 'accepts = ["engine/main/*", "engine/main/rare"]'])
async def test_a_link_declares_what_it_has_received_or_accepts_by_name(
    simulated_mesh: SimulatedMesh, options: str
) -> None:
    ship = await simulated_mesh.add_site("ship")
    await simulated_mesh.link(ship, back=["engine/main/fuel", "engine/main/quiet"], options=options)
    engine = await ship.start("engine")
    office = await simulated_mesh.start("office")
    fuel, quiet, rare, unsent = (stored(f"engine/main/{name}") for name in ("fuel", "quiet", "rare", "oil"))
    await engine.publish(fuel, 1)
    await engine.publish(unsent, 1)
    engine.bridge.share(quiet)
    inputs = {
        "received": fuel.at_site("ship"),
        "all-sites": fuel.at_site("*"),
        "quiet": quiet.at_site("ship"),
        "named" if options else "wrong-name": rare.at_site("ship"),
        "wrong-site": rare.at_site("shp"),
        "wrong-sends": unsent.at_site("ship"),
        "wrong-local": fuel,
    }
    for name, route in inputs.items():
        office.on(route, name=name)(ignore)
    assert await warned(simulated_mesh) == {name for name in inputs if name.startswith("wrong")}


@pytest.mark.parametrize("longer", ["400d", "36500d", "forever"])
async def test_a_consumer_that_declares_a_longer_retention_is_named_until_that_applies(
    simulated_mesh: SimulatedMesh, longer: str
) -> None:
    mesh = simulated_mesh
    meter, office = await mesh.start("meter", "office")
    power = stored("meter/power/wh")
    await meter.publish(power, 5, until="broker")
    office.on(power.with_options(retention="1h"), name="alarms")(ignore)
    office.on(power.with_options(retention=longer), name="bills")(ignore)
    await mesh.advance(10)
    (warning,) = (await mesh.status()).warnings
    assert f'bills declares meter/power/wh with retention="{longer}"' in str(warning)
    await mesh.command(f"route retention meter/power/wh --for {longer} --yes")
    await mesh.advance(40)
    assert not (await mesh.status()).warnings
    meter = await mesh.restart("meter")
    await meter.publish(power.with_options(retention=longer), 6, until="broker")
    await mesh.skip("3d")
    assert (await office.history(power)).values == [5, 6]
