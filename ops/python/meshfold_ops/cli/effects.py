"""`meshfold effects`: print the downstream lineage of an event as a tree."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Final

import typer

from meshfold_mesh.protocol.event_search import Effect
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.why import RETENTION_HINT, event_line

__all__ = ("effects",)

INCOMPLETE: Final = (
    "there may be other effects: only the memory of running nodes at this site was searched,"
    " not stored events, routes that you may not read, or what handlers did outside the mesh"
)


@on_mesh
def effects(call: Invocation, event: Annotated[str, typer.Argument(help="event id")]) -> None:
    """Show the events that an event caused, across all nodes.

    Only effects that running nodes retain in memory are shown, because stored events are not indexed by
    their causes. Exits with 1 if a node does not respond.

    Example: meshfold effects $(meshfold route latest edge/host/cpu --json | jq -r .id)
    """
    tree = call.run(lambda node: node.diagnostics.effects(event))
    notes = [INCOMPLETE] if tree.effects else [f"no effect is retained: {RETENTION_HINT}", INCOMPLETE]
    if tree.truncated:
        notes.append("there are further effects; run `meshfold effects` for one of these")
    call.emit(tree, lambda _: [*_lines(tree), *notes, *no_response_lines(tree.silent)])
    raise typer.Exit(exit_code(tree.silent))


def _lines(tree: Effect, indent: str = "") -> Iterator[str]:
    yield f"{indent}{'' if tree.direct else '(via events that are no longer retained) '}{event_line(tree)}"
    for effect in tree.effects:
        yield from _lines(effect, f"{indent}  ")
