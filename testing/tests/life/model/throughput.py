"""A part of property 1: a backlog uses most of a slow connection,
and its node keeps its voter and its server meanwhile.
"""

from collections.abc import Iterator
from typing import Final

from testing.tests.life.model.history import History, SlowConnection
from testing.tests.life.model.violation import Violation

UTILISATION_MIN: Final = 0.7
#: Seconds for the node's start.
START_S: Final = 5.0


def due_at(slow: SlowConnection) -> float:
    """Return when the backlog has to be handled."""
    return slow.begin + START_S + slow.size_bytes / (UTILISATION_MIN * slow.bytes_per_s)


def check_throughput(history: History) -> Iterator[Violation]:
    for slow in history.slow_connections:
        due = due_at(slow)
        handled = {row.reading for row in history.handled if row.consumer == slow.consumer and row.at <= due}
        if slow.end > due and slow.last not in handled:
            detail = (
                f"{slow.size_bytes} bytes at {slow.bytes_per_s} B/s took more than {due - slow.begin:.0f} s"
            )
            yield Violation("backlog too slow", slow.consumer, detail)
        if slow.losses:
            yield Violation("starved by a backlog", slow.consumer, slow.losses[0])
