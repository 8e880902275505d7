"""`meshfold voter backup` and `meshfold voter restore`: save and restore the state of a voter."""

import time
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from meshfold_mesh.base.files import as_config_error, read_named, write_private
from meshfold_ops.cli.members import Folder, PassphraseFile, root_lock
from meshfold_ops.cli.options import AsJson
from meshfold_ops.cli.support import emit
from meshfold_ops.cli.voter_commands import KeyFile, PolicyFile, read_policy

__all__ = ("backup", "restore")

File = Annotated[Path, typer.Argument(description="path of the backup file")]


def backup(
    file: File,
    folder: Annotated[Path, typer.Option("--state-dir", description="state directory of a voter")],
    as_json: AsJson = False,
) -> None:
    """Back up the keys and the control log of a voter to an encrypted file.

    Only the root key can decrypt the file. The voter can keep running. Each voter also writes backups
    automatically, to `backups` in its state directory.

    Example: meshfold voter backup mesh.backup --state-dir ./mesh
    """
    from meshfold_mesh.member.enrolment.backup_file import create_backup

    with as_config_error("create the backup"):
        data = create_backup(folder, time.time_ns() // 1_000_000)
        write_private(file, data)
    emit(
        {"file": str(file), "bytes": len(data)},
        as_json=as_json,
        lines=lambda _: [f"wrote {len(data):,} bytes to {file}"],
    )


def restore(
    file: File,
    folder: Folder,
    passphrase_file: PassphraseFile = None,
    key_file: KeyFile = None,
    policy: PolicyFile = None,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes", description="perform the restore; without this option, the backup is only verified"
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Restore a backup as the only voter of its mesh.

    Use this command when all voters are lost.

    Example: meshfold voter restore mesh.backup --state-dir ./mesh --key-file ./root.key --yes
    """
    from meshfold_mesh.member.enrolment.backup_file import BACKUP_BYTES_MAX, open_backup
    from meshfold_mesh.voter.rebuild import MAY_BE_LOST
    from meshfold_ops.deploy.backup import restore_backup

    data = read_named(file, BACKUP_BYTES_MAX, "FILE")
    lock = root_lock(passphrase_file, key_file, new=False)
    saved = open_backup(data, lock, str(file))
    created = f"{datetime.fromtimestamp(saved.created_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
    with as_config_error("restore the backup"):
        rebuilt = restore_backup(
            saved, folder.absolute(), lock, newer_policy=read_policy(policy), dry_run=not yes
        )
    lines = [
        f"the backup was created at {created}, and signed by a voter of this root key",
        f"it contains the voter {rebuilt.voter}, and the control log up to entry {rebuilt.last_index}",
        *(f"restoring it retires the voter {name}" for name in rebuilt.retired),
        "changes made after the backup are lost:",
        *(f"  {text}" for text in MAY_BE_LOST),
        f"start it: meshfold node run --state-dir {folder}"
        if yes
        else "nothing was restored: run the command again with --yes",
    ]
    emit(
        {**asdict(rebuilt), "created": created, "restored": yes, "may_be_lost": MAY_BE_LOST},
        as_json=as_json,
        lines=lambda _: lines,
    )
