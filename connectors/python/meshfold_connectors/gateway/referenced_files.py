"""Tracks the files that a gateway file references, such as tag lists or an OpenAPI document.

These files are part of the gateway's version: changing one triggers a reload, and they are saved together
with the gateway file.
"""

import contextlib
import dataclasses
import hashlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from meshfold_actors.effects import Effects
from meshfold_connectors.allowed_path import AllowedPath
from meshfold_connectors.gateway.guarded_effects import GuardedEffects
from meshfold_core.errors import WiringError

__all__ = ("Bundle", "ReferencedFiles", "digest_of")

#: A larger file is not read to see whether it has changed.
_HASHED_BYTES_MAX: Final = 1 << 20


def digest_of(path: Path) -> bytes:
    """Return a fingerprint that changes with the content of a file.

    It is empty for a folder, or a file that cannot be read.
    """
    try:
        status = path.stat()
        if status.st_size > _HASHED_BYTES_MAX and path.is_file():
            return b"%d %d %d" % (status.st_ino, status.st_size, status.st_mtime_ns)
        return hashlib.sha256(AllowedPath(path).read()).digest()
    except OSError, ValueError:
        return b""


class Bundle(NamedTuple):
    """The files that came with a gateway file in a revision of the rules."""

    #: Other relative paths start in this folder. Unlike the folder of a file on disk, it is not allowed.
    folder: Path
    #: the copy of each, by its path relative to the gateway file
    copies: Mapping[str, Path]


class ReferencedFiles:
    """Records the files that connectors or templates read as a part of their settings.

    :param copies: for a saved version, the copy to read in place of each file
    """

    def __init__(self, copies: Mapping[Path, Path], bundle: Bundle | None = None) -> None:
        self._copies = copies
        self.bundle = bundle
        self.digests: dict[Path, bytes] = {}
        #: of the regular files that are small enough for `AllowedPath.read`
        self.contents: dict[Path, bytes] = {}

    def bundled(self, path: str | os.PathLike[str]) -> AllowedPath | None:
        """Return the copy of a file that came with the gateway file. Reading it needs no permission."""
        copy = self.bundle and self.bundle.copies.get(os.path.normpath(path))
        return AllowedPath(copy, check_folder=_reject_folder) if copy else None

    def record(self, named: AllowedPath) -> AllowedPath:
        """Record a file that may be read. Return the one to read."""
        path = named.path
        source = AllowedPath(self._copies[path]) if path in self._copies else named
        if path not in self.digests:
            self.digests[path] = digest_of(source.path)
            with contextlib.suppress(OSError):
                self.contents[path] = source.read()
        return source

    def have_changed(self) -> bool:
        """Return whether any of the files has changed since it was recorded."""
        return any(digest_of(path) != digest for path, digest in self.digests.items())

    def recording(self, effects: GuardedEffects) -> Effects:
        """Return the same permissions, with a `read_config` that records its files here."""
        allowed: dict[str, Any] = {
            own.name: getattr(effects, own.name) for own in dataclasses.fields(GuardedEffects)
        }
        return _RecordingEffects(**allowed, named=self)


def _reject_folder(path: Path) -> None:
    raise WiringError("a file of the rules cannot be used as a folder", item="config")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _RecordingEffects(GuardedEffects):
    named: ReferencedFiles

    def read_config(self, path: str | os.PathLike[str]) -> bytes:
        if (bundled := self.named.bundled(path)) is not None:
            return bundled.read()
        self.check_path(path)
        named = AllowedPath(Path(path).absolute(), self.check_path)
        self.named.record(named)
        content = self.named.contents.get(named.path)
        return Effects.read_config(self, path) if content is None else content
