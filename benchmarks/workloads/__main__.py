"""Run workloads: `python -m benchmarks.workloads [NAME ...] [--runs 5] [--quick] [--json] [--chart FILE]`."""

import argparse
import json
import os
import re
import sys
import tempfile
from pathlib import Path
from statistics import median
from typing import Final, Protocol

from benchmarks.release_build import require_release_build
from benchmarks.workloads import (
    calls,
    camera,
    catch_up,
    centre,
    corrections,
    devices,
    full_store,
    gateways,
    history,
    http_api,
    jobs,
    large_fleet,
    large_state,
    late_event,
    nexmark,
    plant,
    reading,
    readme,
    short_jobs,
    slow_sensor,
    startup,
)
from benchmarks.workloads.bench import Comparison
from benchmarks.workloads.chart import chart

__all__ = ("WORKLOADS", "main")


class _Workload(Protocol):
    def __call__(self, *, quick: bool) -> list[Comparison]: ...


WORKLOADS: Final[dict[str, _Workload]] = {
    "readme": readme.measure,
    "idle": readme.measure_idle,
    "device": devices.measure_device,
    "producer": devices.measure_producer,
    "gateway-disk": gateways.measure_disk,
    "gateway-traffic": gateways.measure_traffic,
    "modbus": gateways.measure_modbus,
    "mqtt": gateways.measure_mqtt,
    "calls": calls.measure,
    "http-api": http_api.measure,
    "http-page": http_api.measure_pages,
    "queue": short_jobs.measure,
    "startup": startup.measure,
    "large-state": large_state.measure,
    "large-state-turns": large_state.measure_turns,
    "catch-up": catch_up.measure,
    "history": history.measure,
    "reading": reading.measure,
    "late-event": late_event.measure,
    "corrections": corrections.measure,
    "nexmark": nexmark.measure,
    "nexmark-failover": nexmark.measure_failover,
    "fleet": jobs.measure_fleet,
    "fleet-workers": jobs.measure_workers,
    "fleet-saturation": jobs.measure_saturation,
    "full-store": full_store.measure,
    "leader": centre.measure_leader,
    "joined-table": centre.measure_joined_table,
    "large-fleet": large_fleet.measure,
    "floor": jobs.measure_floor,
    "steady": jobs.measure_steady,
    "bulk": jobs.measure_bulk,
    "defaults": jobs.measure_defaults,
    "plant": plant.measure,
    "camera": camera.measure,
    "slow-sensor": slow_sensor.measure,
}
#: These take minutes, and vary little.
RUN_ONCE: Final = (
    "idle",
    "device",
    "gateway-disk",
    "gateway-traffic",
    "slow-sensor",
    "history",
    "full-store",
    "large-fleet",
)


def _medians(name: str, runs: int, *, quick: bool) -> list[Comparison]:
    results: list[list[Comparison]] = []
    for run in range(1 if quick or name in RUN_ONCE else runs):
        sys.stderr.write(f"measuring {name}, run {run + 1}\n")
        results.append(WORKLOADS[name](quick=quick))
    return [
        same[0]._replace(ours=median(run.ours for run in same), theirs=median(run.theirs for run in same))
        for same in zip(*results, strict=True)
    ]


def _line(row: Comparison) -> str:
    line = f"{row.case:<52} {row.ours:>9,.1f} {row.unit:<9}"
    return f"{line} {row.ours / row.theirs:>5.2f}x {row.peer} ({row.theirs:,.1f})" if row.theirs else line


def main() -> None:
    """Run the workloads that the command line names, and print the median of each measurement."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.workloads", description="Measure Meshfold beside peers."
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"all by default: {', '.join(WORKLOADS)}")
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--quick", action="store_true", help="one run at a size that measures nothing")
    parser.add_argument("--json", action="store_true", help="print one JSON document")
    parser.add_argument("--chart", type=Path, metavar="FILE", help="also draw the ratios, as SVG")
    options = parser.parse_args()
    require_release_build()
    if unknown := [name for name in options.names if name not in WORKLOADS]:
        parser.error(f"there is no workload {unknown[0]}")

    rows: list[Comparison] = []
    with tempfile.TemporaryDirectory() as contexts:
        os.environ["MESHFOLD_CONTEXTS"] = contexts
        for name in options.names or WORKLOADS:
            measured = _medians(name, options.runs, quick=options.quick)
            rows += measured
            if not options.json:
                sys.stdout.write("".join(f"{_line(row)}\n" for row in measured))
                sys.stdout.flush()
    if options.json:
        sys.stdout.write(json.dumps([row._asdict() for row in rows]) + "\n")
    if options.chart:
        options.chart.write_text(chart([row for row in rows if not re.match(r"Nexmark q\d", row.case)]))


if __name__ == "__main__":
    main()
