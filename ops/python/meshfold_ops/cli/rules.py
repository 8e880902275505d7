"""`meshfold plan`, `apply` and `export`: the rules of a mesh, from a file."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from meshfold_mesh.base.files import read_named_text
from meshfold_mesh.protocol.rules import (
    RULES_APPLY,
    RULES_EXPORT,
    RULES_PLAN,
    RulesPlan,
    RulesQuery,
    RulesText,
)
from meshfold_ops.cli.grants import grant_line
from meshfold_ops.cli.options import Invocation, on_mesh

__all__ = ("apply", "export", "plan")

RulesFile = Annotated[Path, typer.Argument(help="the file with the rules")]


def _read(path: Path) -> RulesText:
    """Check the file here, so that its errors need no mesh."""
    from meshfold_mesh.rules.parser import RULES_BYTES_MAX, parse_rules

    text = read_named_text(path, RULES_BYTES_MAX, "FILE")
    return RulesText(parse_rules(text, str(path)).text)


def _describe(plan: RulesPlan) -> Iterator[str]:
    for change in plan.changes:
        yield ", ".join([*change.members, *(f"{name} (on joining)" for name in change.future)])
        yield from (f"  + {phrase}" for phrase in change.gains)
        yield from (f"  - {phrase}" for phrase in change.loses)
    if plan.rotates:
        yield f"new keys for {', '.join(plan.rotates)}"
    if plan.temporary:
        yield "temporary grants, which the rules do not change:"
        yield from (f"  {grant_line(grant)}" for grant in plan.temporary)
    yield from (f"note: {note}" for note in plan.notes)
    if not plan.differs:
        yield f"these rules are in force, as revision {plan.revision}"


@on_mesh
def plan(call: Invocation, file: RulesFile = Path("rules.toml")) -> None:
    """Show who would gain and lose what under the rules of a file, and which keys would rotate.

    Example: meshfold plan rules.toml
    """
    request = _read(file)

    def lines(plan: RulesPlan) -> list[str]:
        outlook = [f"`meshfold apply` would write revision {plan.revision + 1}"] if plan.differs else []
        return [*_describe(plan), *outlook]

    call.emit(call.run(lambda node: node.admin.query(RULES_PLAN, request)), lines)


@on_mesh
def apply(call: Invocation, file: RulesFile = Path("rules.toml")) -> None:
    """Put the rules of a file in force. After `meshfold plan`, it fails if the mesh has changed since.

    Example: meshfold apply rules.toml
    """
    request = _read(file)

    def lines(plan: RulesPlan) -> list[str]:
        return [*_describe(plan), *([f"applied revision {plan.revision}"] if plan.differs else [])]

    call.emit(call.run(lambda node: node.admin.query(RULES_APPLY, request)), lines)


@on_mesh
def export(
    call: Invocation,
    revision: Annotated[
        int | None, typer.Option(min=0, max=2**53, help="one of the 20 before the one in force")
    ] = None,
) -> None:
    """Print the rules in force, or an earlier revision. To go back to that, apply it.

    Example: meshfold export
    """
    call.emit(
        call.run(lambda node: node.admin.query(RULES_EXPORT, RulesQuery(revision))),
        lambda rules: rules.text.splitlines(),
    )
