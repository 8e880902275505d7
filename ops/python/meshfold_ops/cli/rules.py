"""`meshfold plan`, `apply` and `export`: manage the rules of a mesh as a file."""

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

RulesFile = Annotated[Path, typer.Argument(help="path of the rules file")]


def _read(path: Path) -> RulesText:
    """Read and validate the file locally, so that errors are reported without a running mesh."""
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
    """Preview the changes that a rules file would make.

    The plan shows which members would gain or lose permissions, and which keys would be rotated.

    Example: meshfold plan rules.toml
    """
    request = _read(file)

    def lines(plan: RulesPlan) -> list[str]:
        outlook = [f"`meshfold apply` would write revision {plan.revision + 1}"] if plan.differs else []
        return [*_describe(plan), *outlook]

    call.emit(call.run(lambda node: node.admin.query(RULES_PLAN, request)), lines)


@on_mesh
def apply(call: Invocation, file: RulesFile = Path("rules.toml")) -> None:
    """Apply a rules file to the mesh.

    After `meshfold plan`, the command fails if the mesh has changed since the plan was made.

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
        int | None,
        typer.Option(min=0, max=2**53, help="earlier revision to print; the 20 previous revisions are kept"),
    ] = None,
) -> None:
    """Print the current rules, or an earlier revision.

    To roll back, apply the exported revision.

    Example: meshfold export
    """
    call.emit(
        call.run(lambda node: node.admin.query(RULES_EXPORT, RulesQuery(revision))),
        lambda rules: rules.text.splitlines(),
    )
