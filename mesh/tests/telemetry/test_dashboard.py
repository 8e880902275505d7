"""Prometheus evaluates each query of the dashboard on what the nodes of a mesh export during an incident."""

import time
from pathlib import Path

import pytest

import meshfold as mf
from mesh.tests.telemetry.test_monitoring import DASHBOARD, run_promtool
from meshfold.testing import SimulatedMesh, simulate
from meshfold_mesh.telemetry.metrics import METRIC_SECTIONS, render

pytestmark = pytest.mark.slow

MINUTE = 60 * 10**9
SCRAPE_S = 15
FARES = mf.route("north/taxi/fares", int, retention="30d")
ZONES = mf.route("north/taxi/zones", int, latest=True)
SPEED = mf.route("north/taxi/speed", int)
POSITIONS = mf.route("north/taxi/positions", int, retention="10s")
HOURLY = mf.route("centre/taxi/hourly", int, retention="30d")
#: The value of each series.
Scrape = dict[str, str]

#: The panels that show nothing but zeros before the incident, with what each query shows during it.
INCIDENT = {
    "Open problems": ['{node="centre",severity="warning"}'],
    "Dead letters": ['{consumer="check"}'],
    "Consumer lag in time": ['{consumer="archive"}'],
    "Consumer lag in events": ['{consumer="archive"}'],
    "Late events in total": ['{consumer="hourly"}', '{route="north/taxi/speed"}'],
    "Dropped events in 5 minutes": [
        '{consumer="hourly",reason="expired"}',
        '{consumer="track",type="missed"}',
        '{route="north/taxi/speed",reason="link_loss"}',
        '{route="north/taxi/speed",reason="overflow_oldest"}',
    ],
}


async def scrape(mesh: SimulatedMesh) -> Scrape:
    await mesh.advance(SCRAPE_S)
    series: Scrape = {}
    for name in ("hub", "north", "centre", "office"):
        if (node := mesh.node(name)) is not None:
            page = render([await node.diagnostics.report(*METRIC_SECTIONS)]).decode()
            samples = (line.rsplit(" ", 1) for line in page.splitlines() if not line.startswith("#"))
            series |= {labels.replace("{", f'{{instance="{name}",', 1): value for labels, value in samples}
    return series


async def incident(mesh: SimulatedMesh) -> list[Scrape]:
    """Return two scrapes of a healthy mesh, and two during the incident."""
    north, centre, office = await mesh.start("north", "centre", "office")
    start_ns = (time.time_ns() // (60 * MINUTE) - 10) * 60 * MINUTE

    async def publish(value: int, minute: int, key: str = "known") -> None:
        time_ns = start_ns + minute * MINUTE
        await north.publish(FARES, value, key=key, time=time_ns, until="local")
        await north.publish(POSITIONS, value, until="local")
        await north.publish(SPEED, value, time=time_ns)

    async def check(event: mf.Event[int]) -> None:
        if event.value < 0:
            raise ValueError("a negative fare")

    async def archive(event: mf.Event[int]) -> None:
        pass

    await north.publish(ZONES, 1, key="known", until="broker")
    fares = centre.pipe(FARES).lookup_join(ZONES, mf.value[0])
    fares.tumbling_window("1h", aggregate=mf.sum_()).into(HOURLY, name="hourly")
    centre.on(FARES, name="check", retry=mf.Retry(1))(check)
    centre.on(POSITIONS, name="track")(archive)
    office.on(FARES, name="archive")(archive)
    centre.bridge.read(SPEED)
    centre.bridge.graph.pipe(SPEED).tumbling_window("1h", aggregate=mf.sum_()).observe(lambda _: None)
    unread = centre.bridge.graph.stream(SPEED, capacity=2, overflow="drop_oldest")
    scrapes: list[Scrape] = []
    for minute in (10, 70):
        await publish(1, minute)
        scrapes.append(await scrape(mesh))

    await mesh.stop("office")
    await publish(1, 20)
    await publish(-1, 71)
    await publish(1, 72, "unknown")
    await mesh.advance(1)
    with mesh.disconnect("centre"):
        await mesh.advance(20)
        for _ in range(20):
            await publish(1, 73)
        await mesh.advance(70)
    await mesh.advance(15)
    await publish(1, 74)
    scrapes += [await scrape(mesh) for _ in range(2)]
    unread.close()
    mesh.allow_failures("a negative fare")
    return scrapes


def test_each_query_has_samples_and_the_first_panels_show_the_incident(tmp_path: Path) -> None:
    scrapes = simulate(incident)
    checks: list[dict[str, object]] = []

    def expect(expression: str, number: int, *, has_samples: bool) -> None:
        samples = [{"labels": "{}", "value": 1}] if has_samples else []
        time_s = number * SCRAPE_S
        checks.append({"expr": f"group({expression})", "eval_time": f"{time_s}s", "exp_samples": samples})

    assert INCIDENT.keys() <= {panel["title"] for panel in DASHBOARD["panels"]}
    for panel in DASHBOARD["panels"]:
        for place, target in enumerate(panel["targets"]):
            query = target["expr"]
            for variable in DASHBOARD["templating"]["list"]:
                query = query.replace(f"${variable['name']}", variable["allValue"])
            # The comparison leaves out NaN.
            expect(f"({query}) > -Inf", 3, has_samples=True)
            if panel["title"] in INCIDENT:
                labels = INCIDENT[panel["title"]][place]
                names = ", ".join(label.split("=")[0] for label in labels.strip("{}").split(","))
                expect(f"({query}) > 0", 1, has_samples=False)
                expect(f"({query}) > 0 and on ({names}) absent(nothing{labels})", 3, has_samples=True)
    series = [
        {"series": name, "values": " ".join(scrape.get(name, "stale") for scrape in scrapes)}
        for name in sorted({name for scrape in scrapes for name in scrape})
    ]
    run_promtool(tmp_path, {"interval": f"{SCRAPE_S}s", "input_series": series, "promql_expr_test": checks})
