"""The gaps in the input of a consumer, and how `meshfold status` describes them."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Annotated, Final, Literal

import msgspec

from meshfold_mesh.protocol.call import Count, Record
from meshfold_mesh.protocol.field_types import Name
from meshfold_mesh.protocol.problem import Problem, ProblemKind

__all__ = (
    "DENIED",
    "ROWS_MAX",
    "ROWS_REPORTED_MAX",
    "GapRow",
    "TaskGaps",
    "gap_problem",
    "rewind_command",
    "time_text",
)

#: The rows of a task that `meshfold consumer show` gets, and those in the report of its node.
ROWS_MAX: Final = 256
ROWS_REPORTED_MAX: Final = 8
#: The cause of a gap whose events the node may not decrypt.
DENIED: Final = "denied"
_CAUSES: Final = {
    "lost": "events expired, were lost or were skipped before it read them",
    DENIED: "events were stored before its node was permitted to read them",
    "late": "events were dropped as late, after their results were final",
    "late_version": "a row of a table came late, after the events that were looked up in it",
    "dead_letter": "events became dead letters",
    "lost_letters": "dead letters were lost with the node that it has replaced",
    "dropped": "a stage dropped events without a table row, or beyond `items_max`",
    "state_limit": "results stopped waiting at the limit of `state_bytes` or `keys_max`",
    "source": "a source lost or rejected readings",
    "clock_step": "the clock of a producer made a large step",
    "repeat": "a restore, replacement, failover or full offset may have lost or repeated events",
    "offline": "a producer was silent for longer than results wait",
    "behind": "the event times of a producer stayed behind for longer than results wait",
    "retired": "a producer was retired, and may have had events left to send",
    "kept": "results could not be corrected, because some of their input has expired or is lost",
    "closed": "input came late or was corrected in a closed period",
    "redeployed": "input came late or was corrected for results of an earlier version, or before a seek",
    "cut": "the results of a new version may overlap those of the earlier one, or leave input out",
    "level": "a rewind cannot replace results until `meshfold upgrade finish` has raised the format level",
    "rebuild": "a state was rebuilt without some of its input",
}


class GapRow(Record, frozen=True):
    """The gaps of one device that have the same cause and state."""

    cause: Name
    #: `filled`: the store has the events, and a rewind corrects the results. `open`: a rewind does not
    state: Literal["filled", "open"]
    #: the input, and the device or else the node whose events are missing; empty if not known, or several
    route: Name = ""
    device: Name = ""
    #: the first and the last event time; 0 and None if they are not known
    since_ns: Count = 0
    until_ns: Count | None = None

    @property
    def text(self) -> str:
        """The cause in words."""
        return _CAUSES.get(self.cause, self.cause)

    def follows_from(self, upstream: GapRow) -> bool:
        """Return whether it has the cause and the device of a gap upstream, and does not precede it."""
        is_same = (self.cause, self.device) == (upstream.cause, upstream.device)
        return is_same and (self.until_ns is None or upstream.since_ns <= self.until_ns)

    @property
    def place(self) -> str:
        """A phrase such as ` of truck-2 in truck-2/engine/fuel from 2030-01-01T00:03:00Z`."""
        parts = {
            "of": self.device,
            "in": self.route,
            "from": time_text(self.since_ns) if self.since_ns else "",
            "up to": "" if self.until_ns is None else time_text(self.until_ns),
        }
        return "".join(f" {word} {part}" for word, part in parts.items() if part)


class TaskGaps(Record, frozen=True):
    """The gaps of a task that are neither repaired nor accepted."""

    #: the filled gaps and then the open ones, each with the earliest first
    rows: Annotated[list[GapRow], msgspec.Meta(min_length=1, max_length=ROWS_MAX)]
    #: the number of further rows
    omitted: Count = 0
    #: the time of the rewind that recomputes the results of the filled gaps, if there are any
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


def gap_problem(node: str, consumer: str, tasks: Sequence[TaskGaps], *, failover: bool) -> Problem:
    """Return the one warning for the tasks of a consumer. It names the first gap that its command ends."""
    rows = [row for task in tasks for row in task.rows]
    first = min(
        rows,
        key=lambda row: (row.state != "filled", row.cause != DENIED, row.cause != "closed", row.since_ns),
    )
    others = {(row.cause, row.route, row.device) for row in rows} - {(first.cause, first.route, first.device)}
    text = f"{node}: the consumer {consumer} has gaps{first.place}: {first.text}"
    if more := len(others) + max(task.omitted for task in tasks):
        text += f" (and {more} more)"
    owner = "" if failover else node
    named = consumer + (f" --node {owner}" if owner else "")
    accept = f"meshfold consumer accept-loss {named}"
    rewinds = [task.rewind_ns for task in tasks if task.rewind_ns is not None]
    if first.cause == "closed":
        fix = f"to list the differences, run `meshfold consumer differences {named}`"
        if rewinds:
            fix += f"; to reopen the period, run `{rewind_command(consumer, min(rewinds), owner)}`"
        fix += f"; to keep it closed and end this warning, run `{accept}`"
    elif rewinds:
        fix = f"to recompute the results, run `{rewind_command(consumer, min(rewinds), owner)}`"
        if first.cause == DENIED:
            fix = f"add `reads_since` to its role and apply the rules, and then, {fix}"
    else:
        fix = f"to accept the loss, run `{accept}`"
    return Problem(ProblemKind.TASKS, node, f"{consumer} gaps", text, fix, "warning")
