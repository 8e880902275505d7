"""Runs the gateway files of docs/recipes/devices.md with the samples of that page."""

import re
from pathlib import Path

import pytest

from connectors.tests.support.real_peers import Mosquitto
from connectors.tests.support.simulated_modbus import SimulatedModbus
from meshfold.actors import Effects
from meshfold_connectors.conformance.harness import WAIT_S, until
from meshfold_connectors.gateway.plan import GatewayEnvironment, Plan
from meshfold_connectors.gateway.probe import ProbeResult, probe
from meshfold_ops.cli.gateways import probe_lines

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs/recipes/devices.md"


def recipe(title: str) -> list[str]:
    """Return the file, the samples and the readings."""
    return re.findall(r"```\w+\n(.*?)```", PAGE.read_text().partition(f"## {title}\n")[2], re.DOTALL)[:3]


async def probed(text: str, url: str) -> ProbeResult:
    # The samples have fixed dates.
    text = re.sub("config.url = .*", f'config.url = "{url}"\nbehind_max = false', text)
    plan = Plan(Path("gateway.toml"), text.encode(), GatewayEnvironment(Effects(), enforces=False))
    assert not plan.errors
    (result,) = await probe(plan, WAIT_S)
    assert (result.error, result.warnings) == ("", [])
    return result


@pytest.mark.parametrize("title", ["Tasmota", "Zigbee2MQTT", "Shelly", "The Things Stack"])
async def test_an_mqtt_recipe(title: str, broker: Mosquitto) -> None:
    text, samples, readings = recipe(title)
    await broker.start()
    for topic, payload in (line.split(" ", 1) for line in samples.splitlines()):
        await broker.publish(topic, [payload.encode()], retain=True)
    lines: list[str] = []

    async def shows_every_message() -> bool:
        lines[:] = probe_lines([await probed(text, broker.url)])
        return all(sample.replace(" ", ": ", 1) in "".join(lines) for sample in samples.splitlines())

    await until(shows_every_message)
    results = [line.strip() for line in lines if line.startswith("  ")]
    assert sorted(line for line in results if not line.startswith("skipped: ")) == readings.splitlines()
    assert any(line.startswith("skipped: ") for line in results)


async def test_the_sunspec_recipe() -> None:
    text, samples, readings = recipe("SunSpec inverter")
    device = SimulatedModbus({})
    for address, *words in (map(int, line.split()) for line in samples.splitlines()):
        device.registers.update(enumerate(words, address))
    async with device.serving() as url:
        lines = probe_lines([await probed(text, url)])
    assert [line.removeprefix("inverter ").partition("  ")[0] for line in lines] == readings.splitlines()
