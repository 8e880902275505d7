"""`meshfold upgrade`: upgrade the folders of 0.4, and show and raise the format level of a mesh."""

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from meshfold_core.model.registry import ExitCode
from meshfold_core.record_codec import NEWEST_LEVEL
from meshfold_mesh.base.files import as_config_error
from meshfold_mesh.protocol.upgrades import (
    UPGRADE_FINISH,
    UPGRADE_STATUS,
    FinishUpgrade,
    UpgradeQuery,
    UpgradeStatus,
)
from meshfold_ops.cli.options import AsJson, Invocation, on_mesh
from meshfold_ops.cli.support import emit, say

if TYPE_CHECKING:
    from meshfold_mesh.node import Node
    from meshfold_ops.deploy.offline_upgrade import UpgradeStep

__all__ = ("app",)

#: By the kind of a step: the text if nothing is left to do, and what follows the backup.
_STEP_TEXTS: Final = {
    "state directory": ("needs no upgrade", ", and then marked so that 0.4 no longer starts on it"),
    "NATS store": ("already has a backup, which is kept", ""),
    "systemd unit": ("needs no upgrade", ", and then changed from --dir to --state-dir"),
}

app = typer.Typer(
    no_args_is_help=True, description="Upgrade from 0.4, or follow and finish a rolling upgrade."
)


@app.command()
def offline(
    folders: Annotated[
        list[Path],
        typer.Argument(description="the state directories of this machine, and its NATS server's store_dir"),
    ],
    yes: Annotated[
        bool,
        typer.Option("--yes", description="perform the upgrade; without this option, it is only described"),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Upgrade the folders of this machine and their systemd units from Meshfold 0.4, after a backup of each.

    First stop the voters and the NATS servers on all machines. If the command is interrupted, run it again.

    Example: meshfold upgrade offline ./mesh --yes
    """
    from meshfold_ops.deploy.offline_upgrade import plan_upgrade, run_upgrade

    with as_config_error("upgrade"):
        plan = plan_upgrade(folders)
        if yes:
            run_upgrade(plan, lambda step: say(f"copying {step.size_bytes:,} bytes to {step.backup}"))
    document = {"steps": [asdict(step) for step in plan], "upgraded": yes}
    emit(document, as_json=as_json, lines=lambda _: _offline_lines(plan, yes=yes))


def _offline_lines(plan: list[UpgradeStep], *, yes: bool) -> list[str]:
    lines: list[str] = []
    for step in plan:
        done, change = _STEP_TEXTS[step.kind]
        copied = f"{'was' if yes else 'will be'} copied to {step.backup} ({step.size_bytes:,} bytes){change}"
        lines.append(f"the {step.kind} {step.path} {done if step.state == 'done' else copied}")
    if all(step.state == "done" for step in plan):
        return lines
    if not yes:
        return [*lines, "nothing was changed: run the command again with --yes"]
    return [
        *lines,
        "when all machines of the voters are upgraded, start the mesh, and check `meshfold status`",
        "to roll back, stop it, and give each backup the name of its original on all machines",
    ]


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
        bool,
        typer.Option("--force", description="finish although members are behind; they stop until upgraded"),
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
