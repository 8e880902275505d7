"""The entries and snapshots of the control log."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

__all__ = ("Entry", "Kind", "Snapshot")


class Kind(IntEnum):
    """The purpose of an entry."""

    #: the first entry of a leader in its term
    EMPTY = 0
    #: a change of the control state
    COMMAND = 1
    #: a change of the voters
    MEMBERS = 2


@dataclass(frozen=True, slots=True)
class Entry:
    """One entry of the log."""

    index: int
    term: int
    kind: Kind
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The control state after the entry `index`. It replaces all entries up to that one."""

    index: int
    term: int
    state: bytes
