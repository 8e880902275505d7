"""Persists the last accepted version of a gateway file in the node's folder.

Copies of the referenced files are written first, each named by the digest of its content. A single record
that lists them is then replaced atomically. After a power failure, either the old or the new version is
therefore complete.
"""

import hashlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from meshfold_core.errors import StoreDamaged
from meshfold_core.files import sync_path
from meshfold_core.formats import Format
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.files import write_private
from meshfold_mesh.protocol.gateways import GatewayFiles

__all__ = ("SavedVersion", "Version")

FOLDER: Final = "gateway-file"
_RECORD: Final = "accepted"


class Version(NamedTuple):
    """A version that was saved.

    It is as untrusted as the file, and must be checked against the present permissions.

    :param copies: the copy of each file that it names
    :param refused_name: another name for its network, which the running gateway has rejected. Empty: none
    """

    data: bytes
    copies: dict[Path, Path]
    refused_name: str
    #: set if it came with the rules
    assigned: GatewayFiles | None


class _Record(msgspec.Struct):
    version: int
    file: bytes
    data: bytes
    named: dict[bytes, str]
    refused_name: str
    assigned: GatewayFiles | None = None


_CODEC: Final = Codec("gateway.saved_version", _Record)


class SavedVersion:
    """The saved version of one file. That of another file, which the node has run before, does not count.

    :param file: None for the files that the rules assign
    """

    def __init__(self, node_folder: Path, file: Path | None) -> None:
        self._folder = node_folder / FOLDER
        self._file = b"" if file is None else os.fsencode(os.path.abspath(file))

    def load(self) -> Version | None:
        """Return the version, or None if there is none.

        :raises StoreDamaged, UnsupportedFormat: if it cannot be used
        """
        try:
            raw = self._read_record()
            record = None if raw is None else _CODEC.decode(raw)
            if record is None or record.file != self._file:
                return None
            copies = {Path(os.fsdecode(path)): self._folder / name for path, name in record.named.items()}
            for (path, copy), name in zip(copies.items(), record.named.values(), strict=True):
                if copy.parent != self._folder or name != _name_of(path, copy.read_bytes()):
                    raise ValueError(f"the copy of {path} has changed")
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            raise StoreDamaged(
                f"the saved gateway file in {self._folder} cannot be read: {error}",
                path=str(self._folder),
                offset=0,
            ) from None
        return Version(record.data, copies, record.refused_name, record.assigned)

    def save(
        self,
        data: bytes,
        named: Mapping[Path, bytes],
        refused_name: str = "",
        assigned: GatewayFiles | None = None,
    ) -> None:
        """Replace the version. It is on disk on return. What is there already is not written again.

        :param named: the content of each file that it names
        :raises OSError: if it cannot be written; the earlier version stays
        :raises UnsupportedFormat: if a newer Meshfold has written the earlier version, which stays
        """
        before = self._read_record()
        names = {path: copy.name for path, copy in self.stage(named).items()}
        listed = {os.fsencode(path): name for path, name in names.items()}
        record = _Record(Format.GATEWAY_FILE.version, self._file, data, listed, refused_name, assigned)
        raw = _CODEC.encode(record)
        if raw != before:
            write_private(self._folder / _RECORD, raw)
        for entry in self._folder.iterdir():
            if entry.name not in (_RECORD, *names.values()):
                entry.unlink()

    def stage(self, named: Mapping[Path, bytes]) -> dict[Path, Path]:
        """Write copies of files, and return them. The next `save` deletes those that it does not list.

        :raises OSError: if they cannot be written
        """
        if not (self._folder / _RECORD).exists():
            self._folder.mkdir(0o700, exist_ok=True)
            sync_path(self._folder.parent)
        copies = {path: self._folder / _name_of(path, content) for path, content in named.items()}
        for path, copy in copies.items():
            if not copy.is_file() or copy.read_bytes() != named[path]:
                write_private(copy, named[path])
        return copies

    def _read_record(self) -> bytes | None:
        try:
            raw = (self._folder / _RECORD).read_bytes()
        except FileNotFoundError:
            return None
        Format.GATEWAY_FILE.check_record(raw, self._folder)
        return raw


def _name_of(path: Path, content: bytes) -> str:
    """The suffix is kept, because a connector may choose its parser by it."""
    return hashlib.sha256(content).hexdigest() + path.suffix[:32]
