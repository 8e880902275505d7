"""Identity and grants as files in the folder of a node."""

import contextlib
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from meshfold_mesh.base.files import write_private
from meshfold_security import Grant, Identity

__all__ = ("REVOKED_SUFFIX", "disable_grants", "read_grants", "read_identity", "remove_grants", "save_grants")

#: Appended to the name of a revoked grant's file.
REVOKED_SUFFIX: Final = ".revoked"


def read_identity(folder: Path) -> Identity | None:
    """The identity in the folder, if there is one."""
    path = folder / "identity"
    return Identity.parse(path.read_bytes()) if path.exists() else None


def read_grants(folder: Path) -> tuple[Grant, ...]:
    """The grants in the folder."""
    return tuple(_grant_files(folder).values())


def _grant_files(folder: Path) -> dict[Path, Grant]:
    grants: dict[Path, Grant] = {}
    for path in sorted(folder.glob("*.grant")):
        # Another process of this node may remove an expired one.
        with contextlib.suppress(FileNotFoundError):
            grants[path] = Grant.parse(path.read_bytes())
    return grants


def save_grants(folder: Path, grants: Iterable[Grant]) -> bool:
    """Add grants to the folder. Return whether any was new."""
    added = False
    for grant in grants:
        path = folder / f"{grant.hash.hex()}.grant"
        if not path.exists():
            write_private(path, grant.raw)
            added = True
    return added


def remove_grants(folder: Path, hashes: Iterable[bytes]) -> None:
    """Remove the files that `save_grants` wrote of these grants."""
    for grant_hash in hashes:
        (folder / f"{grant_hash.hex()}.grant").unlink(missing_ok=True)


def disable_grants(folder: Path, hashes: Iterable[bytes]) -> None:
    """Delete the files that `save_grants` wrote for revoked grants.

    Other files of these grants are renamed, so that they are no longer read.
    """
    revoked = frozenset(hashes)
    for path, grant in _grant_files(folder).items():
        if grant.hash not in revoked:
            continue
        if path.stem == grant.hash.hex():
            path.unlink(missing_ok=True)
        else:
            path.rename(path.with_name(path.name + REVOKED_SUFFIX))
