"""`meshfold query`: send any graph query to one node or to all."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Annotated, Any

import msgspec
import typer
from meshfold.core.errors import WiringError
from meshfold.core.query import COMMANDS, command_of
from meshfold.ops.cli.ask_all import exit_code, unanswered
from meshfold.ops.cli.options import Call, on_mesh

__all__ = ("arguments", "query", "rows_text")

TIMEOUT_S = 30.0


def arguments(pairs: Iterable[str]) -> dict[str, Any]:
    """Parse `key=value` arguments. Integers become numbers, everything else stays text.

    :raises WiringError: for an argument without `=`, or a repeated key
    """
    found: dict[str, Any] = {}
    for pair in pairs:
        key, equals, text = pair.partition("=")
        if not equals or not key or key in found:
            what = "is repeated" if key in found else "is not key=value"
            raise WiringError(
                f"{pair[:60]!r} {what}", fix="write fields as route=OWNER/FAMILY/STREAM", item=pair
            )
        found[key] = int(text) if text.removeprefix("-").isdecimal() else text
    return found


@on_mesh
def query(
    call: Call,
    command: Annotated[str, typer.Argument(metavar="CMD", help=f"one of {', '.join(COMMANDS)}")],
    fields: Annotated[
        list[str] | None,
        typer.Argument(metavar="[KEY=VALUE]...", help="what it asks for, such as route=edge/host/cpu"),
    ] = None,
    node: Annotated[str | None, typer.Option("--node", help="ask this node; default: all")] = None,
    limit: Annotated[int, typer.Option("--limit", help="rows of one page", min=1, max=1000)] = 100,
    after: Annotated[str, typer.Option("--after", help="`next` of the page before, of one node")] = "",
    task: Annotated[
        str | None, typer.Option("--task", help="ask the graph of this WORK/TASK on the node")
    ] = None,
) -> None:
    """Ask any query of the query plane by its name; exit code 1 if a node did not answer.

    Example: meshfold query describe route=edge/host/cpu --node edge
    """
    asked = arguments(fields or [])
    # Report an invalid query before any node is asked.
    checked = command_of(command, asked)
    if after and node is None:
        raise WiringError("a query to all nodes has no next page", fix="name one with --node", item="after")
    if task is not None:
        if node is None:
            raise WiringError("a task runs on one node", fix="name it with --node", item="task")
        asked["task"] = task
    paging = {"limit": limit, "after": after} if command not in ("catalog", "latest", "trace") else {}

    async def work(member: Any) -> dict[str, Any]:
        name = msgspec.to_builtins(checked)["command"]
        return dict(await member.query(name, node=node, timeout=TIMEOUT_S, **asked, **paging))

    document = call.run(work)
    call.emit(document, lambda found: rows_text(found, node))
    answered = document if node is not None else document["answers"]
    raise typer.Exit(exit_code(document.get("silent", ()) if node is None else (), holds=bool(answered)))


def rows_text(document: dict[str, Any], node: str | None) -> list[str]:
    """Return the rows as lines, grouped by node."""
    answers = {node: document} if node is not None else document.get("answers", {})
    lines: list[str] = []
    for name, answer in answers.items():
        lines.append(f"{name}:")
        rows = answer.get("rows")
        lines += [f"  {_row(row)}" for row in rows] if rows is not None else [f"  {_plain(answer)}"]
        if answer.get("error"):
            lines.append(f"  {answer['error']}: {answer.get('message', '')}")
        if answer.get("next"):
            lines.append(f"  more: --node {name} --after {json.dumps(answer['next'])}")
    lines += unanswered(document.get("silent", [])) if node is None else []
    return lines


def _row(row: dict[str, Any]) -> str:
    kind = str(row.get("row", "")).removesuffix("Row").lower()
    said = " ".join(
        f"{key}={_plain(value)}" for key, value in row.items() if key != "row" and value is not None
    )
    return f"{kind:<10} {said}"


def _plain(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
