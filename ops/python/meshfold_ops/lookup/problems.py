"""Collects and formats the problems of a mesh, so that all commands and the console agree on them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshfold_mesh.protocol.call import Responses
from meshfold_mesh.protocol.findings import findings
from meshfold_mesh.protocol.problem import Problem
from meshfold_mesh.protocol.report import Report

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("problem_lines", "problems_of")


def problems_of(node: Node, responses: Responses[Report]) -> list[Problem]:
    """Return the problems found in the reports, and any problems with the querying node's own clock."""
    problems = findings(responses.answers, responses.silent, node.diagnostics.inspector.voters)
    return problems + [
        problem for problem in node.diagnostics.inspector.clock_problems() if problem not in problems
    ]


def problem_lines(errors: list[str], warnings: list[str]) -> list[str]:
    """Return what a command prints for two results of `lines_of`.

    Errors are last, so that they stay on the screen.
    """
    return [*(f"warning: {line}" for line in warnings), *(f"problem: {line}" for line in errors)]
