"""`meshfold upgrade`: show and raise the format level of a mesh."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_core.model.registry import ExitCode
from meshfold_core.record_codec import NEWEST_LEVEL
from meshfold_mesh.protocol.upgrades import (
    UPGRADE_FINISH,
    UPGRADE_STATUS,
    FinishUpgrade,
    UpgradeQuery,
    UpgradeStatus,
)
from meshfold_ops.cli.options import Invocation, on_mesh

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("app",)

app = typer.Typer(no_args_is_help=True, help="Follow and finish a rolling upgrade of Meshfold.")


@app.command()
@on_mesh
def status(call: Invocation) -> None:
    """Show the format level of the mesh, and who cannot read the newest one.

    An offline member or site counts with its last announcement. Exits with 1 if one of them is behind.

    Example: meshfold upgrade status
    """

    async def operation(node: Node) -> UpgradeStatus:
        return await node.admin.query(UPGRADE_STATUS, UpgradeQuery(NEWEST_LEVEL))

    state = call.run(operation, needs_keys=False)
    call.emit(state, _lines)
    raise typer.Exit(ExitCode.DOES_NOT_HOLD if state.behind else ExitCode.HOLDS)


@app.command()
@on_mesh
def finish(
    call: Invocation,
    force: Annotated[
        bool, typer.Option("--force", help="finish although members are behind; they stop until upgraded")
    ] = False,
) -> None:
    """Raise the format level of the mesh to the newest one.

    After that, no node can be rolled back to a release that does not support this level. The command refuses
    while a member or a linked site has not announced the level.

    Example: meshfold upgrade finish
    """

    async def operation(node: Node) -> UpgradeStatus:
        request = FinishUpgrade(NEWEST_LEVEL, force)
        return await node.admin.change_policy(
            UPGRADE_FINISH, request, lambda state, record: record.format_level >= state.target
        )

    call.emit(call.run(operation, needs_keys=False), _lines)


def _lines(state: UpgradeStatus) -> list[str]:
    lines = [
        f"the mesh writes format level {state.level}",
        f"{state.ready} of {state.total} members and sites can read level {state.target}",
        *(
            f"behind: {row.kind} {row.name}, level {row.level}" + (", offline" if row.online is False else "")
            for row in state.behind
        ),
    ]
    if state.level < state.target:
        first = "upgrade those that are behind, then " if state.behind else ""
        lines.append(f"a rollback is still possible; to finish, {first}run `meshfold upgrade finish`")
    return lines
