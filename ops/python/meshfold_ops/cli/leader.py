"""`meshfold leader`: show the leader of a group, or make it step down."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Annotated

import typer

from meshfold_core.errors import GrantDenied, WiringError
from meshfold_core.model.registry import ExitCode
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.elections import GROUP_LEADER, GROUP_STEP_DOWN, GroupName, GroupRow, StepDown
from meshfold_ops.cli.options import Invocation, on_mesh

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("leader",)


@on_mesh
def leader(
    call: Invocation,
    group: Annotated[
        str, typer.Argument(help="`control`, or the name of an election, or of a consumer with failover")
    ],
    step_down: Annotated[
        bool, typer.Option("--step-down", help="make the leader give way to another")
    ] = False,
) -> None:
    """Who leads a group, with term and token; exit code 1 if nobody does.

    Example: meshfold leader pressure --step-down
    """

    def lines(row: GroupRow) -> list[str]:
        if row.leader is None:
            return [f"nobody leads {group}, or there is no such election; `meshfold status` lists them"]
        said = f"{row.leader} leads {group} in term {row.term}, token {row.token}"
        return [f"{said}: told to step down" if step_down else said]

    async def ask(node: Node, name: str) -> GroupRow:
        if step_down:
            return await node.admin.query(GROUP_STEP_DOWN, StepDown(name))
        return await node.admin.query(GROUP_LEADER, GroupName(name))

    async def work(node: Node) -> GroupRow:
        row = await ask(node, group)
        if row.leader is None:
            with contextlib.suppress(WiringError, GrantDenied):
                task = await ask(node, TaskName(group, "main").election)
                return row if task.leader is None else task
        return row

    document = call.run(work, needs_keys=False)
    call.emit(document, lines)
    raise typer.Exit(ExitCode.HOLDS if document.leader is not None else ExitCode.DOES_NOT_HOLD)
