"""`meshfold exceptions`: what the code on the nodes has raised, with tracebacks."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.protocol.call import NOTHING, Responses
from meshfold_mesh.protocol.node_queries import EXCEPTIONS, RecentExceptions
from meshfold_ops.cli.ask_all import exit_code, unanswered
from meshfold_ops.cli.options import Invocation, on_mesh

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("exceptions",)


def _lines(answers: dict[str, RecentExceptions]) -> Iterator[str]:
    for name, answer in answers.items():
        for row in answer.exceptions:
            often = ""
            if row.count is not None and row.age_s is not None:
                often = f" (count {row.count}, the last {duration_text(int(row.age_s) * 1000)} ago)"
            yield f"{name}: {row.source}{often}"
            # Indented, so that no line of a node can pass for that of another one.
            yield from (f"    {line}" for line in (row.traceback or row.text).split("\n"))


@on_mesh
def exceptions(
    call: Invocation, node: Annotated[str | None, typer.Option("--node", help="ask only this node")] = None
) -> None:
    """Show the last exceptions of handlers, connectors and links, with tracebacks;
    exit code 1 if a node does not answer.

    They can hold any value, so this needs the right to read all routes, or to administer the mesh.

    Example: meshfold exceptions --node billing
    """

    async def work(asking: Node) -> Responses[RecentExceptions]:
        if node is None:
            return await asking.admin.query_all(EXCEPTIONS, NOTHING)
        return Responses({node: await asking.admin.query(EXCEPTIONS, NOTHING, node=node)})

    everyone = call.run(work, needs_keys=False)
    lines = [*_lines(everyone.answers), *unanswered(everyone.silent)] or ["no node has an exception"]
    nodes = {name: answer.exceptions for name, answer in everyone.answers.items()}
    call.emit({"nodes": nodes, "silent": everyone.silent}, lambda _: lines)
    raise typer.Exit(exit_code(everyone.silent))
