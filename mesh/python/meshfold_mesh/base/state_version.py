"""Decides what happens to a state directory that Meshfold 0.4 has written.

This release reads all its files as they are, but writes records that 0.4 cannot read. So the directory gets a
new version first, and 0.4 then refuses it as a whole. A member does that when it starts, so that a device
needs nothing but the new software. A voter waits for `meshfold upgrade offline`, because a rolling upgrade
would leave its mesh without a majority and without a backup.
"""

import os
from pathlib import Path
from typing import Final

from meshfold_core.errors import UnsupportedFormat
from meshfold_core.files import replace_file
from meshfold_core.formats import VERSION_FILE, Format, folder_version

__all__ = ("check_state_version", "needs_upgrade", "upgrade_state_version")

_VERSION_OF_LEVEL_3: Final = 3


def needs_upgrade(folder: Path) -> bool:
    """Return whether 0.4 can still run on a state directory."""
    return folder_version(folder) == _VERSION_OF_LEVEL_3


def check_state_version(folder: Path) -> None:
    """Check that this release may use a state directory.

    :raises UnsupportedFormat: if it cannot read the directory, or that is a voter's and needs the upgrade
    :raises StoreDamaged: if its version is not a number
    """
    if not needs_upgrade(folder):
        Format.STATE_FOLDER.check_folder(folder)
    elif (folder / "voter").is_dir():
        raise UnsupportedFormat(
            f"Meshfold 0.4 has written the voter in {folder}, and this upgrade needs a stop of the mesh",
            fix=f"stop all voters and NATS servers, and run `meshfold upgrade offline {folder}`",
            path=str(folder),
            version=_VERSION_OF_LEVEL_3,
            supported=Format.STATE_FOLDER.version,
        )


def upgrade_state_version(folder: Path) -> None:
    """Give a state directory of 0.4 the version of this release, durably. Others are left as they are.

    :raises OSError: if it cannot be written
    """
    if needs_upgrade(folder):
        path = folder / VERSION_FILE
        owner = path.stat()
        # Anybody may read it, because root may be interrupted before it has restored the owner.
        replace_file(path, b"%d\n" % Format.STATE_FOLDER.version, 0o644, is_shared=True)
        if os.geteuid() == 0:
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
