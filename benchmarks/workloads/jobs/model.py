"""The records of the two jobs, and what both systems have in common: the case, the schedule and the check."""

import asyncio
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, Final, Literal

from benchmarks.workloads.bench import on_the_beat, until
from benchmarks.workloads.kiln import Reading

__all__ = ("LIMIT", "WINDOW_MS", "Case", "Checker", "Margin", "Producer", "Summary", "celsius")

WINDOW_MS: Final = 10_000
#: The limit that the join finds for every machine.
LIMIT: Final = 900.0
#: The records in one call of a producer that sends as fast as it can.
BULK_RECORDS: Final = 1000


@dataclass
class Summary:
    """The result of the window."""

    count: int
    mean: float


@dataclass
class Margin:
    """The result of the join."""

    machine: str
    celsius: float
    margin: float


@dataclass(frozen=True)
class Case:
    """One measurement."""

    job: Literal["window", "join"]
    #: events a second, or 0 for as fast as possible
    rate: int
    machines: int = 1000
    #: whether each machine is a producer with a connection of its own
    is_fleet: bool = False
    #: the windows of event time that are measured, after one that is not
    windows: int = 1
    partitions: int | None = None
    workers: int = 1
    #: whether the broker syncs each write, as it does by default
    is_strict: bool = False

    @property
    def window_events(self) -> int:
        """The events in one window."""
        return (self.rate or 4 * self.machines) * WINDOW_MS // 1000


def celsius(number: int) -> float:
    """Return the temperature in a reading."""
    return 850 + number * 7 % 400 / 10


class Producer(ABC):
    """Creates its records before the measurement, and then sends them on schedule."""

    case: Case
    start_ms: int

    def prepare(self, first: int, end: int) -> None:
        """Create the records with some numbers."""
        case = self.case
        numbers = range(first, end)
        self.keys = [f"m-{number % case.machines}" for number in numbers]
        self.times_ms = [self.start_ms + number * WINDOW_MS // case.window_events for number in numbers]
        self.records = [
            Reading(
                key, n // 500, celsius(n), 1 + n % 97 / 100, 1400 + n % 53, 12.5, "running", door_open=False
            )
            for key, n in zip(self.keys, numbers, strict=True)
        ]

    async def send(self, rate: int) -> None:
        """Send the records: a fleet one at a time, and a single producer those that are due every 10 ms."""
        step = 1 if self.case.is_fleet else rate // 100 if rate else BULK_RECORDS
        parts = [slice(first, first + step) for first in range(0, len(self.records), step)]
        hertz = rate / step if rate else 1e9
        await on_the_beat(hertz, len(parts) / hertz, lambda turn: self.send_part(parts[turn], rate))
        await self.flush()

    @abstractmethod
    def send_part(self, part: slice, rate: int) -> object:
        """Send some of the records. It may be async."""

    @abstractmethod
    async def flush(self) -> None:
        """Wait until all records are safe."""


class Checker:
    """Adds up the results, so that they can be compared with the input."""

    count = 0
    total = 0.0

    def add(self, result: dict[str, Any]) -> None:
        """Count a `Summary` or a `Margin`."""
        count = result.get("count", 1)
        self.count += count
        self.total += count * result["mean"] if "mean" in result else LIMIT - result["margin"]

    async def reach(self, count: int) -> tuple[int, float]:
        """Return the count and the sum of the temperatures, once the results cover so many readings."""
        await until(lambda: self.count >= count, 90)
        await asyncio.sleep(0)
        return self.count, self.total
