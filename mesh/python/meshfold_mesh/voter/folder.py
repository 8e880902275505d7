"""The files of a voter: `voter/TAG/raft`, `voter/TAG/keys` and `voter/TAG/signed`.

Voters on one machine have separate folders.
"""

import shutil
from pathlib import Path

from meshfold_core.formats import Format
from meshfold_security import Identity
from meshfold_security.keys import destroy

__all__ = ("erase_keys", "group_folder")


def group_folder(state_dir: Path, identity: Identity) -> Path:
    """Return the folder of a voter.

    :raises UnsupportedFormat: if a newer version has written it
    """
    folder = state_dir / "voter" / identity.tag.hex()
    Format.CONTROL_LOG.check_folder(folder)
    return folder


def erase_keys(state_dir: Path, identity: Identity) -> None:
    """Overwrite and remove the keys of a former voter.

    Its log is retained, because it records the node's votes in case the node is added again.
    """
    folder = group_folder(state_dir, identity) / "keys"
    for path in folder.glob("*.key"):
        destroy(path)
    shutil.rmtree(folder, ignore_errors=True)
