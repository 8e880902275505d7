"""`Problem`: something that is wrong in a mesh, in the form in which everything shows it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Annotated, Final, Literal

import msgspec

from meshfold.mesh.protocol.call import Record
from meshfold.mesh.protocol.figures import FIGURE_MAX, TEXT_CHARS_MAX, Name, Text

__all__ = ("Problem", "ProblemKind", "Severity", "lines_of", "shortlist")

Severity = Literal["error", "warning"]


class ProblemKind(StrEnum):
    """What a problem is about. A node of a later version may send other kinds."""

    # A node lists these in its report.
    #: reported by a part of the node, or by its application
    NODE = "node"
    APP = "app"
    #: a voter hears no heartbeats of a member
    SILENT = "silent"
    CLOCK = "clock"
    #: two processes run as one node
    CLONE = "clone"
    CONTROL_LOG = "control_log"
    BRIDGE = "bridge"
    BACKLOG = "backlog"

    # These follow from the figures in a report.
    GRANTS = "grants"
    BROKER = "broker"
    PROGRESS = "progress"
    DISK = "disk"
    LOAD = "load"
    FAILURES = "failures"
    TASKS = "tasks"
    SPANS = "spans"
    UNEXPLAINED = "unexplained"
    LINK = "link"

    # These follow from the reports of all nodes.
    UNANSWERED = "unanswered"
    VOTERS = "voters"
    IDLE_TASK = "idle_task"


#: Problems of one kind that a report lists. Those of routes tend to come by the thousand, and to have one cause.
LISTED_MAX: Final = 64
ROUTES_LISTED_MAX: Final = 8
#: Characters of the texts of one kind in a report.
LISTED_CHARS_MAX: Final = 16 * 1024


class Problem(Record, frozen=True):
    """One thing that is wrong. An `error` needs somebody to act. A `warning` may pass, or has passed."""

    #: a `ProblemKind`
    kind: Name
    #: the node that it concerns; empty if it concerns the whole mesh
    node: Name
    #: which of the node's problems of this kind it is, such as a route
    subject: Text
    #: a sentence that can stand alone
    text: Text
    fix: Text = ""
    severity: Severity = "error"
    #: above 1 if it stands for problems that were left out
    count: Annotated[int, msgspec.Meta(ge=1, le=FIGURE_MAX)] = 1

    @property
    def line(self) -> str:
        """The text with its fix."""
        return f"{self.text}; {self.fix}" if self.fix else self.text


def lines_of(problems: Iterable[Problem], severity: Severity) -> list[str]:
    """Return the lines of the problems with a severity. Nodes that did not answer are left out: every command lists them."""
    return [
        problem.line
        for problem in problems
        if problem.severity == severity and problem.kind != ProblemKind.UNANSWERED
    ]


def shortlist(node: str, problems: Iterable[Problem], forgotten: Mapping[str, int]) -> list[Problem]:
    """Return as many problems as fit a report, errors first. For each kind of which some are left out, one more says so.

    :param forgotten: by kind, how many problems the node no longer knows
    """
    kinds: dict[str, list[Problem]] = {kind: [] for kind, count in forgotten.items() if count}
    for problem in sorted(problems, key=lambda problem: problem.severity != "error"):
        kinds.setdefault(problem.kind, []).append(problem)
    listed: list[Problem] = []
    for kind, of_kind in kinds.items():
        fitting = _fitting(
            of_kind[: ROUTES_LISTED_MAX if kind in (ProblemKind.BRIDGE, ProblemKind.BACKLOG) else LISTED_MAX]
        )
        listed += fitting
        rest = of_kind[len(fitting) :]
        count = len(rest) + forgotten.get(kind, 0)
        if count:
            text = f"{node}: {count} more problems of the kind `{kind}` are not listed"
            severity = "error" if forgotten.get(kind) else rest[0].severity
            listed.append(Problem(kind, node, "", text, "", severity, count))
    return listed


def _fitting(problems: list[Problem]) -> list[Problem]:
    fitting: list[Problem] = []
    chars = 0
    for problem in problems:
        if chars > LISTED_CHARS_MAX:
            break
        fitting.append(msgspec.structs.replace(problem, text=problem.text[:TEXT_CHARS_MAX]))
        chars += len(problem.subject) + len(fitting[-1].line)
    return fitting
