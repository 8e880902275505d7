"""`ReaderLetters`: the events that one named reader has put aside, until somebody redrives or discards them.

They are in the node's folder, not encrypted, as they were stored: a later version of the program converts them when they are redriven.
Invariant: a change is written in the same transaction as the first position that has passed its events.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import msgspec

from meshfold.core import Address, Route
from meshfold.core.model.ids import event_id
from meshfold.mesh.base.clocks import HybridClock
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.store.local_store import REMOVED, LocalStore

__all__ = ("ReaderLetter", "ReaderLetters", "id_of")

#: A reader that has so many dead letters, or so many bytes in them, reads no further.
LETTERS_MAX: Final = 10_000
LETTER_BYTES_MAX: Final = 32 * 1024 * 1024
REASON_CHARS_MAX: Final = 500


def id_of(batch: Batch, seq: int) -> str:
    """Return the id of an event of a batch."""
    return event_id(batch.producer, batch.incarnation, batch.route.addr.tag, seq)


class ReaderLetter(NamedTuple):
    """An event, or consecutive events that cannot be used for the same reason."""

    batch: Batch
    reason: str
    at_ms: int

    @property
    def id(self) -> str:
        """The id of its first event."""
        return id_of(self.batch, self.batch.first_seq)

    @property
    def size_bytes(self) -> int:
        """The size of its events."""
        return len(self.batch.meta) + len(self.batch.payload or b"")


class ReaderLetters:
    """The dead letters of the reader whose position is the note `key`."""

    def __init__(self, clock: HybridClock, route: Route[Any], key: str) -> None:
        self._clock = clock
        self._route = route
        # No name of a reader has a line break.
        self._prefix = f"{key}\ndead/"
        self._letters: dict[str, ReaderLetter] = {}
        self._unsaved: dict[str, bytes] = {}
        self._size_bytes = 0
        #: the events in all letters
        self.events = 0

    async def load(self, store: LocalStore) -> None:
        """Read the letters from the disk. Raises as `LocalStore`."""
        for data in await store.notes(self._prefix):
            fields, reason, at_ms = msgspec.msgpack.decode(data, type=tuple[dict[str, Any], str, int])
            match = fields.pop("match", None)
            route = self._route if match is None else self._route.at(Address.parse(match))
            self._keep(ReaderLetter(Batch(route=route, **fields), reason, at_ms))

    @property
    def is_full(self) -> bool:
        """Whether the reader has to wait. Events that it has already taken can still be added."""
        return len(self._letters) >= LETTERS_MAX or self._size_bytes >= LETTER_BYTES_MAX

    def all(self) -> list[ReaderLetter]:
        """Return the letters, the oldest first."""
        return list(self._letters.values())

    def has(self, letter: ReaderLetter) -> bool:
        """Return whether a letter is still here, and was not replaced after another failure."""
        return self._letters.get(self._key(letter)) is letter

    def add(self, batch: Batch, reason: str) -> None:
        """Put the events of a batch aside."""
        printable = reason[:REASON_CHARS_MAX].encode(errors="replace").decode()
        letter = ReaderLetter(
            msgspec.structs.replace(batch, missed=0, late=False), printable, self._clock.now_ms()
        )
        self._keep(letter)
        fields = msgspec.structs.asdict(letter.batch)
        del fields["route"]
        if self._route.placeholders:
            fields["match"] = batch.route.address
        self._unsaved[self._key(letter)] = msgspec.msgpack.encode((fields, letter.reason, letter.at_ms))

    def remove(self, letter: ReaderLetter) -> None:
        """Remove a letter, unless it was replaced."""
        if self.has(letter):
            self._drop(self._key(letter))
            self._unsaved[self._key(letter)] = REMOVED

    def notes(self) -> dict[str, bytes]:
        """Return the changes that are not on the disk."""
        return dict(self._unsaved)

    def committed(self, notes: dict[str, bytes]) -> None:
        """Note that changes are on the disk."""
        self._unsaved = {key: data for key, data in self._unsaved.items() if notes.get(key) is not data}

    def _key(self, letter: ReaderLetter) -> str:
        return f"{self._prefix}{letter.id}/{letter.batch.count}"

    def _keep(self, letter: ReaderLetter) -> None:
        key = self._key(letter)
        self._drop(key)
        self._letters[key] = letter
        self._size_bytes += letter.size_bytes
        self.events += letter.batch.count

    def _drop(self, key: str) -> None:
        if (letter := self._letters.pop(key, None)) is not None:
            self._size_bytes -= letter.size_bytes
            self.events -= letter.batch.count
