"""Access-checked paths in the settings of a connector.

A path is resolved and checked on every use, not only once, because its symbolic links can change, for example
when a certificate is renewed.
"""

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
    """A path that is resolved and checked against the operator's permissions on every use.

    A gateway passes one to each parameter that is annotated with `PathSetting`. Always open the resolved path
    through a `Folder`. The methods raise `OSError` for I/O errors, and `EffectDenied` or `WiringError` if the
    path leads outside of what the operator has allowed.

    :param check_file: raises unless the resolved path may be read. None allows any path, which is the default
        for paths that a program passes directly
    :param check_folder: the same check for reading and writing everything in a folder
    """

    path: Path
    check_file: Callable[[Path], object] | None = None
    check_folder: Callable[[Path], object] | None = None

    @classmethod
    def of(cls, given: PathSetting) -> AllowedPath:
        """Return a setting as an `AllowedPath`."""
        return given if isinstance(given, AllowedPath) else cls(Path(given).absolute())

    def folder(self) -> Path:
        """Return the resolved path of the folder, which does not have to exist."""
        return self._resolved(self.check_folder)

    def read(self) -> bytes:
        """Return the content of a regular file of at most `FILE_BYTES_MAX` bytes."""
        return read_at_most(self._resolved(self.check_file), FILE_BYTES_MAX)

    def file_name(self) -> str:
        """Return the resolved name of a regular file, for a library such as OpenSSL that opens it itself."""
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
