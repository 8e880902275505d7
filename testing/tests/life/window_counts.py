"""Records the results of time windows, and waits for those that are due."""

from typing import Final

import meshfold as mf
from meshfold.testing import SimulatedMesh
from testing.tests.life.model.history import History, WindowCounts, WindowUpdate
from testing.tests.life.model.violation import CATCH_UP_S
from testing.tests.life.model.windows import unfinished

#: The key of a count over all devices.
ALL: Final = "all"


def record_update(counts: WindowCounts, event: mf.Event[int]) -> None:
    """Record a stored result. A handler may get the same event again."""
    key = event.device or event.key or ""
    update = WindowUpdate(key, event.time, event.value, not event.provisional, tuple(event.taints))
    counts.updates.setdefault(event.id, update)


async def await_windows(mesh: SimulatedMesh, history: History, counts: WindowCounts, due_ns: int) -> None:
    """Wait until the windows before an event time have their last results, or until those are overdue."""
    counts.due_ns = due_ns
    begun_s = mesh.elapsed_s
    while unfinished(counts) and mesh.elapsed_s < history.deadline(begun_s, CATCH_UP_S):
        await mesh.advance(1)


async def late_events(mesh: SimulatedMesh, consumer: str) -> int:
    rows = (await mesh.command(f"consumer show {consumer} --json")).json["consumers"]
    return sum(row["counters"].get("late", 0) for row in rows)
