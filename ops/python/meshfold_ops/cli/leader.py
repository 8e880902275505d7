"""`meshfold control leader`: show the leader of a group, or make it step down."""

import contextlib
from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_core.errors import GrantDenied, WiringError
from meshfold_core.model.registry import ExitCode
from meshfold_mesh.protocol.elections import GROUP_LEADER, GROUP_STEP_DOWN, GroupName, GroupRow, StepDown
from meshfold_ops.cli.options import Invocation, on_mesh

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("leader",)


@on_mesh
def leader(
    call: Invocation,
    group: Annotated[
        str,
        typer.Argument(
            description="`control`, the name of an election, or the name of a consumer with failover"
        ),
    ],
    step_down: Annotated[
        bool, typer.Option("--step-down", description="make the current leader step down")
    ] = False,
) -> None:
    """Show the leader of a group, with its term and fencing token.

    Exits with 1 if the group has no leader.

    Example: meshfold control leader pressure --step-down
    """

    def lines(row: GroupRow) -> list[str]:
        if row.leader is None:
            return [f"nobody leads {group}, or there is no such election; `meshfold status` lists them"]
        said = f"{row.leader} leads {group} in term {row.term}, token {row.token}"
        return [f"{said}: asked to step down" if step_down else said]

    async def fetch(node: Node, name: str) -> GroupRow:
        if step_down:
            return await node.admin.query(GROUP_STEP_DOWN, StepDown(name))
        return await node.admin.query(GROUP_LEADER, GroupName(name))

    async def operation(node: Node) -> GroupRow:
        row = await fetch(node, group)
        if row.leader is None:
            with contextlib.suppress(WiringError, GrantDenied):
                from meshfold_mesh.member.consumer_names import TaskName

                task = await fetch(node, TaskName(group, "main").election)
                return row if task.leader is None else task
        return row

    document = call.run(operation, needs_keys=False)
    call.emit(document, lines)
    raise typer.Exit(ExitCode.HOLDS if document.leader is not None else ExitCode.DOES_NOT_HOLD)
