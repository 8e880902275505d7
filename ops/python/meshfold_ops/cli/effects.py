"""`meshfold why --effects`: print the downstream lineage of an event as a tree."""

from collections.abc import Iterator
from typing import Final, NoReturn

import typer

from meshfold_mesh.protocol.event_search import Effect
from meshfold_ops.cli.missing_responses import exit_code, no_response_lines
from meshfold_ops.cli.options import Invocation
from meshfold_ops.lookup.event_line import RETENTION_HINT, event_line

__all__ = ("show_effects",)

INCOMPLETE: Final = (
    "there may be other effects: only the memory of running nodes at this site was searched,"
    " not stored events, routes that you may not read, or what handlers did outside the mesh"
)


def show_effects(call: Invocation, event: str) -> NoReturn:
    """Print those that running nodes retain, and exit. Stored events are not indexed by their causes."""
    tree = call.run(lambda node: node.diagnostics.effects(event))
    notes = [INCOMPLETE] if tree.effects else [f"no effect is retained: {RETENTION_HINT}", INCOMPLETE]
    if tree.truncated:
        notes.append("there are further effects; run `meshfold why --effects` for one of these")
    call.emit(tree, lambda _: [*_lines(tree), *notes, *no_response_lines(tree.silent)])
    raise typer.Exit(exit_code(tree.silent))


def _lines(tree: Effect, indent: str = "") -> Iterator[str]:
    yield f"{indent}{'' if tree.direct else '(via events that are no longer retained) '}{event_line(tree)}"
    for effect in tree.effects:
        yield from _lines(effect, f"{indent}  ")
