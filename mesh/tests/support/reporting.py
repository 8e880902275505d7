"""What a running node says is wrong with it."""

from meshfold.mesh import Node
from meshfold_mesh.protocol.findings import findings
from meshfold_mesh.protocol.problem import ProblemKind


async def told_by(node: Node) -> list[str]:
    """The lines of the errors that a node lists in its report."""
    return [
        problem.line for problem in (await node.diagnostics.report()).problems if problem.severity == "error"
    ]


async def found_at(node: Node, kind: ProblemKind) -> str:
    """The texts of the findings of one kind in the report of a node."""
    return "; ".join(
        problem.text
        for problem in findings({node.name: await node.diagnostics.report()})
        if problem.kind == kind
    )
