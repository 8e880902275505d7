"""The gaps in the input of a consumer, and how `meshfold status` describes them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Annotated, Final

import msgspec

from meshfold_mesh.protocol.call import Count, Record
from meshfold_mesh.protocol.field_types import Name
from meshfold_mesh.protocol.problem import Problem, ProblemKind

__all__ = ("LATE_FIX", "ROUTES_NAMED_MAX", "TaskGaps", "gap_problem", "rewind_command", "time_text")

ROUTES_NAMED_MAX: Final = 4
LATE_FIX: Final = "if their producer publishes out of order, correct its clock or increase `out_of_orderness`"
#: For late events that the consumer has not counted itself.
_UPSTREAM_FIX: Final = (
    "if a pipeline upstream has dropped them, rewind that one instead, which also rewinds this one"
)
#: By cause: what has happened, and what else to do about it.
_CAUSES: Final = {
    "lost": (
        "events expired or were lost before {consumer} had read them",
        "if they expired, increase the retention, or reduce the lag that `meshfold consumer ls` shows",
    ),
    "late": ("events dropped as late, after their results were final", LATE_FIX),
    "late_version": ("a version of a table came after events that it may apply to", ""),
    "dead_letter": ("events became dead letters", "fix their cause first, or a rewind fails for them again"),
    "dropped": ("a stage dropped events without a table row, or beyond `items_max`", ""),
    "state_limit": (
        "results stopped waiting at the limit of their state",
        "increase `state_bytes` or `keys_max`",
    ),
    "source": ("a source lost or rejected readings", ""),
    "clock_step": ("the clock of a producer made a large step", ""),
    "repeat": ("a restore, replacement, failover or full offset may have lost or repeated events", ""),
    "offline": (
        "a producer was silent for longer than results wait",
        "increase its `offline_max`, or retire it",
    ),
    "behind": ("the event times of a producer were further behind than results wait", "check its clock"),
    "retired": ("a producer was retired, and may have had events left to send", ""),
    "kept": (
        "a rewind could not correct results for their late events, because other input of them has expired",
        "",
    ),
    "rebuild": (
        "a state was rebuilt without some of its input",
        "if that input is still stored, a rewind rebuilds the state with it",
    ),
}
#: The causes whose events may be in the store.
_REPAIRABLE: Final = _CAUSES.keys() - {"source", "clock_step", "repeat", "kept", "rebuild"}


class TaskGaps(Record, frozen=True):
    """A summary of the gaps of a task that are neither repaired nor accepted."""

    causes: Annotated[list[Name], msgspec.Meta(max_length=32)]
    routes: Annotated[list[Name], msgspec.Meta(max_length=ROUTES_NAMED_MAX + 1)] = []
    #: the first and the last event time; 0 and None if they are not known
    since_ns: Count = 0
    until_ns: Count | None = None
    #: the time of the rewind that recomputes the results. None if a rewind can repair nothing
    rewind_ns: Count | None = None


def time_text(time_ns: int) -> str:
    """Return a time as commands take it, rounded down to a second."""
    return datetime.fromtimestamp(max(0, time_ns) // 10**9, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def rewind_command(consumer: str, since_ns: int, node: str) -> str:
    """Return the command line that recomputes the results from an event time on.

    :param node: the node that has the checkpoint, or an empty string with failover
    """
    since = f" --since {time_text(since_ns)}" if since_ns > 0 else ""
    return f"meshfold consumer rewind {consumer}{since}" + (f" --node {node}" if node else "")


def gap_problem(
    node: str, consumer: str, tasks: Sequence[TaskGaps], counters: Mapping[str, int], *, failover: bool
) -> Problem:
    """Return the one warning for the tasks of a consumer.

    :param counters: the sums of their counters
    """
    causes = [cause for cause in _CAUSES if any(cause in task.causes for task in tasks)]
    missed = counters.get("missed", 0) - counters.get("recovered", 0)
    counts = {"lost": f" ({missed} missed in total)" * (missed > 0)}
    counts["late"] = f" ({counters['late']} in total)" if counters.get("late") else ""
    what = "; ".join(_CAUSES[cause][0].format(consumer=consumer) + counts.get(cause, "") for cause in causes)
    fixes = [_CAUSES[cause][1] for cause in causes]
    if "late" in causes and not counters.get("late"):
        fixes[causes.index("late")] = _UPSTREAM_FIX
    rewinds = [task.rewind_ns for task in tasks if task.rewind_ns is not None]
    if rewinds and not _REPAIRABLE.isdisjoint(causes):
        command = rewind_command(consumer, min(rewinds), "" if failover else node)
        fixes.append(f"to recompute the results from what is stored, run `{command}`")
    fixes.append("to accept the gaps, run `meshfold route purge --lost`")
    text = f"{node}: the consumer {consumer} has gaps{_where(tasks)}: {what}"
    return Problem(
        ProblemKind.TASKS, node, f"{consumer} gaps", text, "; ".join(filter(None, fixes)), "warning"
    )


def _where(tasks: Sequence[TaskGaps]) -> str:
    routes = sorted({route for task in tasks for route in task.routes})
    text = f" in {', '.join(routes[:ROUTES_NAMED_MAX])}" if routes else ""
    text += " and others" if len(routes) > ROUTES_NAMED_MAX else ""
    if since_ns := min(task.since_ns for task in tasks):
        text += f" from {time_text(since_ns)}"
    ends = [task.until_ns for task in tasks if task.until_ns is not None]
    return f"{text} up to {time_text(max(ends))}" if len(ends) == len(tasks) else text
