"""The total of an open window, in a pipeline of a node and in a gateway file."""

import pytest

import meshfold as mf

pytestmark = pytest.mark.slow

KWH = mf.route("meter/power/kwh", float, retention="7d")
TOTALS = mf.route("office/power/totals", float, retention="7d")
FILE = """
format = "meshfold-network/1"
name = "bills"
connections = [{ source = "kwh", sink = "day.in" }, { source = "day.out", sink = "totals" }]
routes.kwh = { address = "meter/power/kwh", schema = "float" }
routes.totals = { address = "office/power/totals", schema = "float" }
actors.day = { use = "window", config = { every = "1d", aggregate = "sum", update_every = "1m" } }
"""


async def office(node, stop):
    node.pipe(KWH).calendar_window("1d", aggregate=mf.sum_(), update_every="1m").into(TOTALS)


@pytest.mark.parametrize("is_file", [False, True])
async def test_latest_has_the_open_window_also_after_a_kill(simulated_mesh, tmp_path, is_file):
    async def latest():
        await mesh.advance(70)
        return {
            event.key: (event.value, event.provisional) for event in (await meter.latest(TOTALS)).values()
        }

    mesh = simulated_mesh
    (file := tmp_path / "gateway.toml").write_text(FILE)
    _, meter = await mesh.start(("office", file if is_file else office), "meter")
    updates = []
    meter.on(TOTALS, provisional=True)(updates.append)
    for key in "ab":
        await meter.publish(KWH, 1.0, key=key)
    assert await latest() == {"a": (1, True), "b": (1, True)}
    await meter.publish(KWH, 2.0, key="a")
    await mesh.advance(10)
    mesh.kill("office")
    await mesh.restart("office")
    assert await latest() == {"a": (3, True), "b": (1, True)}
    assert len(updates) == 3
    status = await mesh.status()
    assert not status.problems and not status.warnings
    await mesh.skip("1d")
    await meter.publish(KWH, 4.0, key="a")
    assert await latest() == {"a": (4, True), "b": (1, False)}
    results = [
        (event.value, event.provisional, event.taints) for event in await meter.history(TOTALS, key="a")
    ]
    assert results == [(3, False, []), (4, True, [])]
