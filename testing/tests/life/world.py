"""`World`: what is outside the mesh and survives its faults:
sensors, a database, and the software that is installed.
"""

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Literal

from meshfold.core.errors import Rejected
from testing.tests.life.model.history import (
    BALANCE,
    BILLING,
    QUEUE,
    STOCK,
    SUMMARIES,
    TOTALS,
    WAREHOUSE,
    Failed,
    Handled,
    History,
)
from testing.tests.life.records import Reading, Result, Version

#: A part of the plant that is no consumer.
CONTROL: Final = "setpoint"
#: The parts that run on the workers, and those of them whose versions may have `failover` or not.
AT_WORKERS: Final = (SUMMARIES, TOTALS, QUEUE, CONTROL, BILLING, STOCK, WAREHOUSE, BALANCE)
MOVABLE: Final = (SUMMARIES, BILLING, WAREHOUSE, BALANCE)
KILNS: Final = ("north", "south", "east", "west")
#: Seconds after which an app looks again, or tries again.
POLL_S: Final = 1.0
#: The error that the plant's own handlers raise on purpose.
OWN_ERROR: Final = "the database is down"
#: What follows it: a file name that is not UTF-8, control characters, and placeholders.
AWKWARD_TEXT: Final = "caf\udce9.csv\r\n\t%s {0}"


@dataclass(frozen=True)
class Release:
    """A version of the plant's software."""

    schema: Version = "first"
    #: 1 sums up a window, 2 takes its maximum
    revision: int = 1
    #: whether the failover pipeline has a second output
    has_alarms: bool = False
    #: whether the failover pipeline also counts the readings in windows of time
    has_counts: bool = False
    #: whether the partitions have a second input
    totals_join: bool = False
    #: changes the partition of a kiln
    key_prefix: str = ""
    #: the consumers without `failover`. Only the first worker declares them
    on_disk: frozenset[str] = frozenset()
    actor_runs: Literal["inline", "thread"] = "inline"
    label_bytes: int = 0
    prefetch: int = 0
    backoff_s: float = 0.25
    retention: str = "7d"
    retention_events: int | None = None


@dataclass(frozen=True)
class Layout:
    """What the plant consists of when it is new."""

    parts: tuple[str, ...]
    voters: int = 3
    gateways: int = 2
    workers: int = 2
    grace: str = "1h"
    release: Release = Release()
    has_neighbours: bool = False


def only(
    *parts: str,
    workers: int = 1,
    grace: str = "1h",
    release: Release | None = None,
) -> Layout:
    """Return the smallest plant that has these parts."""
    has_work = bool(set(AT_WORKERS) & set(parts))
    return Layout(parts, 1, 1, workers if has_work else 0, grace, release or Release())


@dataclass
class Service:
    """Something that a consumer calls."""

    delay_s: float = 0.0
    down: bool = False
    hangs: bool = False
    #: the readings for which it raises
    refuses: set[int] = field(default_factory=set)
    #: how often it raises for each reading before it works
    flaky: int = 0
    #: whether it raises `Rejected`
    rejects: bool = False
    #: whether the aggregate of a window calls it, and not the function before that
    is_in_window: bool = False
    failures: Counter[int] = field(default_factory=Counter[int])

    # The database of a sink.
    offset: bytes = b""
    is_unreachable: bool = False
    loses_answers: bool = False


@dataclass
class World:
    layout: Layout
    random: random.Random
    now: Callable[[], float]
    history: History = field(default_factory=History)
    #: by node. An app looks here when it starts
    releases: dict[str, Release] = field(default_factory=dict)
    #: by the consumer that calls it
    services: dict[str, Service] = field(default_factory=lambda: defaultdict(Service))
    #: seconds for which the failover pipeline's function blocks for each reading
    function_s: float = 0.0
    #: seconds that it takes to install the failover pipeline's operators
    install_s: float = 0.0
    #: by gateway, further readings that it is to publish at once, each as the size of its photo
    bursts: dict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    #: how many limits the office is to publish in all
    limits: int = 1
    requests: int = 0
    #: the number of each reading, by the id of its event
    numbers: dict[str, int] = field(default_factory=dict)

    def check(self, consumer: str, number: int, spoils: Reading | None = None) -> None:
        """Call the service of a consumer for a reading.

        :param spoils: a value that the call changes before it fails
        :raises ConnectionError, Rejected: if the service fails
        """
        service = self.services[consumer]
        if service.down or number in service.refuses or service.failures[number] < service.flaky:
            service.failures[number] += 1
            self.history.failed.append(Failed(self.now(), consumer, number, service.rejects))
            if spoils is not None:
                spoils.weight = 0.0
            error = Rejected if service.rejects else ConnectionError
            raise error(f"{OWN_ERROR} for reading {number}: {AWKWARD_TEXT}")

    def checking(self, consumer: str) -> Callable[[Result], Result]:
        """Return a stage that calls the service for each result."""

        def check(result: Result) -> Result:
            self.check(consumer, result.reading)
            return result

        return check

    async def call_service(self, consumer: str, reading: Reading) -> None:
        """Do for a reading what a handler does outside of the mesh. Raises as `check`."""
        service = self.services[consumer]
        while service.hangs:  # noqa: ASYNC110 - another process ends it
            await asyncio.sleep(POLL_S)
        if service.delay_s:
            await asyncio.sleep(service.delay_s)
        self.check(consumer, reading.number, reading)

    def add_row(self, consumer: str, reading: Reading) -> None:
        self.history.handled.append(Handled(self.now(), consumer, reading.number, reading.grams))
