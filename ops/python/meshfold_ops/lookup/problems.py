"""Collects and formats the problems of a mesh, so that all commands and the console agree on them."""

import contextlib
from collections.abc import Mapping, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from meshfold_core.errors import MeshfoldError
from meshfold_mesh.protocol.call import Responses
from meshfold_mesh.protocol.findings import findings
from meshfold_mesh.protocol.leaders import control_of, groups_of
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from meshfold_mesh.protocol.report import REPORT, Report, ReportQuery
from meshfold_mesh.protocol.root_causes import by_root_cause
from meshfold_mesh.protocol.summary import NodeSummary

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("PROBLEMS_S", "leader_problems", "mesh_problems", "problem_lines", "problems_of")

#: How often a live view has the leader compute the problems, in seconds. The leader queries members for that.
PROBLEMS_S: Final = 5.0
_OWN_KINDS: Final = (ProblemKind.UNANSWERED, ProblemKind.VOTERS, ProblemKind.SILENT)
_identity: Final = attrgetter("kind", "node", "subject", "severity")


async def mesh_problems(
    node: Node,
    responses: Responses[Report],
    age_s: float = 0,
    healthy: Mapping[str, NodeSummary] | None = None,
) -> list[Problem]:
    """Return the problems that a command shows. See `leader_problems` and `problems_of`."""
    return problems_of(node, responses, await leader_problems(node, responses.answers, age_s), healthy)


async def leader_problems(node: Node, reports: Mapping[str, Report], age_s: float = 0) -> list[Problem]:
    """Return the problems that the leading voter has computed.

    The list is empty if no leader responds, or if this node is not an administrator.

    :param age_s: the age at which the leader computes them again. In a large or slow mesh, it can still
        return an older result (see `MeshMonitor`)
    """
    inspector = node.diagnostics.inspector
    leader = control_of(groups_of(reports, inspector.voters)).leader
    if leader in reports and inspector.administers:
        with contextlib.suppress(MeshfoldError):
            report = await inspector.ask(leader, REPORT, ReportQuery(elections=False, health_age_s=age_s))
            if report.voter is not None and report.voter.health is not None:
                return report.voter.health.problems
    return []


def problems_of(
    node: Node,
    responses: Responses[Report],
    of_leader: Sequence[Problem] = (),
    healthy: Mapping[str, NodeSummary] | None = None,
) -> list[Problem]:
    """Return the leader's problems, and those that only the querying node has found.

    So a leader that is missing, cut off or compromised hides nothing. Which nodes respond is always this
    node's own observation. A problem that follows from another one is among the `consequences` of that.

    :param healthy: see `findings`
    """
    inspector = node.diagnostics.inspector
    problems = [problem for problem in of_leader if problem.kind not in _OWN_KINDS]
    known = set(map(_identity, problems))
    own = findings(responses.answers, responses.silent, inspector.voters, healthy)
    problems += (problem for problem in own if _identity(problem) not in known)
    problems.sort(key=lambda problem: (problem.severity != "error", problem.line))
    clocks = [problem for problem in inspector.clock_problems() if problem not in problems]
    return by_root_cause(problems, responses.answers, inspector.voters) + clocks


def problem_lines(errors: list[str], warnings: list[str], problems: Sequence[Problem] = ()) -> list[str]:
    """Return what a command prints for two results of `lines_of`.

    Errors are last, so that they stay on the screen.

    :param problems: their consequences are listed beneath their lines
    """
    consequences = {problem.line: problem.consequences for problem in problems}
    return [
        text
        for label, lines in (("warning", warnings), ("problem", errors))
        for line in lines
        for text in (f"{label}: {line}", *(f"  as a result, {own}" for own in consequences.get(line, ())))
    ]
