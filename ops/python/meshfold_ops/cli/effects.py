"""`meshfold effects`: what an event has caused, as a tree of lines."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated

import typer

from meshfold_mesh.protocol.event_search import Effect
from meshfold_ops.cli.ask_all import exit_code, unanswered
from meshfold_ops.cli.options import Invocation, on_mesh
from meshfold_ops.cli.why import RETENTION_HINT, event_line

__all__ = ("effects",)


@on_mesh
def effects(call: Invocation, event: Annotated[str, typer.Argument(help="an event's id")]) -> None:
    """What an event has caused on all nodes, as far as they retain it; exit code 1 if a node did not answer.

    Example: meshfold effects $(meshfold route latest edge/host/cpu --json | jq -r .id)
    """
    tree = call.run(lambda node: node.diagnostics.effects(event))
    notes = [] if tree.effects else [f"no effect is retained: {RETENTION_HINT}"]
    if tree.truncated:
        notes.append("there are further effects; run `meshfold effects` for one of these")
    call.emit(tree, lambda _: [*_lines(tree), *notes, *unanswered(tree.silent)])
    raise typer.Exit(exit_code(tree.silent))


def _lines(tree: Effect, indent: str = "") -> Iterator[str]:
    yield f"{indent}{'' if tree.direct else '(through events that are gone) '}{event_line(tree)}"
    for effect in tree.effects:
        yield from _lines(effect, f"{indent}  ")
