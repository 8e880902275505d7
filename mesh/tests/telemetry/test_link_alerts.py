"""The alerts for links, in Prometheus, on the metrics of a simulated link that goes through its faults."""

import json
import os
import shutil
import subprocess
from pathlib import Path
from unittest import mock

import pytest

from mesh.tests.support.storing import COUNTS, store
from meshfold.testing import SimulatedMesh, simulate
from meshfold_mesh.telemetry.metrics import render

RULES = Path(__file__).parents[3] / "helm/meshfold/monitoring/alerts.yaml"
#: The value of each series about links.
Scrape = dict[str, str]

pytestmark = pytest.mark.slow


async def scrape(mesh: SimulatedMesh) -> Scrape:
    node = mesh.node("link-1")
    assert node is not None
    lines = render([await node.diagnostics.report()]).decode().splitlines()
    return {line.split()[0]: line.split()[1] for line in lines if line.startswith("meshfold_link_")}


async def faults(mesh: SimulatedMesh) -> dict[str, Scrape]:
    """Return a scrape for each state of a link."""
    centre = await mesh.add_site("centre")
    edge = await mesh.start("edge")
    await mesh.link(centre, routes=["edge/>"], options='offline_max = "1m"')
    bridge = edge.bridge.share(COUNTS.with_options(retention="1m"))
    await store(edge, bridge, [1])
    await bridge.reached("replicated", 60)
    scrapes = {"well": await scrape(mesh), "down": {}}
    with mesh.disconnect("relay"):
        await mesh.advance(45)
        scrapes["quiet"] = await scrape(mesh)
        await mesh.advance(45)
        scrapes["offline"] = await scrape(mesh)

    with mock.patch("meshfold_mesh.sites.fleet.open_journal", side_effect=OSError("the disk is broken")):
        await mesh.restart("link-1")
        await store(edge, bridge, [2, 3])
        await mesh.advance(120)
        scrapes["stopped"] = await scrape(mesh)
        (raised,) = (await mesh.command("status --exceptions --node link-1 --json")).json["nodes"]["link-1"]
        assert raised["source"] == "the link to centre" and "the disk is broken" in raised["traceback"]
    await store(edge, bridge, [4])
    await mesh.advance(30)
    scrapes["has lost"] = await scrape(mesh)

    await centre.apply(f'[links.{mesh.name}]\naccepts = ["other/>"]')
    await mesh.advance(15)
    await store(edge, bridge, [5])
    await mesh.advance(30)
    scrapes["blocked"] = await scrape(mesh)
    return scrapes


#: States that last five minutes each, and the alerts that fire at the end.
COURSES = [
    (["well"] * 4, []),
    (["well", "quiet", "quiet", "quiet"], []),
    (["well", "offline"], ["SiteOffline"]),
    (["well", "offline", "well"], []),
    (["well", "stopped"], []),
    (["well", "stopped", "stopped", "stopped"], ["LinkBlocked"]),
    (["has lost", "blocked", "blocked", "blocked"], ["LinkBlocked"]),
    (["has lost", "stopped", "blocked", "stopped"], ["LinkBlocked"]),
    (["well", "has lost"], ["LinkLosesEvents"]),
    (["well", "has lost", "has lost", "has lost"], []),
    # Events expire while the link's node is down, or before the first scrape.
    (["well", "down", "down", "down", "has lost"], ["LinkLosesEvents"]),
    (["down", "has lost"], ["LinkLosesEvents"]),
    # An old loss is no new one.
    (["has lost", "has lost", "has lost", "stopped", "has lost"], []),
    (["has lost", "down", "down", "down", "has lost"], []),
]


def case_of(scrapes: list[Scrape], alerts: list[str]) -> dict[str, object]:
    names = sorted({name for scrape in scrapes for name in scrape})
    values = {
        name: " ".join(scrape.get(name, "stale") for scrape in scrapes for _ in range(5)) for name in names
    }
    firing = 'count by (alertname) (ALERTS{alertstate="firing",site="centre"})'
    expected = [{"labels": f'{{alertname="Meshfold{alert}"}}', "value": 1} for alert in alerts]
    return {
        "interval": "1m",
        "input_series": [{"series": name, "values": values[name]} for name in names],
        "promql_expr_test": [
            {"expr": firing, "eval_time": f"{5 * len(scrapes) - 1}m", "exp_samples": expected}
        ],
    }


def test_the_alerts_for_links_fire_for_each_fault_and_only_then(tmp_path: Path) -> None:
    if shutil.which("promtool") is None and not os.environ.get("CI"):
        pytest.skip("promtool was not found: install Prometheus")
    scrapes = simulate(faults)
    cases = [
        {"name": ", ".join(states), **case_of([scrapes[state] for state in states], alerts)}
        for states, alerts in COURSES
    ]
    (tmp_path / "test.yaml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": cases}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yaml"], check=True)
