"""`DeadLetters`: what a task has given up, and keeps for `redrive`. All kinds of consumers use it.

A letter keeps the schema that its event had, and is converted only when it is redriven. The store is one part
of the checkpoint: a list of changes, which is written anew when a third of it is obsolete. So a checkpoint
costs what has changed.

Invariants
- No letter is dropped to make room. A task whose store is full takes no new events.
- An event has at most one letter for each group.
- A letter that is redriven stays until its event is done, or has a new letter.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

import msgspec

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.event import Event
from meshfold_core.model.ids import event_id, parse_event_id
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_core.operators.state_changes import Increment
from meshfold_core.schema import Schema
from meshfold_mesh.consumers.checkpoints.records import SavedParts, framed, unframed
from meshfold_mesh.live.batch import Batch
from meshfold_mesh.protocol.queues import REASON_CHARS_MAX
from meshfold_native import pack_events, redact, unpack_events

__all__ = ("DEAD_BYTES_MAX", "DeadLetterRecord", "DeadLetters")

#: A store with so many letters, or so many bytes, is full.
DEAD_MAX: Final = 10_000
DEAD_BYTES_MAX: Final = 4 * 1024 * 1024
#: What a letter may need besides its payload: a reason, two ids, an address and the event's metadata.
OVERHEAD_BYTES: Final = 2 * REASON_CHARS_MAX + 256
#: Characters of a value that are shown.
VALUE_CHARS_MAX: Final = 2000
_PART: Final = "dead letters"
_PAYLOAD_SIZE: Final = attrgetter("payload_size")


class DeadLetterRecord(msgspec.Struct, array_like=True, frozen=True):
    """A dead letter."""

    #: in the order of their creation
    number: int
    #: the id of its event, or of the first one
    id: str
    #: the consumer group of a queue in which it has failed
    group: str
    address: str
    #: how many events it stands for
    events: int
    at_ms: int
    #: the calls that have failed, also before a redrive. 0 if the event was never delivered
    attempts: int
    reason: str
    #: its event and the key of its schema; empty if there is nothing to deliver again
    packed: bytes = b""
    schema: bytes = b""
    #: whether each partition has it, because the partition of its event is not known
    is_shared: bool = False

    @property
    def size_bytes(self) -> int:
        """About how much it takes in a checkpoint."""
        texts = self.id + self.group + self.address + self.reason
        return len(texts.encode()) + len(self.packed) + 48


class _Changes(msgspec.Struct, array_like=True):
    """They are applied in this order."""

    schemas: dict[bytes, bytes] = {}
    added: list[DeadLetterRecord] = []
    redriven: list[int] = []
    removed: list[int] = []

    def encode(self) -> bytes:
        return framed(msgspec.msgpack.encode(self))


class DeadLetters:
    """The dead letters of a task, oldest first.

    :param routes: those that the task knows
    :param saved: the parts of the last checkpoint, with their increments
    :param limit_bytes: the limit for a checkpoint, if there is one. The store takes at most a quarter of
        it, which the last step may exceed by a quarter. An event that is larger than that excess is kept
        without its payload
    """

    def __init__(
        self,
        routes: Iterable[Route[Any]],
        saved: Mapping[str, bytes],
        limit_bytes: int | None,
        now_ms: Callable[[], int],
    ) -> None:
        self._routes = RouteFinder(routes)
        self._bytes_max = DEAD_BYTES_MAX if limit_bytes is None else min(DEAD_BYTES_MAX, limit_bytes // 4)
        self._keeps_large_payloads = limit_bytes is None
        self._now_ms = now_ms
        self._letters: dict[int, DeadLetterRecord] = {}
        #: by the id of an event, and then by group
        self._by_id: dict[str, dict[str, DeadLetterRecord]] = {}
        self._schemas: dict[bytes, bytes] = {}
        self._uses = Counter[bytes]()
        #: an ordered set of the letters that the task is to take again
        self._redriven: dict[int, None] = {}
        #: by producer and incarnation: no letter has a higher event number
        self._highest: dict[tuple[bytes, bytes], int] = {}
        self._number = 0
        self._size_bytes = 0
        #: the events in all letters, and in the shared ones
        self.events = 0
        self.shared_events = 0
        #: called with each event that has used up its attempts, unless it has a letter already
        self.on_failed: Callable[[Event[Any]], object] = id
        self._unsaved = _Changes()
        self._load(saved.get(_PART, b""))
        #: the size of the part in the last checkpoint
        self._saved_bytes = len(saved.get(_PART, b""))

    def _load(self, data: bytes) -> None:
        descriptions: dict[bytes, bytes] = {}
        for frame in unframed(data):
            changes = msgspec.msgpack.decode(frame, type=_Changes)
            descriptions |= changes.schemas
            for letter in changes.added:
                self._retain(letter, descriptions.get(letter.schema, b""))
            self._redriven |= dict.fromkeys(changes.redriven)
            for number in changes.removed:
                self.remove([self._letters[number]])
        self._unsaved = _Changes()

    def save(self, *, whole: bool) -> SavedParts:
        """Return its part of the next checkpoint.

        :param whole: return no increment
        """
        changes = self._unsaved
        self._unsaved = _Changes()
        if not self._letters:
            self._saved_bytes = 0
            return {}
        if not whole and self._saved_bytes:
            data = b"" if changes == self._unsaved else changes.encode()
            self._saved_bytes += len(data)
            if not data or self._saved_bytes <= self._size_bytes * 3 // 2:
                return {_PART: Increment(data)}
        parts = self.whole_parts()
        self._saved_bytes = len(parts[_PART])
        return parts

    def whole_parts(self) -> dict[str, bytes]:
        """Return its part of a checkpoint, without increments."""
        changes = _Changes(self._schemas, list(self._letters.values()), list(self._redriven))
        return {_PART: changes.encode()} if self._letters else {}

    @property
    def has_unsaved_letters(self) -> bool:
        """Whether letters were added since the last `save`."""
        return bool(self._unsaved.added)

    def __len__(self) -> int:
        return len(self._letters)

    @property
    def is_full(self) -> bool:
        """Whether the task has to wait. Events that it has already taken can still be added."""
        return len(self._letters) >= DEAD_MAX or self._size_bytes >= self._bytes_max

    @property
    def has_reserve(self) -> bool:
        """Whether it has room for another of the events that the task has already taken."""
        return self._size_bytes < self._bytes_max * 5 // 4

    def gauges(self) -> dict[str, int]:
        """Return its values for `status` and the metrics."""
        return {"dead_letters": self.events, "dead_letters_full": int(self.is_full)}

    def room_for(self, events: Sequence[Event[Any]]) -> int:
        """Return how many of these events a step may take, in case all of them fail. It is at least one."""
        room_bytes = self._bytes_max * 5 // 4 - self._size_bytes
        count = min(len(events), room_bytes // OVERHEAD_BYTES)
        while count > 1 and count * OVERHEAD_BYTES + sum(map(_PAYLOAD_SIZE, events[:count])) > room_bytes:
            count //= 2
        return max(1, count)

    # Adding

    def add(
        self,
        event: Event[Any],
        description: bytes,
        reason: str,
        *,
        attempts: int = 0,
        group: str = "",
        is_shared: bool = False,
    ) -> None:
        """Keep an event with the description of its schema."""
        if attempts and event.id not in self._by_id:
            self.on_failed(event)
        fits = self._keeps_large_payloads or event.payload_size <= self._bytes_max // 4
        letter = self._new_letter(event.id, group, event.route.address, 1, attempts, reason)
        packed = pack_events([event if fits else redact(event)])
        schema = hashlib.sha256(description).digest()[:8]
        self._retain(
            msgspec.structs.replace(letter, packed=packed, schema=schema, is_shared=is_shared), description
        )

    def add_without_event(
        self, letter_id: str, route: Route[Any], reason: str, *, events: int = 1, attempts: int = 0
    ) -> None:
        """Keep a letter that cannot be redriven. `letter_id` has at most 64 characters."""
        self._retain(self._new_letter(letter_id, "", route.address, events, attempts, reason), b"")

    def add_undecodable(self, batch: Batch, reason: str, *, is_shared: bool = False) -> None:
        """Keep one letter for the new events of a batch that cannot be decoded."""
        first = event_id(
            batch.producer, batch.incarnation, batch.route.addr.tag, batch.first_seq + batch.seen
        )
        letter = self._new_letter(first, "", batch.route.address, batch.count - batch.seen, 0, reason)
        self._retain(msgspec.structs.replace(letter, is_shared=is_shared), b"")

    def copy(self, other: DeadLetters, letter: DeadLetterRecord) -> None:
        """Keep a letter of another store, unless this one has one for its event."""
        if letter.id not in self._by_id:
            self._retain(
                msgspec.structs.replace(letter, number=self._number + 1), other.description_of(letter)
            )
            if letter.number in other._redriven:
                self.redrive([self._letters[self._number]])

    def _new_letter(
        self, letter_id: str, group: str, address: str, events: int, attempts: int, reason: str
    ) -> DeadLetterRecord:
        if (earlier := self._by_id.get(letter_id, {}).get(group)) is not None:
            attempts += earlier.attempts
            self.remove([earlier])
        printable = reason[: 2 * REASON_CHARS_MAX].encode(errors="replace").decode()
        return DeadLetterRecord(
            self._number + 1, letter_id, group, address, events, self._now_ms(), attempts, printable
        )

    def _retain(self, letter: DeadLetterRecord, description: bytes) -> None:
        self._number = letter.number
        self._letters[letter.number] = letter
        self._by_id.setdefault(letter.id, {})[letter.group] = letter
        self._size_bytes += letter.size_bytes
        self.events += letter.events
        self.shared_events += letter.events * letter.is_shared
        self._unsaved.added.append(letter)
        if letter.packed:
            self._uses[letter.schema] += 1
            if letter.schema not in self._schemas:
                self._schemas[letter.schema] = description
                self._unsaved.schemas[letter.schema] = description
                self._size_bytes += len(description)
            producer, incarnation, _, seq = parse_event_id(letter.id)
            self._highest[producer, incarnation] = max(seq, self._highest.get((producer, incarnation), 0))

    # Reading

    def find(self, ids: Collection[str] | None = None) -> list[DeadLetterRecord]:
        """Return the letters with these ids, or with None all; the oldest first."""
        if ids is None:
            return list(self._letters.values())
        letters = (letter for event in set(ids) for letter in self._by_id.get(event, {}).values())
        return sorted(letters, key=attrgetter("number"))

    def has(self, letter: DeadLetterRecord) -> bool:
        """Return whether a letter was neither removed nor replaced."""
        return letter.number in self._letters

    def event_of(self, letter: DeadLetterRecord) -> Event[Any] | None:
        """Return the event of a letter, in the schema that it had. None if it has none."""
        if not letter.packed:
            return None
        route = self._routes.get(letter.address) or Route.parse(letter.address, schema=Schema.bytes())
        return unpack_events(route, letter.packed)[0]

    def description_of(self, letter: DeadLetterRecord) -> bytes:
        """Return the description of that schema."""
        return self._schemas.get(letter.schema, b"")

    def value_text(self, letter: DeadLetterRecord) -> str:
        """Return the value of its event for people, or else the beginning of its bytes."""
        if (event := self.event_of(letter)) is None:
            return "(it has no event that could be delivered again)"
        if (payload := event.payload) is None:
            return "(its payload was not kept)"
        try:
            return repr(Schema.from_description(self.description_of(letter)).decode(payload))[
                :VALUE_CHARS_MAX
            ]
        except MeshfoldError:
            return repr(payload[:VALUE_CHARS_MAX])[:VALUE_CHARS_MAX]

    # Redriving and removing

    def redrive(self, letters: Iterable[DeadLetterRecord]) -> None:
        """Mark letters that the task is to take again. It removes each when its event is done."""
        numbers = [letter.number for letter in letters if letter.number not in self._redriven]
        self._redriven |= dict.fromkeys(numbers)
        self._unsaved.redriven += numbers

    def cancel_redrives(self) -> None:
        """Remove all marks. The letters stay."""
        self._redriven.clear()
        # No change can say that.
        self._saved_bytes = 0

    def redriven(self) -> Iterator[DeadLetterRecord]:
        """Yield the marked letters. Do not change the store meanwhile."""
        return map(self._letters.__getitem__, self._redriven)

    def remove(self, letters: Iterable[DeadLetterRecord]) -> None:
        """Remove letters, unless they are gone."""
        for letter in letters:
            if self._letters.pop(letter.number, None) is not None:
                self._discard(letter)

    def remove_those_of(self, events: Sequence[Event[Any]]) -> None:
        """Remove the letters of events that are read again after a backward seek.

        They are events of one producer, in order.
        """
        if events and events[0].seq <= self._highest.get((events[0].producer, events[0].incarnation), -1):
            self.remove(self.find([event.id for event in events]))

    def _discard(self, letter: DeadLetterRecord) -> None:
        self._unsaved.removed.append(letter.number)
        self._redriven.pop(letter.number, None)
        # While the store is loaded, its replacement may be there already, or be gone again.
        groups = self._by_id.get(letter.id, {})
        if groups.get(letter.group) is letter:
            del groups[letter.group]
            if not groups:
                del self._by_id[letter.id]
        self._size_bytes -= letter.size_bytes
        self.events -= letter.events
        self.shared_events -= letter.events * letter.is_shared
        if letter.packed:
            self._uses[letter.schema] -= 1
            if not self._uses[letter.schema]:
                del self._uses[letter.schema]
                self._size_bytes -= len(self._schemas.pop(letter.schema))
        if not self._letters:
            self._highest.clear()
