"""A window and a join, exactly once from broker to broker, beside Quix Streams on Kafka if it is installed.

The records are JSON with eight fields. Only Meshfold encrypts, signs and keeps an outbox. A checker, which is
not measured, compares the count and the sum of the results with those of the input.
"""

import math
import resource
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final, NamedTuple

from benchmarks.workloads.bench import Bench, Comparison, Role
from benchmarks.workloads.jobs import floor, with_meshfold, with_quix
from benchmarks.workloads.jobs.model import WINDOW_MS, Case, celsius

__all__ = (
    "Cost",
    "cost_of",
    "measure_bulk",
    "measure_defaults",
    "measure_fleet",
    "measure_floor",
    "measure_saturation",
    "measure_steady",
    "measure_workers",
)

PEER: Final = "Quix Streams"


class Cost(NamedTuple):
    """What a job has used for each event: CPU time in µs, and bytes."""

    producer: float = 0.0
    broker: float = 0.0
    voter: float = 0.0
    #: the mean of the workers
    worker: float = 0.0
    total: float = 0.0
    #: the TCP payload of all connections of the broker, and the mean of those of the workers
    wire_bytes: float = 0.0
    worker_bytes: float = 0.0


_Start = Callable[[Bench, Case, int], tuple[Role, Role]]


def _started(bench: Bench, case: Case, start: _Start) -> tuple[Role, Role]:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    return start(bench, case, (time.time_ns() // 10**6 // WINDOW_MS - 360) * WINDOW_MS)


def _check(checker: Role, events: int) -> None:
    count, total = checker.call("reach", events)
    if count != events or not math.isclose(total, sum(map(celsius, range(events)))):
        raise AssertionError(f"the results are wrong: they cover {count} of {events} readings")


def cost_of(case: Case, start: _Start = with_meshfold.start) -> Cost:
    """Run a job in one of the systems."""
    # One more event of each machine closes the last window.
    closing = case.machines if case.job == "window" else 0
    warm = case.window_events
    end = warm + case.windows * case.window_events
    with Bench() as bench:
        producer, checker = _started(bench, case, start)
        producer.call("prepare", 0, warm + closing)
        producer.call("send", case.rate)
        _check(checker, warm)
        producer.call("prepare", warm + closing, end + closing)
        with bench.measuring(f"{case.job} at {case.rate}") as usage:
            producer.call("send", case.rate)
            _check(checker, end)
    events = end - warm
    us = {name: seconds / events * 1e6 for name, seconds in usage.processor_s.items() if name != "checker"}
    workers = [name for name in us if name.startswith("worker")]
    return Cost(
        us["plant"],
        us["broker"],
        us.get("hub", 0.0),
        sum(us[name] for name in workers) / len(workers),
        sum(us.values()),
        (usage.network_bytes - usage.client_bytes.get("checker", 0)) / events,
        sum(usage.client_bytes.get(name, 0) for name in workers) / len(workers) / events,
    )


def _both(case: Case) -> tuple[Cost, Cost]:
    return cost_of(case), cost_of(case, with_quix.start) if with_quix.is_installed() else Cost()


def _fleet(*, quick: bool) -> Case:
    devices = 4 if quick else 200
    return Case("window", devices, machines=devices, is_fleet=True, windows=1 if quick else 2)


def _steady(*, quick: bool) -> Case:
    return Case("window", 100, machines=10) if quick else Case("window", 1000)


def measure_fleet(*, quick: bool) -> list[Comparison]:
    """Measure a window over 200 devices that each publish one event a second."""
    ours, theirs = _both(_fleet(quick=quick))
    return [
        Comparison("200 devices: the worker", "µs", ours.worker, PEER, theirs.worker),
        Comparison("200 devices: the voter", "µs", ours.voter),
        Comparison("200 devices: the device", "µs", ours.producer, "Kafka's producer", theirs.producer),
        Comparison("200 devices: the wire", "B", ours.wire_bytes, PEER, theirs.wire_bytes),
        Comparison("200 devices: all processes", "µs", ours.total, PEER, theirs.total),
    ]


def measure_floor(*, quick: bool) -> list[Comparison]:
    """Measure each role beside a program that does only the work that the guarantees need for each entry."""
    fleet = cost_of(_fleet(quick=quick))
    fleet_floor = cost_of(_fleet(quick=quick), floor.start)
    steady = cost_of(_steady(quick=quick))
    steady_floor = cost_of(_steady(quick=quick), floor.start)
    return [
        Comparison("floor, 200 devices: the worker", "µs", fleet.worker, "nats-py", fleet_floor.worker),
        Comparison("floor, 200 devices: the voter", "µs", fleet.voter, "nats-py", fleet_floor.voter),
        Comparison("floor, 1,000/s: the producer", "µs", steady.producer, "nats-py", steady_floor.producer),
    ]


def measure_workers(*, quick: bool) -> list[Comparison]:
    """Measure each of 1, 2 and 4 workers that share the four partitions of that window."""
    costs = {count: cost_of(replace(_fleet(quick=quick), partitions=4, workers=count)) for count in (1, 2, 4)}
    return [
        Comparison(f"200 devices: each of {count} workers", unit, cost[place], "one worker", costs[1][place])
        for count, cost in costs.items()
        for unit, place in (("µs", Cost._fields.index("worker")), ("B", Cost._fields.index("worker_bytes")))
    ]


def _catch_up(case: Case, start: _Start) -> tuple[float, float]:
    """Return the µs for each event of the worker, and of the voter if there is one."""
    step = case.window_events
    with Bench() as bench:
        producer, checker = _started(bench, case, start)

        def send(first: int, end: int) -> None:
            producer.call("prepare", first, end)
            producer.call("send", case.rate)

        send(0, step + case.machines)
        checker.call("reach", step)
        with bench.measuring("a worker catches up") as worker:
            with bench.paused("worker-0"):
                send(step + case.machines, 2 * step + case.machines)
            checker.call("reach", 2 * step)
        worker_us = worker.processor_s["worker-0"] / step * 1e6
        if "hub" not in worker.processor_s:
            return worker_us, 0.0
        with bench.measuring("a voter catches up") as voter:
            with bench.paused("hub"):
                send(2 * step + case.machines, 3 * step + case.machines)
            checker.call("counted", case, 3 * step + case.machines)
    return worker_us, voter.processor_s["hub"] / step * 1e6


def _new_pipeline_us(case: Case) -> float:
    """Return the µs for each event of a worker whose new pipeline finds each in an entry of its own."""
    events = case.windows * case.window_events
    with Bench() as bench:
        producer, checker = _started(bench, replace(case, workers=0), with_meshfold.start)
        producer.call("prepare", 0, events + case.machines)
        producer.call("send_singly")
        worker = bench.member("worker-0", with_meshfold.Worker)
        with bench.measuring("a new pipeline") as usage:
            worker.call("open", case)
            _check(checker, events)
    return usage.processor_s["worker-0"] / events * 1e6


def measure_saturation(*, quick: bool) -> list[Comparison]:
    """Measure the worker and the voter while each catches up with ten seconds of that fleet.

    A new pipeline reads the same records from one route. Quix Streams reads them as it does any backlog.
    """
    case = _fleet(quick=quick)
    worker_us, voter_us = _catch_up(case, with_meshfold.start)
    their_us = _catch_up(case, with_quix.start)[0] if with_quix.is_installed() else 0.0
    new_us = _new_pipeline_us(replace(case, is_fleet=False, windows=1 if quick else 10))
    return [
        Comparison("200 devices: the worker at saturation", "µs", worker_us, PEER, their_us),
        Comparison("a new pipeline over single entries", "µs", new_us, PEER, their_us),
        Comparison("200 devices: the voter at saturation", "µs", voter_us),
    ]


def measure_steady(*, quick: bool) -> list[Comparison]:
    """Measure both jobs with one producer that publishes 1,000 single events a second."""
    window, their_window = _both(_steady(quick=quick))
    case = replace(_steady(quick=quick), job="join")
    join, their_join = _both(case)
    partitioned = cost_of(replace(case, partitions=16))
    return [
        Comparison("1,000/s: the producer", "µs", window.producer, "Kafka's producer", their_window.producer),
        Comparison("window at 1,000/s: all processes", "µs", window.total, PEER, their_window.total),
        Comparison("join at 1,000/s: all processes", "µs", join.total, PEER, their_join.total),
        Comparison("join at 1,000/s: 16 partitions", "µs", partitioned.total, "one partition", join.total),
    ]


def measure_bulk(*, quick: bool) -> list[Comparison]:
    """Measure both jobs with a producer that sends batches as fast as it can."""
    rows: list[Comparison] = []
    for case in (Case("window", 0), Case("join", 0)):
        ours, theirs = _both(replace(case, machines=25) if quick else replace(case, windows=2))
        rows.append(Comparison(f"{case.job} in bulk: all processes", "µs", ours.total, PEER, theirs.total))
    return rows


def measure_defaults(*, quick: bool) -> list[Comparison]:
    """Measure with a broker that syncs each write, the default lease, and a standby."""
    fleet = cost_of(replace(_fleet(quick=quick), is_strict=True, workers=2))
    join = cost_of(replace(_steady(quick=quick), job="join", is_strict=True, workers=2))
    return [
        Comparison("defaults, 200 devices: worker and standby", "µs", 2 * fleet.worker),
        Comparison("defaults, 200 devices: the voter", "µs", fleet.voter),
        Comparison("defaults, 200 devices: all processes", "µs", fleet.total),
        Comparison("defaults, join at 1,000/s: all processes", "µs", join.total),
    ]
