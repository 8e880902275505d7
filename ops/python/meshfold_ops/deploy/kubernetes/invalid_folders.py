"""Renames a state directory that its pod can no longer use. Only the operator deletes one."""

import itertools
from pathlib import Path

from meshfold_mesh.base.files import as_config_error
from meshfold_ops.deploy.kubernetes.pod import log

__all__ = ("rename_invalid", "was_renamed")


def rename_invalid(folder: Path, reason: str) -> None:
    """Rename a folder to `NAME.invalid-N`, unless it is missing or empty.

    :raises ConfigError: if the volume cannot be written
    """
    if not any(folder.glob("*")):
        return
    paths = (folder.with_name(f"{folder.name}.invalid-{number}") for number in itertools.count(1))
    with as_config_error("rename the state directory"):
        renamed = folder.rename(next(path for path in paths if not path.exists()))
    log.warning("%s, so this pod joins as a new node; delete %s when you no longer need it", reason, renamed)


def was_renamed(folder: Path) -> bool:
    """Whether the volume has an earlier state directory."""
    return any(folder.parent.glob(f"{folder.name}.invalid-*"))
