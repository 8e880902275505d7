"""The records of a journal, and the state that follows from them. No network, no clock."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal

import msgspec

__all__ = ("JournalRecord", "JournalState", "OutputBatch", "commits_between", "next_number")

#: The numbers of a term begin at its token times this. So they are above those of earlier terms, even of lost ones.
#: A term may have more commits: tokens are indexes of the control log, which gets an entry for each snapshot, and snapshots are
#: far fewer commits apart. After restores a token has up to 49 bits, and the product must fit into 63.
TERM_COMMITS: Final = 1 << 12


def next_number(last: int, token: int) -> int:
    """Return the number of the commit after `last`, in the term with this token."""
    return max(last, token * TERM_COMMITS) + 1


def commits_between(after: int, last: int) -> int:
    """Return how many commits there were at least after one number, up to another."""
    return max(0, min(last - after, (last - 1) % TERM_COMMITS + 1))


class OutputBatch(msgspec.Struct, array_like=True, frozen=True):
    """A batch of events for a route."""

    address: str
    first_seq: int
    count: int
    meta: bytes
    payload: bytes
    #: a successor that stores it may have another schema
    schema_id: bytes


class JournalRecord(msgspec.Struct, array_like=True, frozen=True):
    """A claim, or a commit: a `snapshot` with all parts of the state, or a `change` of the commit before it."""

    kind: Literal["claim", "snapshot", "change"]
    token: int
    number: int = 0
    #: None removes a part
    parts: dict[str, bytes | None] = {}
    outputs: list[OutputBatch] = []


@dataclass(slots=True)
class JournalState:
    """The last commit that counts."""

    #: the highest token so far
    token: int = 0
    number: int = 0
    parts: dict[str, bytes] = field(default_factory=dict[str, bytes])
    outputs: list[OutputBatch] = field(default_factory=list[OutputBatch])
    #: the highest number of a commit that could not be applied, because one before it is missing
    unreachable: int = 0

    def apply(self, record: JournalRecord) -> bool:
        """Take the next record of the journal. Return whether it counts."""
        if record.token < self.token:
            return False
        self.token = record.token
        if record.kind == "claim":
            return True
        if record.number <= self.number:
            return False
        if record.kind == "change" and record.number != self.number + 1:
            self.unreachable = max(self.unreachable, record.number)
            return False
        parts = record.parts if record.kind == "snapshot" else {**self.parts, **record.parts}
        self.parts = {name: data for name, data in parts.items() if data is not None}
        self.number = record.number
        self.outputs = record.outputs
        return True

    def changes(self, parts: dict[str, bytes]) -> dict[str, bytes | None]:
        """Return what a record must contain so that the state has these parts."""
        names = self.parts | parts
        return {name: parts.get(name) for name in names if parts.get(name) != self.parts.get(name)}
