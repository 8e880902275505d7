"""`meshfold node query`: send any graph query to one node or to all."""

import json
from collections.abc import Iterable
from typing import TYPE_CHECKING, Annotated

import msgspec
import typer

from meshfold_core.errors import WiringError
from meshfold_core.query.commands import COMMANDS
from meshfold_core.query.rows import QueryResponse, Row
from meshfold_mesh.protocol.call import Responses
from meshfold_mesh.protocol.named_queries import named_query
from meshfold_mesh.protocol.route_rows import Rows
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation, on_mesh

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("arguments", "query", "rows_text")

TIMEOUT_S = 30.0


def arguments(pairs: Iterable[str]) -> dict[str, int | str]:
    """Parse `key=value` arguments. Integer values become `int`, and all others stay strings.

    :raises WiringError: for an argument without `=`, or a repeated key
    """
    parsed: dict[str, int | str] = {}
    for pair in pairs:
        key, equals, text = pair.partition("=")
        if not equals or not key or key in parsed:
            what = "is repeated" if key in parsed else "is not key=value"
            raise WiringError(
                f"{pair[:60]!r} {what}", fix="write fields as route=OWNER/FAMILY/STREAM", item=pair
            )
        parsed[key] = int(text) if text.removeprefix("-").isdecimal() else text
    return parsed


@on_mesh
def query(
    call: Invocation,
    command: Annotated[str, typer.Argument(metavar="CMD", description=f"one of {', '.join(COMMANDS)}")],
    fields: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[KEY=VALUE]...", description="arguments of the query, such as route=edge/host/cpu"
        ),
    ] = None,
    node: Annotated[
        str | None, typer.Option("--node", description="query only this node; default: all")
    ] = None,
    limit: Annotated[
        int, typer.Option("--limit", description="number of rows per page", ge=1, le=1000)
    ] = 100,
    after: Annotated[
        str, typer.Option("--after", description="`next` cursor of the previous page; requires --node")
    ] = "",
    task: Annotated[
        str | None,
        typer.Option("--task", description="query the graph of this CONSUMER/TASK; requires --node"),
    ] = None,
) -> None:
    """Send a graph query to one node or to all nodes.

    Exits with 1 if a node does not respond.

    Example: meshfold node query describe route=edge/host/cpu --node edge
    """
    # Reject an invalid query before contacting any node.
    query, request = named_query(
        command, {"limit": limit, "after": after, "task": task, **arguments(fields or [])}
    )
    if after and node is None:
        raise WiringError(
            "a query to all nodes has no next page", fix="select a node with --node", item="after"
        )
    if task is not None and node is None:
        raise WiringError("a task runs on one node", fix="select that node with --node", item="task")

    async def operation(member: Node) -> Responses[object]:
        if node is None:
            return await member.admin.query_all(query, request, timeout=TIMEOUT_S)
        return Responses({node: await member.admin.query(query, request, node=node, timeout=TIMEOUT_S)})

    responses = call.run(operation)
    document = (
        responses.answers[node]
        if node is not None
        else {"answers": responses.answers, "silent": responses.silent}
    )
    call.emit(document, lambda _: rows_text(responses))
    raise typer.Exit(exit_code(responses.silent, holds=bool(responses.answers)))


def rows_text(responses: Responses[object]) -> list[str]:
    """Return the rows as lines, grouped by node."""
    lines: list[str] = []
    for name, response in responses.answers.items():
        lines.append(f"{name}:")
        if isinstance(response, QueryResponse):
            lines += [f"  {_row(row)}" for row in response.rows]
            lines += [f"  {response.error}: {response.message}"] if response.error else []
        else:
            lines.append(f"  {_plain(response)}")
        if isinstance(response, QueryResponse | Rows) and response.next:
            lines.append(f"  more: --node {name} --after {json.dumps(response.next)}")
    return lines + no_response_lines(responses.silent)


def _row(row: Row) -> str:
    kind = type(row).__name__.removesuffix("Row").lower()
    fields = msgspec.to_builtins(row)
    said = " ".join(
        f"{key}={_plain(value)}" for key, value in fields.items() if key != "row" and value is not None
    )
    return f"{kind:<10} {said}"


def _plain(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(msgspec.to_builtins(value), ensure_ascii=False)
