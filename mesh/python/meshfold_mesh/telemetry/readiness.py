"""The checks of `/readyz`, which are based on the `findings` of a node's report.

A node is ready if it makes progress: its own heartbeat came back through the broker in the last few seconds,
no bridge is stuck, and, for a voter, it participates in the control log. None of its declarations may be
rejected, so that a rolling update stops at the first such node. Other problems are listed but do not fail the
page, because taking the node out of service would not solve them.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

from msgspec import structs

from meshfold_mesh.protocol.findings import bridge_problem, findings
from meshfold_mesh.protocol.problem import Problem, ProblemKind, without_free_text
from meshfold_mesh.protocol.report import Report

__all__ = ("HealthLine", "page_of", "readiness_checks")

#: The problem kinds that make a node unready, and the names of their checks.
_UNREADY: Final[dict[str, str]] = {
    ProblemKind.GRANTS: "grants",
    ProblemKind.BROKER: "broker",
    ProblemKind.PROGRESS: "progress",
    ProblemKind.CONTROL_LOG: "control log",
    ProblemKind.BRIDGE: "bridges",
    ProblemKind.DECLARATION: "declarations",
}
_MARKS: Final = {"passed": "+", "failed": "-", "error": "!", "warning": "!"}


@dataclass(frozen=True, slots=True)
class HealthLine:
    """A line of a health page. Only `failed` fails the page; `error` and `warning` are informational."""

    name: str
    result: Literal["passed", "failed", "error", "warning"]
    detail: str


def readiness_checks(report: Report, *, free_text: bool = True) -> list[HealthLine]:
    """Return a node's checks, including one per bridge if the report has the bridge rows.

    :param free_text: False to only count the problems whose messages can contain application data
    """
    if not free_text:
        report = structs.replace(report, problems=without_free_text(report.name, report.problems))
    problems = findings({report.name: report})
    kinds = {problem.kind for problem in problems}
    passed = {
        ProblemKind.GRANTS: f"{report.grants} held",
        ProblemKind.BROKER: "connected",
        ProblemKind.PROGRESS: f"a heartbeat came back {report.echo_age_s or 0:.1f} s ago",
    }
    if report.standalone:
        passed = {ProblemKind.BROKER: "not needed without a mesh"}
    if report.voter is not None:
        passed[ProblemKind.CONTROL_LOG] = "takes part"
    checks = [
        HealthLine(_UNREADY[kind], "passed", detail) for kind, detail in passed.items() if kind not in kinds
    ]
    checks += (_check_of(problem, report.name) for problem in problems)
    for row in report.rows.bridges:
        name = f"bridge {row.direction} {row.route}"
        if row.state == "closed" or bridge_problem(report.name, name, row.state, row.stalled_s):
            continue
        if ProblemKind.PROGRESS in kinds:
            checks.append(HealthLine(name, "failed", "nothing can move"))
        elif row.state == "starting":
            # The route has no producer yet, which does not make this node unready.
            checks.append(HealthLine(name, "passed", "waits for a producer"))
        else:
            checks.append(HealthLine(name, "passed", f"{row.events} events moved"))
    return checks


def _check_of(problem: Problem, node: str) -> HealthLine:
    if problem.kind not in _UNREADY:
        return HealthLine(
            "problem" if problem.severity == "error" else "warning", problem.severity, problem.line
        )
    name = (
        problem.subject if problem.kind == ProblemKind.BRIDGE and problem.subject else _UNREADY[problem.kind]
    )
    return HealthLine(name, "failed", problem.line.removeprefix(f"{node}: ").removeprefix(f"{name}: "))


def page_of(title: str, checks: Sequence[HealthLine], *, verbose: bool) -> tuple[bool, str]:
    """Return whether no check has failed, and the text of the page.

    Warnings and passed checks are listed only if `verbose`.
    """
    ok = all(check.result != "failed" for check in checks)
    shown = [check for check in checks if verbose or check.result in ("failed", "error")]
    lines = [f"[{_MARKS[check.result]}] {check.name}: {' '.join(check.detail.split())}" for check in shown]
    return ok, "".join(f"{line}\n" for line in [*lines, f"{title}: {'ok' if ok else 'failed'}"])
