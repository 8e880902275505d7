"""`ChangelogState`: the state that results from the records of a changelog.

Invariants:
- A commit counts completely or not at all, also if it has several records.
- The state is always that after some commit. A reader that lacks earlier commits gets it from the next round
  that it has read completely.

This module uses no network and no clock.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from meshfold_core.operators.layers import Rewrite
from meshfold_core.operators.state_changes import Increment
from meshfold_mesh.consumers.checkpoints.records import ChangelogRecord, Commit, OutputBatch, SavedParts
from meshfold_mesh.consumers.checkpoints.stored_parts import StoredParts

__all__ = ("ChangelogState",)


class _StoredCommit(NamedTuple):
    records: list[ChangelogRecord]
    #: that of its first record
    position: int


class _Round(NamedTuple):
    """A round that has begun."""

    position: int
    #: by part, how many of its pieces the round replaces
    replaced: dict[str, int]


@dataclass(slots=True)
class ChangelogState:
    """The state after the last valid commit."""

    #: the highest token so far
    token: int = 0
    number: int = 0
    parts: StoredParts = field(default_factory=StoredParts)
    outputs: list[OutputBatch] = field(default_factory=list[OutputBatch])
    #: the size of the parts if each were written whole
    size_bytes: int = 0
    #: Where the last finished round begins. Earlier records are not needed.
    first_position: int = 0
    #: the highest number of a commit that could not be applied, because one before it is missing
    unreachable: int = 0
    #: those commits, since the last one that was applied
    after_gap: list[_StoredCommit] = field(default_factory=list[_StoredCommit])
    _round: _Round | None = None
    #: what has been read of a commit with several records
    _fragments: _StoredCommit | None = None
    #: after a gap: what has been read of the present round
    _partial: ChangelogState | None = None

    def check_invariants(self) -> None:
        """Assert that nothing is left of removed parts, and that every gap is known."""
        assert self._round is None or self._round.replaced.keys() <= self.parts.keys(), "a part is missing"
        assert self.number or not (self.parts or self.outputs), "there is a state without a commit"
        assert self.parts.stored_bytes == sum(map(self.parts.length_of, self.parts)), "parts are miscounted"
        for (record, *_), _ in self.after_gap:
            assert not (record.begins_round and record.ends_round), "a whole round was not applied"
            assert record.number <= self.unreachable, "a gap is not reported"
            assert record.token <= self.token, "a commit has not fenced the earlier runs"

    @property
    def is_in_round(self) -> bool:
        """Whether a round has begun, and is not finished."""
        return self._round is not None

    def apply(self, record: ChangelogRecord, position: int = 0) -> bool:
        """Apply the next record of the changelog. Return whether it is valid.

        :param position: where it is stored
        """
        if record.token < self.token:
            return False
        self.token = record.token
        commit, self._fragments = self._fragments, None
        if record.kind == "claim":
            return True
        if record.number <= self.number:
            return False
        if not record.index:
            commit = _StoredCommit([], position)
        elif commit is None or (commit.records[0].number, len(commit.records)) != (
            record.number,
            record.index,
        ):
            if record.kind == "commit":
                self.unreachable = max(self.unreachable, record.number)
            return False
        commit.records.append(record)
        if record.kind == "fragment":
            self._fragments = commit
            return True
        return self._apply(commit)

    def _apply(self, commit: _StoredCommit) -> bool:
        record = commit.records[-1]
        if record.after == self.number or (record.begins_round and record.ends_round):
            self._append(commit)
            return True
        self.unreachable = max(self.unreachable, record.number)
        if self.after_gap and self.after_gap[-1].records[-1].number == record.after:
            # They were sent before this commit was written.
            for earlier in self.after_gap[-1].records:
                earlier.outputs.clear()
        self.after_gap.append(commit)
        if record.begins_round:
            self._partial = ChangelogState(number=record.after)
        if (partial := self._partial) is None or partial.number != record.after:
            return False
        partial._append(commit)
        if record.ends_round:
            self._continue_from(partial)
            self.first_position = partial.first_position
        return record.ends_round

    def _append(self, commit: _StoredCommit) -> None:
        parts = self.parts
        last = commit.records[-1]
        if last.begins_round:
            named = {name for record in commit.records for name in (*record.parts, *record.increments)}
            for name in parts.keys() - named:
                parts.remove(name)
            self._round = _Round(commit.position, parts.piece_counts())
        for record in commit.records:
            self._change_parts(record)
        if last.ends_round and self._round is not None:
            for name, count in self._round.replaced.items():
                parts.remove_first(name, count)
            self.first_position = self._round.position
            self._round = None
        self.number = last.number
        self.outputs = [output for record in commit.records for output in record.outputs]
        self.size_bytes = last.size_bytes or parts.stored_bytes
        if self.after_gap:
            self.after_gap = []
            self._partial = None

    def _change_parts(self, record: ChangelogRecord) -> None:
        for name, data in record.parts.items():
            self.parts.remove(name)
            if self._round is not None:
                self._round.replaced.pop(name, None)
            if data is not None:
                self.parts.append(name, data)
        for name, increment in record.increments.items():
            self.parts.append(name, increment)

    def _continue_from(self, other: ChangelogState) -> None:
        self.number = other.number
        self.parts = other.parts.copy()
        self.outputs = other.outputs
        self.size_bytes = other.size_bytes
        self.after_gap = []
        self._round = self._partial = None

    def fill_gap(self, copy: ChangelogState) -> None:
        """Continue from a newer copy of the state, and apply the stored commits that follow it."""
        commits = self.after_gap
        self._continue_from(copy)
        for commit in commits:
            if commit.records[-1].number > self.number:
                self._apply(commit)

    def size_with(self, parts: SavedParts) -> int:
        """Return `size_bytes` after a commit of these parts."""
        size_bytes = 0
        for name, part in parts.items():
            if (own_bytes := part.size_bytes if isinstance(part, Increment) else len(part)) is None:
                return self.size_bytes
            size_bytes += len(name) + own_bytes
        return size_bytes

    def added_bytes(self, parts: SavedParts) -> int:
        """Return by how many bytes these parts exceed those of the state. Shorter parts are ignored."""
        return sum(
            len(part.data) if isinstance(part, Increment) else max(0, len(part) - self.parts.length_of(name))
            for name, part in parts.items()
        )

    def changed_bytes(self, parts: SavedParts) -> int:
        """Return about how many bytes `change` would have for these parts."""
        return sum(
            len(part.data) if isinstance(part, Increment) else len(part) * (not self._has(name, part))
            for name, part in parts.items()
        )

    def _has(self, name: str, data: bytes) -> bool:
        """Return whether a part has this content, and keeps it at the end of the round."""
        return (self._round is None or name not in self._round.replaced) and self.parts.has(name, data)

    def unchanged(self) -> Mapping[str, Increment]:
        """Return the parts of a commit that changes nothing."""
        return dict.fromkeys(self.parts, Increment(b""))

    def change(
        self, token: int, number: int, parts: SavedParts, outputs: list[OutputBatch], rewrite: Rewrite
    ) -> Commit:
        """Return a commit that changes the state to these parts, which were captured with `rewrite`."""
        if not self.number:
            return self.copy(token, number, parts, outputs)
        changed: dict[str, list[bytes] | None] = {name: None for name in self.parts if name not in parts}
        increments: dict[str, list[bytes]] = {}
        for name, part in parts.items():
            if not isinstance(part, Increment):
                if rewrite.begins or not self._has(name, part):
                    changed[name] = [part]
            elif part.data:
                increments[name] = [part.data]
            else:
                assert not rewrite.begins, f"a round begins without {name}"
        size_bytes = self.size_with(parts)
        return Commit(
            token, number, self.number, changed, increments, outputs, rewrite.begins, rewrite.ends, size_bytes
        )

    def copy(self, token: int, number: int, parts: SavedParts, outputs: list[OutputBatch]) -> Commit:
        """Return a commit with the same effect that needs no earlier one. It repeats all stored pieces."""
        whole: dict[str, list[bytes] | None] = {
            name: [*self.parts.pieces_of(name), part.data] if isinstance(part, Increment) else [part]
            for name, part in parts.items()
        }
        return Commit(token, number, self.number, whole, {}, outputs, True, True, self.size_with(parts))
