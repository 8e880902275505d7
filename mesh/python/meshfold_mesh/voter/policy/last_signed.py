"""Persists the rank of the last policy record that a voter signed, so it never signs one rank twice.

The file has the same 48 bytes twice, so that one copy may be damaged: policy epoch 4 | log index 8 | digest
32 | crc32c 4
"""

import struct
from pathlib import Path
from typing import Final, NamedTuple

from meshfold_core.errors import StoreDamaged
from meshfold_mesh.base.files import write_private
from meshfold_native import crc32c

__all__ = ("LastSigned", "Rank")

_COPY: Final = struct.Struct(">IQ32sI")


class Rank(NamedTuple):
    """The rank of a policy record. Of two records, the one with the higher rank is newer."""

    policy_epoch: int
    log_index: int


class LastSigned:
    """The rank and digest of the last signed record."""

    def __init__(self, path: Path) -> None:
        """Read the file, if it exists.

        :raises StoreDamaged: if both copies are damaged
        """
        self._path = path
        self.rank = Rank(0, 0)
        self.digest = bytes(32)
        if not path.exists():
            return
        data = path.read_bytes()
        for at in (0, _COPY.size):
            copy = data[at : at + _COPY.size]
            if len(copy) == _COPY.size and crc32c(copy[:-4]) == int.from_bytes(copy[-4:], "big"):
                epoch, index, self.digest, _ = _COPY.unpack(copy)
                self.rank = Rank(epoch, index)
                return
        raise StoreDamaged(
            f"{path} is damaged, so it is unknown which policy this voter signed",
            fix="restore the file, or leave this voter out: the others continue without it",
            path=str(path),
            offset=0,
        )

    def save(self, rank: tuple[int, int], digest: bytes) -> None:
        """Replace the rank and digest. They are on disk on return. Blocks.

        :raises OSError: if the file cannot be written; nothing has changed then
        """
        body = _COPY.pack(*rank, digest, 0)[:-4]
        write_private(self._path, 2 * (body + crc32c(body).to_bytes(4, "big")))
        self.rank = Rank(*rank)
        self.digest = digest
