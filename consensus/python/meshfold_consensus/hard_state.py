"""The Raft hard state: what a voter must persist besides its log entries.

The state is written to two slots in turn. The layout of a slot, with sizes in bytes:

    version 8 | term 8 | vote 8 | generation 8 | acked bytes 8 | acked index 8 | node 8 | founders 8
    | crc32c 4

A power failure damages at most one slot. The term, the vote and the generation of the current files are in
both slots before `write` returns, so a single damaged slot never loses a vote.
"""

import struct
from dataclasses import astuple, dataclass, replace
from typing import Final

from meshfold_consensus.disk import DiskFile
from meshfold_native import crc32c

__all__ = ("SLOT_BYTES", "HardState", "HardStateFile")

_SLOT: Final = struct.Struct(">QQQQQQQQ")
#: Each slot has a disk block of its own, so that a torn write cannot reach the other one.
SLOT_BYTES: Final = 4096


@dataclass(frozen=True, slots=True)
class HardState:
    """The content of a slot. Version 0 means that nothing has been written yet."""

    version: int = 0
    term: int = 0
    #: the id of the voter that got this voter's vote in `term`; 0 if none did
    vote: int = 0
    #: number of the current log and snapshot files
    generation: int = 0
    #: length of the log file up to the last acknowledged entry
    acked: int = 0
    #: index of the last acknowledged entry
    acked_index: int = 0
    #: id of the voter that owns the log, and fingerprint of the group's founders; 0 if not known
    node: int = 0
    founders: int = 0

    @property
    def promised(self) -> tuple[int, ...]:
        return self.term, self.vote, self.generation, self.node, self.founders

    def encode(self) -> bytes:
        """Return the bytes of a slot."""
        body = _SLOT.pack(*astuple(self))
        return body + crc32c(body).to_bytes(4, "big")


class HardStateFile:
    """The two slots on disk."""

    def __init__(self, file: DiskFile) -> None:
        """Read the slots of `file`.

        :raises OSError: if the file cannot be read
        """
        self._file = file
        self.state = HardState()
        #: whether a slot was written but is damaged, so that it is unknown what it acknowledged
        self.slot_lost = False
        data = file.read()
        for at in (0, SLOT_BYTES):
            raw = data[at : at + _SLOT.size + 4]
            if not raw.strip(b"\0"):
                continue
            body = raw[: _SLOT.size]
            valid = len(raw) == _SLOT.size + 4 and crc32c(body).to_bytes(4, "big") == raw[_SLOT.size :]
            self.slot_lost = self.slot_lost or not valid
            if valid and _SLOT.unpack(body)[0] > self.state.version:
                self.state = HardState(*_SLOT.unpack(body))
        if len(data) < 2 * SLOT_BYTES:
            # Reserve the full length now, so that later writes never need free space.
            file.write(bytes(2 * SLOT_BYTES - len(data)), len(data))
            file.sync()

    def write(self, **changes: int) -> None:
        """Write the next version with these changes. It is durable on return.

        The new version is written to both slots if it changes any of the `promised` fields.

        :raises OSError: if writing fails; it is unknown then which version is on disk
        """
        before = self.state
        self._write_next(changes)
        if self.slot_lost or self.state.promised != before.promised:
            self._write_next({})
            self.slot_lost = False

    def _write_next(self, changes: dict[str, int]) -> None:
        state = replace(self.state, version=self.state.version + 1, **changes)
        self._file.write(state.encode(), (state.version % 2) * SLOT_BYTES)
        self._file.sync()
        self.state = state

    def close(self) -> None:
        """Close the file."""
        self._file.close()
