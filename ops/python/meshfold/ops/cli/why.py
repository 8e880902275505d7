"""`meshfold why`: the causes of an event, as a tree of lines."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import groupby
from typing import Annotated, Final

import msgspec
import typer
from meshfold.mesh.protocol.lineage import Cause
from meshfold.ops.cli.ask_all import exit_code, unanswered
from meshfold.ops.cli.options import Invocation, on_mesh

__all__ = ("cause_lines", "silent_in", "why")

#: Of more causes of the same kind in a row, only the first and the last are printed.
SAME_MAX: Final = 5


@on_mesh
def why(
    call: Invocation,
    event: Annotated[str, typer.Argument(help="an event's id")],
    jaeger: Annotated[
        str | None,
        typer.Option("--jaeger", envvar="MESHFOLD_JAEGER", help="URL of Jaeger, for a link to the trace"),
    ] = None,
) -> None:
    """The causes of an event, across nodes; exit code 1 if it is unknown, or a node did not answer.

    Example: meshfold why $(meshfold route latest hub/host/pressure --json | python -c "import json,sys; print(json.load(sys.stdin)['id'])")
    """
    tree = call.run(lambda node: node.why(event))
    silent = sorted(silent_in(tree))
    url = f"{jaeger.rstrip('/')}/trace/{tree.trace}" if jaeger and tree.trace else None
    link = [f"trace, if it was sampled: {url}"] if url else []
    call.emit(
        msgspec.to_builtins(tree) | {"trace_url": url},
        lambda _: [*cause_lines(tree), *_retention_hint(tree), *unanswered(silent), *link],
    )
    raise typer.Exit(exit_code(silent, holds=tree.known))


def cause_lines(tree: Cause, indent: str = "") -> Iterator[str]:
    """Yield a line for each event. Whatever is left out or unknown is named."""
    by = f" by {tree.operator}" if tree.operator else ""
    place = f"on {tree.node or 'a node'}"
    if re.fullmatch("[0-9a-f]{16}", tree.node):
        place = f"of producer {tree.node} (a task or an unknown node)"
    if tree.task is not None:
        place = f"in task {tree.task} (now {place})"
    yield f"{indent}{tree.route or 'an event'} {place}{by}{_clock(tree.time)}  {tree.event}"
    indent += "  "
    if not tree.known:
        yield f"{indent}(causes unknown: {_why_unknown(tree)})"
        return
    for (route, *_), group in groupby(tree.causes, lambda cause: (cause.route, cause.node, cause.known)):
        same = list(group)
        if len(same) > SAME_MAX:
            yield from cause_lines(same[0], indent)
            yield f"{indent}({len(same) - 2} more of {route or 'them'}; --json lists them)"
            same = same[-1:]
        for cause in same:
            yield from cause_lines(cause, indent)
    if tree.cut:
        yield f"{indent}(followed {len(tree.causes)} of {tree.parents or 'its'} causes)"


def _why_unknown(tree: Cause) -> str:
    if tree.silent:
        return "no answer"
    if tree.cut:
        return "too deep; run `meshfold why` for this event"
    # A node names no route to those who may not read it, and does not say whether it knows the event.
    return "no node that could be asked retains it" + ("" if tree.route else ", or it is not granted")


def _retention_hint(tree: Cause) -> list[str]:
    """Return a line that says how to keep more causes, if some may have been forgotten."""
    hint = "a producer forgets all causes at a restart or takeover. By default it keeps those of its last 8 events; for more, call graph.flow.retain(route, history=1000)"
    return [hint] if _has_forgotten(tree) else []


def _has_forgotten(tree: Cause) -> bool:
    return not (tree.known or tree.silent or tree.cut) or any(map(_has_forgotten, tree.causes))


def silent_in(tree: Cause) -> set[str]:
    """Return the nodes, with their errors, for lack of whose answers a part of the tree is unknown."""
    own: set[str] = set() if tree.known else set(tree.silent)
    return own.union(*map(silent_in, tree.causes))


def _clock(time_ns: int | None) -> str:
    if time_ns is None:
        return ""
    minutes, ms = divmod(time_ns // 1_000_000 % 86_400_000, 60_000)
    return f" at {minutes // 60:02}:{minutes % 60:02}:{ms / 1000:06.3f}Z"
