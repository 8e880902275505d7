"""The traffic of the rehearsals, and the model that its results must match.

The app `produce` publishes increasing numbers. The app `count` gives each its ordinal, in a pipeline with
failover. The producer appends what was acknowledged, and the results, to the file that `LEDGER` names.
"""

import asyncio
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Self

import meshfold as mf

RULES = """
[roles.producer]
publishes = ["ledger/test/numbers"]
reads = ["ledger/test/counted"]

[roles.counter]
runs = ["count"]
reads = ["ledger/test/numbers"]
publishes = ["ledger/test/counted"]

[nodes]
producer = ["producer-*"]
counter = ["counter-*"]
"""
INTERVAL_S = 0.05


@dataclass
class Counted:
    """A number, and how many the pipeline had seen with it."""

    number: int
    ordinal: int


NUMBERS = mf.route("ledger/test/numbers", int, retention="1d", retention_bytes=64 << 20)
COUNTED = mf.route("ledger/test/counted", Counted, retention="1d", retention_bytes=64 << 20)


def _append(line: str) -> None:
    with Path(os.environ.get("LEDGER", "ledger")).open("a") as file:
        file.write(f"{line}\n")


async def produce(node: mf.Node, stop: asyncio.Event) -> None:
    """Publish numbers, and record them and their results."""

    @node.on(COUNTED)
    async def record(counted: Counted) -> None:
        _append(f"{counted.number} {counted.ordinal}")

    while not stop.is_set():
        number = time.time_ns() // 1000
        await node.publish(NUMBERS, number, timeout="10m")
        _append(str(number))
        await asyncio.sleep(INTERVAL_S)


async def count(node: mf.Node, stop: asyncio.Event) -> None:
    """Count the numbers."""
    counted = node.pipe(NUMBERS).scan(lambda last, number: Counted(number, last.ordinal + 1), Counted(0, 0))
    counted.into(COUNTED, name="count", failover=True)


class Ledger(NamedTuple):
    """What the producer has recorded. A result that its handler repeated after a crash appears once."""

    acknowledged: list[int]
    results: list[Counted]

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the complete lines of the file."""
        rows = sorted({tuple(map(int, line.split())) for line in text.split("\n")[:-1]})
        return cls(
            [row[0] for row in rows if len(row) == 1], [Counted(*row) for row in rows if len(row) == 2]
        )

    def has_result_after(self, seconds: float) -> bool:
        """Return whether a number that was published after this Unix time has been counted."""
        return bool(self.results) and self.results[-1].number > seconds * 1e6

    def check(self) -> None:
        """Assert that each acknowledged number up to the last result was counted once, and in order."""
        numbers = {result.number for result in self.results}
        lost = [each for each in self.acknowledged if each not in numbers and each < self.results[-1].number]
        assert not lost, f"{len(lost)} of {len(self.acknowledged)} numbers are lost, from {lost[0]}"
        assert len(numbers) == len(self.results), "a number was counted twice"
        for ordinal, result in enumerate(self.results, 1):
            assert result.ordinal == ordinal, f"{result} is result {ordinal}"
