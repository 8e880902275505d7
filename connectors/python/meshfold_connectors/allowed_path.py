"""`AllowedPath`: a file or folder that a setting of a connector names."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

from meshfold_core.folder import open_to_read, read_at_most

__all__ = ("FILE_BYTES_MAX", "AllowedPath", "PathSetting")

#: The size of a file that a connector reads as a whole.
FILE_BYTES_MAX: Final = 64 << 20


@dataclass(frozen=True, slots=True)
class AllowedPath:
    """A path that is resolved and checked at each use, because its symbolic links may change, as when a
    certificate is renewed.

    A gateway gives one to each parameter that is annotated with `PathSetting`. Open what it leads to only
    with a `Folder`. Its methods raise `OSError`, and `EffectDenied` or `WiringError` if the path leads out of
    what the operator has allowed.

    :param check_file: raises unless a path without links may be read. None:
        a program has named it, so it may lead anywhere
    :param check_folder: the same, for all that is in a folder, and also for writing
    """

    path: Path
    check_file: Callable[[Path], object] | None = None
    check_folder: Callable[[Path], object] | None = None

    @classmethod
    def of(cls, given: PathSetting) -> AllowedPath:
        """Return a setting as an `AllowedPath`."""
        return given if isinstance(given, AllowedPath) else cls(Path(given).absolute())

    def folder(self) -> Path:
        """Return the folder without links. It need not exist."""
        return self._resolved(self.check_folder)

    def read(self) -> bytes:
        """Return the content of a regular file of at most `FILE_BYTES_MAX` bytes."""
        return read_at_most(self._resolved(self.check_file), FILE_BYTES_MAX)

    def file_name(self) -> str:
        """Return the name of a regular file without links, for a library that can only open it itself,
        such as OpenSSL.
        """
        with open_to_read(self._resolved(self.check_file)) as file:
            return file.name

    def _resolved(self, check: Callable[[Path], object] | None) -> Path:
        real = Path(os.path.realpath(self.path))
        if check is not None:
            check(real)
        return real

    def __str__(self) -> str:
        return str(self.path)


#: The annotation of a parameter that names a file or a folder.
PathSetting: TypeAlias = Path | str | AllowedPath
