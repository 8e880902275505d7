"""The template `lookup_join` reads the stored versions of its table first, as the stage does."""

import time

import pytest

import meshfold as mf

pytestmark = pytest.mark.slow

FILE = """
format = "meshfold-network/1"
name = "bill"
connections = [
    { source = "used", sink = "priced.left" },
    { source = "prices", sink = "priced.right" },
    { source = "priced.out", sink = "cost.in" },
    { source = "cost.out", sink = "costs" },
]
routes.used = { address = "site/line/used", schema = "float" }
routes.prices = { address = "site/line/prices", schema = "float" }
routes.costs = { address = "site/line/costs", schema = "float" }
actors.priced = { use = "lookup_join" }
actors.cost = { use = "compute", config = { expression = "left * right" } }
sources.meter = { use = "mqtt", into = "used", config = { url = "mqtt://a.invalid", topics = ["a"] } }
sources.office = { use = "mqtt", into = "prices", config = { url = "mqtt://a.invalid", topics = ["b"] } }
"""


async def test_a_rewind_uses_a_price_that_came_late(simulated_mesh, tmp_path):
    mesh = simulated_mesh
    (file := tmp_path / "gateway.toml").write_text(FILE)
    _, panel = await mesh.start(("site", file), "panel")
    gateway = mesh.gateway("site")
    hour_ago = time.time_ns() - 3600 * 10**9
    for minute in (1, 2, 3):
        gateway.source("meter").send(float(minute), key="a", time=hour_ago + minute * 60 * 10**9)
    await mesh.advance("5s")
    gateway.source("office").send(2.0, key="a", time=hour_ago)
    await mesh.advance("5s")
    await mesh.command("consumer rewind bill --yes")
    await mesh.advance("10s")
    costs = await panel.history(mf.route("site/line/costs", float, retention="7d"))
    assert [event.value for event in costs] == [2, 4, 6]


async def test_a_deleted_row_matches_only_earlier_events(simulated_mesh, tmp_path):
    mesh = simulated_mesh
    nullable = FILE.replace('prices", schema = "float"', 'prices", schema = "float", nullable = true')
    (file := tmp_path / "gateway.toml").write_text(nullable)
    _, panel = await mesh.start(("site", file), "panel")
    gateway = mesh.gateway("site")
    hour_ago = time.time_ns() - 3600 * 10**9
    for minute, price in ((0, 2.0), (2, None), (4, 3.0)):
        gateway.source("office").send(price, key="a", time=hour_ago + minute * 60 * 10**9)
    await mesh.advance("5s")
    for minute in (1, 3, 5):
        gateway.source("meter").send(float(minute), key="a", time=hour_ago + minute * 60 * 10**9)
    await mesh.advance("5s")
    costs = await panel.history(mf.route("site/line/costs", float, retention="7d"))
    assert [event.value for event in costs] == [2, 15]
