"""The records of a changelog, and the state that results from them.

This module uses no network and no clock.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

import msgspec

from meshfold_core.operators.state_changes import Increment
from meshfold_core.record_codec import Codec
from meshfold_mesh.durable.position import ProducerPosition

__all__ = (
    "CHANGELOG_RECORD",
    "FRAME_BYTES",
    "ChangelogRecord",
    "ChangelogState",
    "OutputBatch",
    "SavedParts",
    "commits_between",
    "framed",
    "next_number",
    "unframed",
)

#: The storage overhead of a batch beyond its events.
FRAME_BYTES: Final = 1024
#: A state in named parts. An increment is appended to the part of the last commit.
SavedParts: TypeAlias = Mapping[str, bytes | Increment]

#: The commit numbers of a run start at its token times this constant, so they are higher than those of all
#: earlier runs, including lost ones. A run may have more commits than this: tokens are indexes in the control
#: log, which gets an entry for each mark, and marks are far fewer commits apart. After restores, a token has
#: up to 49 bits, and the product must fit into 63 bits.
LEASE_COMMITS: Final = 1 << 12


def framed(data: bytes) -> bytes:
    """Prefix data with its length, for a part that consists of increments."""
    return len(data).to_bytes(4) + data


def unframed(part: bytes) -> Iterator[memoryview]:
    """Yield what was `framed` and appended to a part."""
    view = memoryview(part)
    while view:
        end = 4 + int.from_bytes(view[:4])
        yield view[4:end]
        view = view[end:]


def next_number(last: int, token: int) -> int:
    """Return the number of the commit after `last`, in the run with this token."""
    return max(last, token * LEASE_COMMITS) + 1


def commits_between(after: int, last: int) -> int:
    """Return the minimum number of commits after `after`, up to and including `last`."""
    return max(0, min(last - after, (last - 1) % LEASE_COMMITS + 1))


class OutputBatch(msgspec.Struct, array_like=True, frozen=True):
    """A batch of events for a route."""

    address: str
    first_seq: int
    count: int
    meta: bytes
    payload: bytes
    #: A successor that stores this batch may have a different schema.
    schema_id: bytes
    #: whether an event has the taint TRUST_MIXED_SOURCES, so that the batch must not be compressed
    mixed_sources: bool = False
    position: ProducerPosition | None = None

    @property
    def size_bytes(self) -> int:
        """The bytes of its events."""
        return len(self.meta) + len(self.payload)


class ChangelogRecord(msgspec.Struct, array_like=True, frozen=True):
    """A claim, or a commit: a `snapshot` with all parts of the state,
    or a `change` of the commit before it.
    """

    kind: Literal["claim", "snapshot", "change"]
    token: int
    number: int = 0
    #: None removes a part
    parts: dict[str, bytes | None] = {}
    outputs: list[OutputBatch] = []
    #: For a change: the number of the previous commit, and the bytes to append to parts.
    after: int = 0
    increments: dict[str, bytes] = {}


CHANGELOG_RECORD: Final = Codec("consumer.changelog", ChangelogRecord)


@dataclass(slots=True)
class ChangelogState:
    """The state after the last valid commit."""

    #: the highest token so far
    token: int = 0
    number: int = 0
    #: Each part as it was last written in full, and what has been appended to it since.
    parts: dict[str, bytes] = field(default_factory=dict[str, bytes])
    appended: dict[str, bytearray] = field(default_factory=dict[str, bytearray])
    outputs: list[OutputBatch] = field(default_factory=list[OutputBatch])
    #: the highest number of a commit that could not be applied, because one before it is missing
    unreachable: int = 0
    #: those commits, since the last snapshot
    after_gap: list[ChangelogRecord] = field(default_factory=list[ChangelogRecord])

    def check_invariants(self) -> None:
        """Assert that nothing is left of removed parts, and that every gap is known."""
        assert self.appended.keys() <= self.parts.keys(), "increments belong to no part"
        assert self.number or not (self.parts or self.outputs), "there is a state without a commit"
        for record in self.after_gap:
            assert record.kind == "change", "a record that needs no earlier one was not applied"
            assert record.number <= self.unreachable, "a gap is not reported"
            assert record.token <= self.token, "a commit has not fenced the earlier runs"

    def fill_gap(self, copy: ChangelogState) -> None:
        """Continue from a newer copy of the state, and apply the stored commits that follow it."""
        self.number = copy.number
        self.parts = dict(copy.joined())
        self.appended = {}
        self.outputs = copy.outputs
        records, self.after_gap = self.after_gap, []
        for record in records:
            # It was stored before the claims that have raised the token since.
            self.apply(msgspec.structs.replace(record, token=self.token))

    def apply(self, record: ChangelogRecord) -> bool:
        """Apply the next record of the changelog. Return whether it is valid."""
        if record.token < self.token:
            return False
        self.token = record.token
        if record.kind == "claim":
            return True
        if record.number <= self.number:
            return False
        if record.kind == "change" and record.after != self.number:
            self.unreachable = max(self.unreachable, record.number)
            self.after_gap.append(record)
            return False
        if record.kind == "snapshot":
            self.after_gap = []
            self.parts = {}
            self.appended = {}
        for name, data in record.parts.items():
            self.appended.pop(name, None)
            if data is None:
                self.parts.pop(name, None)
            else:
                self.parts[name] = data
        for name, increment in record.increments.items():
            self.appended.setdefault(name, bytearray()).extend(increment)
        self.number = record.number
        self.outputs = record.outputs
        return True

    @property
    def size_bytes(self) -> int:
        """The bytes of all parts, with what was appended."""
        return sum(map(len, self.parts.values())) + sum(map(len, self.appended.values()))

    def joined(self) -> dict[str, bytes]:
        """Return each part with what was appended to it."""
        return {name: data + self.appended.get(name, b"") for name, data in self.parts.items()}

    def sizes(self, parts: SavedParts) -> tuple[int, int]:
        """Return the bytes of whole parts, and the appended bytes,
        that the state would have with these parts.
        """
        whole = appended = 0
        for name, part in parts.items():
            if isinstance(part, Increment):
                whole += len(name) + len(self.parts[name])
                appended += len(self.appended.get(name, b"")) + len(part.data)
            else:
                whole += len(name) + len(part)
        return whole, appended

    def added_bytes(self, parts: SavedParts) -> int:
        """Return by how many bytes these parts exceed those of the state. Shorter parts are ignored."""
        return sum(
            len(part.data)
            if isinstance(part, Increment)
            else max(0, len(part) - len(self.parts.get(name, b"")) - len(self.appended.get(name, b"")))
            for name, part in parts.items()
        )

    def changed_bytes(self, parts: SavedParts) -> int:
        """Return about how many bytes `change` would have for these parts."""
        return sum(
            len(part.data) if isinstance(part, Increment) else len(part) * (part != self.parts.get(name))
            for name, part in parts.items()
        )

    def change(
        self, token: int, number: int, parts: SavedParts, outputs: list[OutputBatch]
    ) -> ChangelogRecord:
        """Return a record that changes the state to these parts. It contains only the parts that differ."""
        changed: dict[str, bytes | None] = {name: None for name in self.parts if name not in parts}
        increments: dict[str, bytes] = {}
        for name, part in parts.items():
            if not isinstance(part, Increment):
                if name in self.appended or part != self.parts.get(name):
                    changed[name] = part
            elif part.data:
                increments[name] = part.data
        return ChangelogRecord("change", token, number, changed, outputs, self.number, increments)

    def snapshot(
        self, token: int, number: int, parts: SavedParts, outputs: list[OutputBatch]
    ) -> ChangelogRecord:
        """Return a record with the same effect that needs no earlier one."""
        whole: dict[str, bytes | None] = {
            name: b"".join((self.parts[name], self.appended.get(name, b""), part.data))
            if isinstance(part, Increment)
            else part
            for name, part in parts.items()
        }
        return ChangelogRecord("snapshot", token, number, whole, outputs)
