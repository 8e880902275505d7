"""The checks of `meshfold status --checks` that report the problems of a mesh.

Each problem appears in exactly one check.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from meshfold_mesh.protocol.leaders import control_of, groups_of
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.protocol.report import Report
from meshfold_ops.cli.check import CheckResult, check

__all__ = ("problem_checks",)

#: The kinds that have a check of their own. All others are in `members`.
_CHECKS: Final[dict[str, str]] = {
    ProblemKind.UNANSWERED: "mesh",
    ProblemKind.FAILURES: "failures",
    ProblemKind.TASKS: "tasks",
    ProblemKind.VOTERS: "voters",
    ProblemKind.BACKLOG: "backlog",
    ProblemKind.LOAD: "load",
    ProblemKind.SPANS: "spans",
}
_MESH_FIX: Final = "check the process, the network and the log of each node that does not respond"
_VOTERS_FIX: Final = (
    "start the voters that are offline; if one is permanently lost: meshfold voter replace OLD NEW"
    " --key-file FILE"
)
_BACKLOG_FIX: Final = (
    "run `meshfold route top --sort lag`. A reader is too slow if it lags, has queued events or has no"
    " credit. Otherwise check the producer and the broker"
)


def problem_checks(
    problems: Sequence[Problem], reports: Mapping[str, Report], voters: Collection[str]
) -> list[CheckResult]:
    """Group the problems from the nodes' reports into check results."""
    of: dict[str, list[Problem]] = {name: [] for name in ("members", *_CHECKS.values())}
    for problem in problems:
        of[_CHECKS.get(problem.kind, "members")].append(problem)
    control = control_of(groups_of(reports, voters))
    leads = f"{control.leader} leads {', '.join(control.voters)} in term {control.term}"
    answering = "; ".join((f"{len(reports)} nodes respond", *(problem.text for problem in of["mesh"])))
    exported = sum(report.spans.get("exported", 0) for report in reports.values())
    members_ok = all(problem.severity == "warning" for problem in of["members"])
    return [
        check("mesh", bool(reports) and not of["mesh"], answering, _MESH_FIX),
        check(
            "members", members_ok, _lines(of["members"]) or "no problem is reported", warn=bool(of["members"])
        ),
        *(_warning(name, of[name], "") for name in ("failures", "tasks") if of[name]),
        check("voters", not of["voters"], _lines(of["voters"]) or leads, _VOTERS_FIX),
        _warning("backlog", of["backlog"], "no reader reports one", _BACKLOG_FIX),
        _warning("load", of["load"], "no node reports a delay"),
        # This command checks the set-up of a mesh, so lost spans fail it.
        check(
            "spans",
            not of["spans"],
            _texts(of["spans"]) or f"{exported} exported, none lost",
            _fixes(of["spans"]),
        ),
    ]


def _warning(name: str, problems: list[Problem], otherwise: str, fix: str = "") -> CheckResult:
    ok = all(problem.severity == "warning" for problem in problems)
    return check(name, ok, _texts(problems) or otherwise, fix or _fixes(problems), warn=bool(problems))


def _lines(problems: list[Problem]) -> str:
    return "; ".join(problem.line for problem in problems)


def _texts(problems: list[Problem]) -> str:
    return "; ".join(problem.text for problem in problems)


def _fixes(problems: list[Problem]) -> str:
    return "; ".join(dict.fromkeys(problem.fix for problem in problems))
