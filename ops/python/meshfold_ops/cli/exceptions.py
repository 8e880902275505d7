"""`meshfold status --exceptions`: show the recent exceptions of application code on all nodes."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, NoReturn

import typer

from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.protocol.call import NOTHING, Responses
from meshfold_mesh.protocol.node_queries import EXCEPTIONS, RecentExceptions
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("show_exceptions",)


def _lines(responses: dict[str, RecentExceptions]) -> Iterator[str]:
    for name, response in responses.items():
        for row in response.exceptions:
            often = ""
            if row.count is not None and row.age_s is not None:
                often = f" (count {row.count}, the last {duration_text(int(row.age_s) * 1000)} ago)"
            yield f"{name}: {row.source}{often}"
            # Indent the traceback, so that a node cannot forge a line that appears to come from another node.
            yield from (f"    {line}" for line in (row.traceback or row.text).split("\n"))


def show_exceptions(call: Invocation, node: str | None) -> NoReturn:
    """Print them, and exit."""

    async def operation(client: Node) -> Responses[RecentExceptions]:
        if node is None:
            return await client.admin.query_all(EXCEPTIONS, NOTHING)
        return Responses({node: await client.admin.query(EXCEPTIONS, NOTHING, node=node)})

    responses = call.run(operation, needs_keys=False)
    lines = [*_lines(responses.answers), *no_response_lines(responses.silent)] or ["no node has an exception"]
    nodes = {name: response.exceptions for name, response in responses.answers.items()}
    call.emit({"nodes": nodes, "silent": responses.silent}, lambda _: lines)
    raise typer.Exit(exit_code(responses.silent))
