"""`meshfold leader`: show the leader of a group, or make it step down."""

from __future__ import annotations

import contextlib
from typing import Annotated, Any

import typer
from meshfold.core.errors import GrantDenied, WiringError
from meshfold.core.model.registry import ExitCode
from meshfold.mesh.member.work_names import TaskName
from meshfold.ops.cli.options import Call, on_mesh
from meshfold.ops.cli.voters import ask_voters

__all__ = ("leader",)

ASK_S = 5.0


@on_mesh
def leader(
    call: Call,
    group: Annotated[str, typer.Argument(help="`control`, or the name of an election or a singleton")],
    step_down: Annotated[
        bool, typer.Option("--step-down", help="make the leader give way to another")
    ] = False,
) -> None:
    """Who leads a group, with term and token; exit code 1 if nobody does.

    Example: meshfold leader pressure --step-down
    """
    command = "group_step_down" if step_down else "group_leader"

    def lines(found: dict[str, Any]) -> list[str]:
        if found["leader"] is None:
            return [f"nobody leads {group}, or there is no such election; `meshfold status` lists them"]
        said = f"{found['leader']} leads {group} in term {found['term']}, token {found['token']}"
        return [f"{said}: told to step down" if step_down else said]

    async def ask(node: Any) -> dict[str, Any]:
        found = await ask_voters(node, command, {"group": group}, ASK_S)
        if found["leader"] is None:
            with contextlib.suppress(WiringError, GrantDenied):
                task = await ask_voters(node, command, {"group": TaskName(group, "main").election}, ASK_S)
                return found if task["leader"] is None else task
        return found

    document = call.run(ask, needs_keys=False)
    call.emit(document, lines)
    raise typer.Exit(ExitCode.HOLDS if document["leader"] is not None else ExitCode.DOES_NOT_HOLD)
