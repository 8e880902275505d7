"""An alarm for silence clears, in a pipeline of a node and in a gateway file."""

import pytest

import meshfold as mf

pytestmark = pytest.mark.slow

KWH = mf.route("{meter}/power/kwh", int, retention="1d")
SILENT = mf.route("office/power/silent", bool, retention="1d")
FILE = """
format = "meshfold-network/1"
name = "alarms"
connections = [{ source = "kwh", sink = "quiet.in" }, { source = "quiet.out", sink = "silent" }]
routes.kwh = { address = "{meter}/power/kwh", schema = "int", retention = "1d" }
routes.silent = { address = "office/power/silent", schema = "bool", retention = "1d" }
actors.quiet = { use = "watchdog", config = { seconds = 30, state = true } }
"""


async def office(node, stop):
    node.pipe(KWH).silent_after("30s", state=True).into(SILENT)


@pytest.mark.parametrize("is_file", [False, True])
async def test_a_silence_ends_with_a_value_or_a_retirement(simulated_mesh, tmp_path, is_file):
    async def send(rounds, *meters):
        for _ in range(rounds):
            for meter in meters:
                await meter.publish(KWH.of(meter.name), 1, until="broker")
            await mesh.advance(10)

    async def retire(meter):
        await mesh.stop(meter)
        await mesh.command(f"node retire {meter.name}")

    mesh = simulated_mesh
    (file := tmp_path / "gateway.toml").write_text(FILE)
    _, *meters = await mesh.start(
        ("office", file if is_file else office), "steady", "back", "dead", "removed"
    )
    steady, back, dead, removed = meters
    await send(1, *meters)
    await retire(removed)
    await send(4, steady)
    mesh.kill("office")
    await mesh.restart("office")
    await send(1, steady, back)
    await retire(dead)
    await send(2, steady, back)
    events = await steady.history(SILENT)
    assert {
        meter.name: [event.value for event in events if event.device == meter.name] for meter in meters
    } == {
        "steady": [False],
        "back": [False, True, False],
        "dead": [False, True, False],
        "removed": [False],
    }
