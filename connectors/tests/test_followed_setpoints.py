"""The events of a route become setpoints. An old one never reaches the device."""

import re
import time

import pytest

import meshfold as mf
from mesh.tests.support.versions import replace, withdraw
from meshfold.testing import CommandFailed

pytestmark = pytest.mark.slow

FILE = """
format = "meshfold-network/1"
name = "line"
connections = [{ source = "wanted", sink = "forward.in" }, { source = "forward.out", sink = "limits" }]
routes.wanted = { address = "site/line/wanted", schema = "float" }
routes.limits = { address = "site/line/limits", schema = "float" }
routes.tags = { address = "site/line/tags", schema = "float" }
actors.forward = { use = "pass" }
sources.office = { use = "mqtt", into = "wanted", config = { url = "mqtt://broker.invalid", topics = ["a"] } }

[sources.plc]
use = "modbus"
into = "tags"
setpoints = "site/line/setpoint"
setpoints_from = { route = "limits", max_age = "30s" }
config = { url = "tcp://plc.invalid", tags = [{ key = "a", holding = 0, type = "int16", writable = true }] }
"""


async def problems(mesh):
    await mesh.advance("3s")
    return " ".join((await mesh.command("status", check=False)).out.split())


async def test_only_the_newest_young_event_of_a_key_is_written(simulated_mesh, tmp_path):
    mesh = simulated_mesh
    (file := tmp_path / "gateway.toml").write_text(FILE)
    lines = re.findall(r"needs the rule (.*)", (await mesh.command(f"network check {file}")).out)
    await mesh.apply("\n".join(["[roles.gateway]", *lines, "[nodes]", 'gateway = ["site"]']))
    await mesh.start(("site", file))
    await mesh.advance("3s")
    office, written = mesh.gateway("site").source("office"), mesh.gateway("site").source("plc").setpoints

    def send(value, age_s=0, key="a"):
        office.send(value, key=key, time=time.time_ns() - age_s * 10**9)

    send(1.0)
    await mesh.until(lambda: written)
    send(-1.0, age_s=10)
    send(-2.0, age_s=40, key="b")
    assert "the setpoint 'b' of plc was not applied: it has arrived too late" in await problems(mesh)
    send(2.0, key="b")
    assert "not applied" not in await problems(mesh)

    await mesh.command("consumer rewind line --yes")
    await mesh.advance("10s")
    assert written == [("a", 1.0), ("b", 2.0)]

    mesh.kill("site")
    for value in (-3.0, -4.0, 3.0):
        send(value)
        await mesh.advance("1s")
    await mesh.restart("site")
    await mesh.advance("10s")
    assert written[2:] == [("a", 3.0)]

    mesh.disconnect("site")
    await mesh.advance("10s")
    send(4.0)
    await mesh.until(lambda: written[3:] == [("a", 4.0)])
    mesh.allow_failures("not applied")


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        (', max_age = "30s"', "", "max_age"),
        ('setpoints = "site/line/setpoint"', "", "needs `setpoints`"),
        ('use = "modbus"', 'use = "modbus"\nfailover = true', "failover"),
        ("site/line/limits", "site/line/setpoint", "routes.limits has the address of these setpoints"),
    ],
)
async def test_a_file_that_would_write_nothing_is_rejected(simulated_mesh, tmp_path, old, new, error):
    (file := tmp_path / "gateway.toml").write_text(FILE.replace(old, new))
    with pytest.raises(CommandFailed, match=error):
        await simulated_mesh.command(f"network check {file}")


async def test_a_device_gets_the_replacement_of_its_newest_setpoint_and_no_withdrawal(
    simulated_mesh, tmp_path
):
    mesh = simulated_mesh
    lines = [line for line in FILE.splitlines() if "wanted" not in line and "forward" not in line]
    (file := tmp_path / "gateway.toml").write_text(
        "\n".join(lines).replace("site/line/limits", "plan/line/limits")
    )
    plan, _ = await mesh.start("plan", ("site", file))
    written = mesh.gateway("site").source("plc").setpoints
    limits = mf.route("plan/line/limits", float, retention="7d")
    events = []
    for value in (1.0, 2.0):
        events.append(await plan.publish(limits, value, key="a"))
        await mesh.advance("3s")
    for event in events:
        replace(plan.bridge.graph, event, event.value + 10)
        await mesh.advance("3s")
    withdraw(plan.bridge.graph, events[1])
    assert "it was withdrawn" in await problems(mesh)
    assert [value for _, value in written] == [1, 2, 12]
    mesh.allow_failures("not applied")
