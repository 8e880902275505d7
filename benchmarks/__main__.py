"""Run benchmarks: `python -m benchmarks [SUITE] [--quick] [--peers] [--json]`."""

import argparse
import json
import sys
from collections.abc import Callable, Iterable

from benchmarks import (
    actors,
    durable,
    failover,
    fleet,
    growth,
    latency,
    local,
    operators,
    origins,
    seal,
    sites,
    wire,
)
from benchmarks.peers import with_peers
from benchmarks.reference import Case, Result, run_cases, run_measurements
from benchmarks.release_build import require_release_build

__all__ = ("main",)


class Run:
    """The results of the suites that have run, and the peers that are not installed."""

    def __init__(self, *, quick: bool, peers: bool) -> None:
        self.quick = quick
        self.peers = peers
        self.results: list[Result] = []
        self.missing: list[str] = []

    def measure(self, cases: Iterable[Case]) -> None:
        """Measure cases that run in this process, beside other libraries if that was asked for."""
        if self.peers:
            cases, missing = with_peers(list(cases))
            self.missing += [line for line in missing if line not in self.missing]
        self.results += run_cases(cases, quick=self.quick)


def _local(run: Run) -> None:
    run.measure((*local.LOCAL_CASES, *operators.OPERATOR_CASES))
    run.results += run_measurements(growth.GROWTH_MEASUREMENTS, quick=run.quick)


def _origins(run: Run) -> None:
    run.results += run_measurements(origins.ORIGIN_MEASUREMENTS, quick=run.quick)


def _actors(run: Run) -> None:
    run.measure(actors.ACTOR_CASES)
    run.results += run_measurements(actors.ACTOR_MEASUREMENTS, quick=run.quick, runs=1)


def _fleet(run: Run) -> None:
    run.results += fleet.run_fleet(quick=run.quick)


def _seal(run: Run) -> None:
    run.measure(seal.SEAL_CASES)


def _mesh(run: Run) -> None:
    run.results += run_cases(wire.WIRE_CASES, quick=run.quick)
    latencies, missing = latency.run_latency(quick=run.quick, peers=run.peers)
    run.results += latencies
    run.missing += missing
    run.results += failover.run_failover(quick=run.quick)


def _durable(run: Run) -> None:
    run.results += run_cases(durable.durable_cases(peers=run.peers), quick=run.quick, runs=3)
    run.results += run_measurements(durable.DURABLE_MEASUREMENTS, quick=run.quick)


def _sites(run: Run) -> None:
    results, missing = sites.run_sites(quick=run.quick)
    run.results += results
    run.missing += missing


SUITES: dict[str, Callable[[Run], None]] = {
    "local": _local,
    "origins": _origins,
    "actors": _actors,
    "seal": _seal,
    "mesh": _mesh,
    "fleet": _fleet,
    "durable": _durable,
    "sites": _sites,
}


def _line(result: Result) -> str:
    if result.wanted is not None:
        verdict = "" if result.value <= result.wanted else ", and is above it"
        limit = f"at most {result.wanted:g} is wanted{verdict}"
        return f"{result.case:<40} {result.value:>12,.2f} {result.unit:<11} {limit}"
    ratios = ", ".join(f"{ratio:.3f}x {name}" for name, ratio in result.ratio.items())
    return f"{result.case:<40} {result.value:>12,.0f} {result.unit:<11} {ratios}"


def main() -> None:
    """Run the suite that the command line names, and print its results."""
    parser = argparse.ArgumentParser("python -m benchmarks", description="Measure the speed of Meshfold.")
    parser.add_argument("suite", nargs="?", choices=[*SUITES, "all"], default="all")
    parser.add_argument("--quick", action="store_true", help="one short run of each case")
    parser.add_argument(
        "--peers", action="store_true", help="also measure the other libraries that are installed"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON document")
    options = parser.parse_args()
    require_release_build()

    run = Run(quick=options.quick, peers=options.peers)
    for name in SUITES if options.suite == "all" else [options.suite]:
        sys.stderr.write(f"measuring {name}\n")
        SUITES[name](run)

    if options.json:
        document = {"results": [result.document() for result in run.results], "missing": run.missing}
        lines = [json.dumps(document)]
    else:
        lines = [*map(_line, run.results), *run.missing]
    sys.stdout.write("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
