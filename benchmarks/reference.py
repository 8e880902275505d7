"""The reference and the runner.

The reference is a list of three lambdas applied to n floats.
Machines differ and share their cores, so absolute measurements drift by a factor of two where ratios hold.
"""

import statistics
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from time import perf_counter
from typing import Any

__all__ = ("ROOT", "Case", "Measurement", "Result", "reference", "run_cases", "run_measurements")

#: Other processes start in this folder, where they can import the benchmarks.
ROOT = Path(__file__).resolve().parent.parent
REFERENCE_ITEMS = 150_000
QUICK_DIVISOR = 20


def reference(items: int = REFERENCE_ITEMS, clock: Callable[[], float] = perf_counter) -> float:
    """Items per second of the plain-Python chain of three lambdas."""
    chain: list[Callable[[float], float]] = [lambda x: x + 1.0, lambda x: x * 2.0, lambda x: x - 1.0]
    begin = clock()
    for i in range(items):
        x = float(i)
        for step in chain:
            x = step(x)
    return items / (clock() - begin)


#: Of the servers of all benchmarks, also those of peers, so that the results depend little on the disk.
#: `durable.py` measures `always`.
SYNC_INTERVAL = "1s"


@dataclass(frozen=True)
class Case:
    """One thing measured: `run(n)` does it n times and returns the rate per second."""

    name: str
    unit: str
    items: int
    run: Callable[[int], float]
    #: what it is compared with in the same run, by name
    peers: dict[str, Callable[[int], float]] = field(default_factory=dict[str, Callable[[int], float]])
    #: the clock that `run` uses, so that the reference uses it, too
    clock: Callable[[], float] = perf_counter


@dataclass(frozen=True)
class Measurement:
    """One thing that should stay small: `run(quick)` measures it once."""

    name: str
    unit: str
    #: not above this
    wanted: float
    run: Callable[[bool], float]


@dataclass
class Result:
    """What a case gave: median, minimum and maximum of the rate, and the median ratio to the reference.

    A measurement that should stay small has no reference, and says what it should not exceed.
    """

    case: str
    unit: str
    value: float
    min: float
    max: float
    ratio: dict[str, float]
    runs: int
    peer: dict[str, float] = field(default_factory=dict[str, float])
    wanted: float | None = None

    @classmethod
    def at_most(cls, case: str, unit: str, values: list[float], wanted: float) -> Result:
        """The result of a measurement that should stay small."""
        middle, low, high = (round(pick(values), 3) for pick in (statistics.median, min, max))
        return cls(case, unit, middle, low, high, {}, len(values), wanted=wanted)

    def document(self) -> dict[str, Any]:
        """The result as JSON."""
        return asdict(self)


def run_cases(cases: Iterable[Case], *, quick: bool = False, runs: int = 5) -> list[Result]:
    """Measure each case `runs` times (once with `quick`, a twentieth of the size),
    reference before and after.
    """
    results: list[Result] = []
    for case in cases:
        items = max(1, case.items // QUICK_DIVISOR) if quick else case.items
        values: list[float] = []
        peers: dict[str, list[tuple[float, float]]] = {name: [] for name in ("reference", *case.peers)}
        for _ in range(1 if quick else runs):
            before = reference(REFERENCE_ITEMS // (5 if quick else 1), case.clock)
            value = case.run(items)
            for name, run in case.peers.items():
                # The case again after its peer: what drifts in between does not count for either.
                rate = run(items)
                peers[name].append((rate, (value + case.run(items)) / 2 / rate))
            after = reference(REFERENCE_ITEMS // (5 if quick else 1), case.clock)
            values.append(value)
            rate = (before + after) / 2
            peers["reference"].append((rate, value / rate))
        peer = {name: round(statistics.median(row[0] for row in rows), 1) for name, rows in peers.items()}
        ratio = {name: round(statistics.median(row[1] for row in rows), 4) for name, rows in peers.items()}
        middle, low, high = (round(pick(values), 1) for pick in (statistics.median, min, max))
        results.append(Result(case.name, case.unit, middle, low, high, ratio, len(values), peer))
    return results


def run_measurements(
    measurements: Iterable[Measurement], *, quick: bool = False, runs: int = 3
) -> list[Result]:
    """Take each measurement `runs` times, once with `quick`."""
    results: list[Result] = []
    for measurement in measurements:
        values = [measurement.run(quick) for _ in range(1 if quick else runs)]
        results.append(Result.at_most(measurement.name, measurement.unit, values, measurement.wanted))
    return results
