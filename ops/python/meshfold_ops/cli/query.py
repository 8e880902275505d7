"""`meshfold query`: send any graph query to one node or to all."""

from __future__ import annotations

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
from meshfold_ops.cli.ask_all import exit_code, unanswered
from meshfold_ops.cli.options import Invocation, on_mesh

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("arguments", "query", "rows_text")

TIMEOUT_S = 30.0


def arguments(pairs: Iterable[str]) -> dict[str, int | str]:
    """Parse `key=value` arguments. Integers become numbers, everything else stays text.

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
    command: Annotated[str, typer.Argument(metavar="CMD", help=f"one of {', '.join(COMMANDS)}")],
    fields: Annotated[
        list[str] | None,
        typer.Argument(metavar="[KEY=VALUE]...", help="what it asks for, such as route=edge/host/cpu"),
    ] = None,
    node: Annotated[str | None, typer.Option("--node", help="ask this node; default: all")] = None,
    limit: Annotated[int, typer.Option("--limit", help="rows of one page", min=1, max=1000)] = 100,
    after: Annotated[str, typer.Option("--after", help="`next` of the page before, of one node")] = "",
    task: Annotated[
        str | None, typer.Option("--task", help="ask the graph of this CONSUMER/TASK on the node")
    ] = None,
) -> None:
    """Ask any query of the query plane by its name; exit code 1 if a node did not answer.

    Example: meshfold query describe route=edge/host/cpu --node edge
    """
    # Report an invalid query before any node is asked.
    query, request = named_query(
        command, {"limit": limit, "after": after, "task": task, **arguments(fields or [])}
    )
    if after and node is None:
        raise WiringError("a query to all nodes has no next page", fix="name one with --node", item="after")
    if task is not None and node is None:
        raise WiringError("a task runs on one node", fix="name it with --node", item="task")

    async def work(member: Node) -> Responses[object]:
        if node is None:
            return await member.admin.query_all(query, request, timeout=TIMEOUT_S)
        return Responses({node: await member.admin.query(query, request, node=node, timeout=TIMEOUT_S)})

    everyone = call.run(work)
    document = (
        everyone.answers[node]
        if node is not None
        else {"answers": everyone.answers, "silent": everyone.silent}
    )
    call.emit(document, lambda _: rows_text(everyone))
    raise typer.Exit(exit_code(everyone.silent, holds=bool(everyone.answers)))


def rows_text(everyone: Responses[object]) -> list[str]:
    """Return the rows as lines, grouped by node."""
    lines: list[str] = []
    for name, answer in everyone.answers.items():
        lines.append(f"{name}:")
        if isinstance(answer, QueryResponse):
            lines += [f"  {_row(row)}" for row in answer.rows]
            lines += [f"  {answer.error}: {answer.message}"] if answer.error else []
        else:
            lines.append(f"  {_plain(answer)}")
        if isinstance(answer, QueryResponse | Rows) and answer.next:
            lines.append(f"  more: --node {name} --after {json.dumps(answer.next)}")
    return lines + unanswered(everyone.silent)


def _row(row: Row) -> str:
    kind = type(row).__name__.removesuffix("Row").lower()
    fields = msgspec.to_builtins(row)
    said = " ".join(
        f"{key}={_plain(value)}" for key, value in fields.items() if key != "row" and value is not None
    )
    return f"{kind:<10} {said}"


def _plain(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(msgspec.to_builtins(value), ensure_ascii=False)
