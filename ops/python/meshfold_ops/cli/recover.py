"""`meshfold voter recover`: truncate a control log at its damaged end."""

from pathlib import Path
from typing import Annotated

import typer

from meshfold_core.errors import ConfigError
from meshfold_core.formats import Format
from meshfold_ops.cli.options import AsJson
from meshfold_ops.cli.support import emit

__all__ = ("recover",)


def recover(
    folder: Annotated[
        Path,
        typer.Argument(
            description="state directory of the mesh, or the directory of the log; the voter must be stopped"
        ),
    ],
    recover_to: Annotated[
        int, typer.Option("--recover-to", ge=0, description="byte offset at which the damage was found")
    ],
    as_json: AsJson = False,
) -> None:
    """Truncate a damaged control log.

    All entries from the point of damage on are lost. The policy that the voter has saved separately,
    including its revocations, is preserved.

    Example: meshfold voter recover ./mesh --recover-to 4891
    """
    from meshfold_consensus.repair import discard_damage

    logs = [path for path in (*folder.glob("voter/*/raft"), folder) if any(path.glob("log.*"))]
    if not logs:
        raise ConfigError(
            f"there is no control log in {folder}",
            fix="pass the --state-dir of `meshfold up` or `meshfold node run`",
            item=str(folder),
        )
    if len(logs) > 1:
        raise ConfigError(
            f"{folder} has the logs of several voters",
            fix="pass the directory of the damaged log",
            item=str(folder),
        )
    Format.CONTROL_LOG.check_folder(logs[0].resolve().parent)
    state, term = discard_damage(logs[0], recover_to)
    document = {"log": str(logs[0]), "term": term, "commit": state.applied, "keys": len(state.values)}
    lines = [
        f"{logs[0]}: {len(state.values)} keys are left, the next entry is {state.applied + 1}",
        (
            "at its next start the voter resumes from the policy that it has saved,"
            " with its revocations and key epochs"
        ),
        (
            "later grants, members and uses of join tokens are gone: compare `meshfold grant ls` and"
            " `meshfold node ls` with your own records"
        ),
    ]
    emit(document, as_json=as_json, lines=lambda _: lines)
