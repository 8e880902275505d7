"""The record of something that is wrong in a mesh. All tools display problems in this form."""

from collections import Counter
from collections.abc import Iterable, Mapping
from enum import StrEnum
from typing import Annotated, Final, Literal

import msgspec

from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.field_types import INT64_MAX, TEXT_CHARS_MAX, Name, Text

__all__ = (
    "CONSEQUENCES_MAX",
    "FAILED",
    "ROUTES_LISTED_MAX",
    "Problem",
    "ProblemKind",
    "Severity",
    "lines_of",
    "shortlist",
    "without_free_text",
)

Severity = Literal["error", "warning"]


class ProblemKind(StrEnum):
    """What a problem is about. A node of a later version may send other kinds."""

    # A node lists these kinds in its own report.
    #: reported by a component of the node, or by its application
    NODE = "node"
    APP = "app"
    #: a route, a consumer or another declaration of its program is rejected, or has failed permanently
    DECLARATION = "declaration"
    #: a voter receives no heartbeats from a member
    SILENT = "silent"
    CLOCK = "clock"
    #: two processes run as one node
    CLONE = "clone"
    #: a member runs from an outdated copy of its folder
    RESTORED = "restored"
    #: a member has returned after too long, and is waiting for approval
    DORMANT = "dormant"
    #: tokens, grants, links, members or rules of a retired member are neither ended nor accepted
    RETIRED_AUTHOR = "retired_author"
    #: a permission or credential expires soon, and is not being renewed
    EXPIRING = "expiring"
    CONTROL_LOG = "control_log"
    BRIDGE = "bridge"
    BACKLOG = "backlog"
    #: a party has exceeded a budget
    BUDGET = "budget"

    # These kinds are derived from the metrics in a report.
    GRANTS = "grants"
    BROKER = "broker"
    PROGRESS = "progress"
    DISK = "disk"
    LOAD = "load"
    FAILURES = "failures"
    TASKS = "tasks"
    DEAD_LETTERS = "dead_letters"
    SPANS = "spans"
    UNEXPLAINED = "unexplained"
    LINK = "link"

    # These kinds are derived from the reports of all nodes.
    UNANSWERED = "unanswered"
    VOTERS = "voters"
    IDLE_TASK = "idle_task"
    VERSIONS = "versions"

    # These kinds are derived from the voters' records of consumers and routes.
    CONSUMERS = "consumers"
    #: the store has lost events
    STORE = "store"


#: The maximum problems of one kind in a report. Route problems get a lower limit, because they tend to come
#: in thousands with a single cause.
LISTED_MAX: Final = 64
ROUTES_LISTED_MAX: Final = 8
#: The maximum total length of the texts of one kind in a report.
LISTED_CHARS_MAX: Final = 16 * 1024
CONSEQUENCES_MAX: Final = 8
#: The subject of a `SILENT` problem whose text contains the failure that stopped the member.
FAILED: Final = "failure"
#: The kinds whose texts contain no application data, and name only routes that the requester may see.
_FIXED_TEXT_KINDS: Final = frozenset(
    (
        ProblemKind.SILENT,
        ProblemKind.CLOCK,
        ProblemKind.CLONE,
        ProblemKind.RESTORED,
        ProblemKind.DORMANT,
        ProblemKind.EXPIRING,
        ProblemKind.CONTROL_LOG,
        ProblemKind.BRIDGE,
        ProblemKind.BACKLOG,
    )
)
_NOUNS: Final = {"error": "problems", "warning": "warnings"}


class Problem(Record, frozen=True):
    """A problem in a mesh, as `meshfold status` shows it.

    An `error` requires action. A `warning` may resolve by itself, or describes something that has already
    happened.
    """

    #: a `ProblemKind`
    kind: Name
    #: the node that it concerns; empty if it concerns the whole mesh
    node: Name
    #: distinguishes the node's problems of the same kind, for example by route
    subject: Text
    #: a self-contained sentence
    text: Text
    fix: Text = ""
    severity: Severity = "error"
    #: greater than 1 if this entry summarises omitted problems
    count: Annotated[int, msgspec.Meta(ge=1, le=INT64_MAX)] = 1
    #: the texts of the problems that follow from this one. Only the requester sets them
    consequences: Annotated[tuple[Text, ...], msgspec.Meta(max_length=CONSEQUENCES_MAX)] = ()

    @property
    def line(self) -> str:
        """The text, followed by the suggested fix."""
        return f"{self.text}; {self.fix}" if self.fix else self.text


def lines_of(problems: Iterable[Problem], severity: Severity) -> list[str]:
    """Return the lines of the problems that have the given severity.

    Nodes that did not respond are omitted, because every command lists them separately.
    """
    return [
        problem.line
        for problem in problems
        if problem.severity == severity and problem.kind != ProblemKind.UNANSWERED
    ]


def shortlist(
    node: str, problems: Iterable[Problem], forgotten: Mapping[tuple[str, Severity], int]
) -> list[Problem]:
    """Return as many problems as fit in a report, errors first, plus entries that count the omitted ones.

    :param forgotten: the number of problem reports that the node has dropped, by kind and severity
    """
    kinds: dict[str, list[Problem]] = {}
    for problem in sorted(problems, key=lambda problem: problem.severity != "error"):
        kinds.setdefault(problem.kind, []).append(problem)
    listed: list[Problem] = []
    for kind, of_kind in kinds.items():
        fitting = _fitting(
            of_kind[: ROUTES_LISTED_MAX if kind in (ProblemKind.BRIDGE, ProblemKind.BACKLOG) else LISTED_MAX]
        )
        listed += fitting
        left_out = Counter[Severity](problem.severity for problem in of_kind[len(fitting) :])
        for severity, count in left_out.items():
            text = f"{node}: {count} more {_NOUNS[severity]} of the kind `{kind}` are not listed"
            listed.append(Problem(kind, node, "", text, "", severity, count))
    for (kind, severity), count in forgotten.items():
        text = (
            f"{node}: {count} reports of {_NOUNS[severity]} of the kind `{kind}` were dropped,"
            " because too many were open. It is not known whether they still apply"
        )
        listed.append(Problem(kind, node, "", text, "", severity))
    return listed


def without_free_text(node: str, problems: Iterable[Problem]) -> list[Problem]:
    """Redact a report's problems for a requester that may not read everything.

    Free text, such as an exception message, can name any route and contain any value, so such problems are
    only counted.
    """
    shown: list[Problem] = []
    withheld = Counter[tuple[str, Severity]]()
    for problem in problems:
        if problem.kind not in _FIXED_TEXT_KINDS:
            withheld[problem.kind, problem.severity] += problem.count
        elif (problem.kind, problem.subject) == (ProblemKind.SILENT, FAILED):
            shown.append(msgspec.structs.replace(problem, text=f"{problem.node} has failed and stopped"))
        else:
            shown.append(problem)
    for (kind, severity), count in withheld.items():
        text = f"{node}: {_NOUNS[severity]} of the kind `{kind}` whose texts are withheld: {count}"
        shown.append(Problem(kind, node, "", text, "run `meshfold status` as the operator", severity, count))
    return shown


def _fitting(problems: list[Problem]) -> list[Problem]:
    fitting: list[Problem] = []
    chars = 0
    for problem in problems:
        if chars > LISTED_CHARS_MAX:
            break
        fitting.append(msgspec.structs.replace(problem, text=problem.text[:TEXT_CHARS_MAX]))
        chars += len(problem.subject) + len(fitting[-1].line)
    return fitting
