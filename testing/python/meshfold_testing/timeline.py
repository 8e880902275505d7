"""A human-readable record of what happened in a simulation.

The timeline is printed when a test fails, and its digest shows whether two runs were identical.
"""

import contextlib
import hashlib
import re
from collections import deque
from collections.abc import Generator
from pathlib import Path
from typing import Final, NamedTuple

from meshfold_testing.machine.network import Network
from meshfold_testing.machine.scheduler import START_NS

__all__ = ("MeshFailed", "Timeline", "TimelineEntry")

#: Older entries and further failures are only counted.
ENTRIES_MAX: Final = 10_000
FAILURES_MAX: Final = 1_000


class MeshFailed(AssertionError):
    """Raised at the end of a test if the simulated mesh had a failure that the test did not allow.

    A failure is an exception in a handler, a crashed task or an event that is unaccounted for. Call
    `SimulatedMesh.allow_failures` if the test expects it.
    """


class TimelineEntry(NamedTuple):
    """One entry of the timeline."""

    #: simulated seconds since the start
    at_s: float
    #: the name of a machine, or `test`
    who: str
    text: str

    def __str__(self) -> str:
        minutes, seconds = divmod(self.at_s, 60)
        hours, minutes = divmod(int(minutes), 60)
        days, hours = divmod(hours, 24)
        return (
            f"{f'{days}d ' if days else ''}{hours:02}:{minutes:02}:{seconds:06.3f}  {self.who:<12}"
            f" {self.text}"
        )


class Timeline:
    """The history of a simulation, in order.

    It contains process starts and exits, faults, the warnings of all nodes, and the test's own entries.
    """

    def __init__(self, network: Network, folder: Path) -> None:
        #: the newest 10,000
        self.entries: deque[TimelineEntry] = deque(maxlen=ENTRIES_MAX)
        #: the first 1,000 failures that were not allowed
        self.failures: list[TimelineEntry] = []
        #: patterns of the failures that do not fail the test
        self.allowed: list[re.Pattern[str]] = []
        self._network = network
        self._folder = f"{folder}/"
        self._count = 0
        self._warned: set[tuple[str, str]] | None = None
        self._hash = hashlib.sha256()

    def add(self, who: str, text: str) -> TimelineEntry:
        """Record that something happens now."""
        at_s = (self._network.scheduler.now_ns - START_NS) / 1e9
        entry = TimelineEntry(at_s, who, text.replace(self._folder, "").rstrip())
        self.entries.append(entry)
        self._count += 1
        # A traceback names files of this machine, and a value may show its address in memory.
        self._hash.update(re.sub("0x[0-9a-f]+", "", str(entry).partition("\n")[0]).encode())
        return entry

    def add_warning(self, who: str, text: str) -> None:
        """Record a line of a log."""
        kind = (who, re.sub("[0-9]+", "", text))
        if self._warned is None or kind not in self._warned:
            self.add(who, text)
        if self._warned is not None:
            self._warned.add(kind)

    @contextlib.contextmanager
    def without_repeated_warnings(self) -> Generator[None]:
        """Record each kind of warning of a machine only once during the block."""
        self._warned = set()
        try:
            yield
        finally:
            self._warned = None

    def add_failure(self, who: str, text: str) -> None:
        """Record a failure, which fails the test unless it is allowed."""
        entry = self.add(who, text)
        if len(self.failures) < FAILURES_MAX and not self._is_allowed(entry):
            self.failures.append(entry)

    def allow(self, pattern: str) -> None:
        """Allow past and future failures that match a regular expression."""
        self.allowed.append(re.compile(pattern))
        self.failures[:] = [entry for entry in self.failures if not self._is_allowed(entry)]

    def _is_allowed(self, entry: TimelineEntry) -> bool:
        return any(pattern.search(f"{entry.who}: {entry.text}") for pattern in self.allowed)

    def lines(self, last: int = ENTRIES_MAX) -> list[str]:
        """Return the newest entries as text.

        The first line says how many earlier ones are left out, if any.
        """
        lines = [str(entry) for entry in list(self.entries)[-last:]]
        left_out = self._count - len(lines)
        return [f"({left_out} earlier entries)", *lines] if left_out else lines

    def digest(self) -> str:
        """Return a hash of all entries, and of the time and size of everything that the network has carried.

        Two runs of a test with the same seed have the same digest.
        """
        return hashlib.sha256(self._hash.digest() + self._network.hash.digest()).hexdigest()
