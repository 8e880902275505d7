"""The dead-letter store of a task, which keeps failed events for `redrive`. All kinds of consumers use it.

A dead letter keeps the original schema of its event, and is converted only when it is redriven. The store is
one part of the checkpoint: a log of changes that is compacted when a third of it is obsolete. The cost of a
checkpoint is therefore proportional to what has changed.

Invariants:
- No dead letter is dropped to make room. A task whose store is full accepts no new events.
- Invalid values never fill the store. They are charged to their producer, and are skipped beyond its share.
- An event has at most one dead letter per group.
- A redriven dead letter is kept until its event has been processed or has a new dead letter.
- A rewind redrives only its own dead letters. It may yet replay the events of earlier ones, so they wait.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final, Literal, TypeAlias

import msgspec

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.event import Event
from meshfold_core.model.ids import event_id, parse_event_id
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_core.operators.state_changes import Increment
from meshfold_core.record_codec import RUNNING_LEVEL_MIN, Codec
from meshfold_core.schema import Schema
from meshfold_core.text import encodable
from meshfold_mesh.consumers.checkpoints.records import SavedParts, framed, unframed
from meshfold_mesh.consumers.producer_shares import ProducerShares
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.protocol.queues import REASON_CHARS_MAX
from meshfold_native import pack_events, redact, unpack_events

__all__ = ("DEAD_BYTES_MAX", "TOO_LATE", "DeadLetterRecord", "DeadLetters", "Removal")

#: Why a dead letter is removed. One that is replaced by a new one counts as `redriven`.
Removal: TypeAlias = Literal["redriven", "discarded", "read_again"]

#: The store is full at this number of dead letters, or at this size.
DEAD_MAX: Final = 10_000
DEAD_BYTES_MAX: Final = 4 * 1024 * 1024
#: What a dead letter may need besides its payload: a reason, two ids, an address and the event's metadata.
OVERHEAD_BYTES: Final = 2 * REASON_CHARS_MAX + 256
#: Characters of a value that are shown.
VALUE_CHARS_MAX: Final = 2000
#: The reason of a dead letter for which another redrive is useless.
TOO_LATE: Final = (
    "it was redriven after its window had closed: `meshfold consumer rewind` recomputes the windows"
)
_PART: Final = "dead letters"
#: The id of the dead letter that counts the skipped events whose payloads could not be fetched.
_UNFETCHED: Final = "unfetched-payloads"
_PAYLOAD_SIZE: Final = attrgetter("payload_size")


class DeadLetterRecord(msgspec.Struct, array_like=True, frozen=True):
    """A dead letter."""

    #: in the order of their creation
    number: int
    #: The id of its event, or of the first of its events.
    id: str
    #: the consumer group of a queue in which it has failed
    group: str
    address: str
    #: Number of events that it represents.
    events: int
    at_ms: int
    #: the calls that have failed, also before a redrive. 0 if the event was never delivered
    attempts: int
    reason: str
    #: The event and the key of its schema. They are empty if there is nothing to redeliver.
    packed: bytes = b""
    schema: bytes = b""
    #: Whether every partition has a copy, because the partition of the event is unknown.
    is_shared: bool = False
    #: For an invalid value, the name of the producer that is charged for it.
    producer: str = ""
    #: Identifies the rewind that created it, by its start time. 0 if there was none.
    rewind_ns: int = 0

    @property
    def size_bytes(self) -> int:
        """The approximate size in a checkpoint."""
        texts = self.id + self.group + self.address + self.reason + self.producer
        return len(texts.encode()) + len(self.packed) + 48


class _Changes(msgspec.Struct, array_like=True):
    """Changes to the store. The fields are applied in this order."""

    schemas: dict[bytes, bytes] = {}
    added: list[DeadLetterRecord] = []
    redriven: list[int] = []
    removed: list[int] = []

    def encode(self) -> bytes:
        return framed(_CHANGES.encode(self))


_CHANGES: Final = Codec("consumer.dead_letters", _Changes)


class DeadLetters:
    """The dead letters of a task, oldest first.

    :param routes: the routes that the task knows
    :param saved: the parts of the last checkpoint, with their increments
    :param limit_bytes: the size limit of a checkpoint, if any. The store uses at most a quarter of it, and
        the last step may exceed that share by 25%. An event that is larger than this reserve is kept without
        its payload
    :param rewind_ns: when the rewind of this run began, or 0. A rewind gets 50% more room, because earlier
        dead letters stay until it reaches their events
    :param format_level: returns the level at which to store an event
    """

    def __init__(
        self,
        routes: Iterable[Route[Any]],
        saved: Mapping[str, bytes],
        limit_bytes: int | None,
        now_ms: Callable[[], int],
        shares: ProducerShares | None = None,
        *,
        rewind_ns: int = 0,
        format_level: Callable[[], int] = lambda: RUNNING_LEVEL_MIN,
    ) -> None:
        self._format_level = format_level
        self._shares = shares or ProducerShares(limit_bytes)
        self._routes = RouteFinder(routes)
        self._bytes_max = DEAD_BYTES_MAX if limit_bytes is None else min(DEAD_BYTES_MAX, limit_bytes // 4)
        if rewind_ns:
            self._bytes_max += self._bytes_max // 2
        self._rewind_ns = rewind_ns
        self._keeps_large_payloads = limit_bytes is None
        self._now_ms = now_ms
        self._letters: dict[int, DeadLetterRecord] = {}
        #: by the id of an event, and then by group
        self._by_id: dict[str, dict[str, DeadLetterRecord]] = {}
        self._schemas: dict[bytes, bytes] = {}
        self._uses = Counter[bytes]()
        #: An ordered set of the dead letters that are waiting to be redriven.
        self._redriven: dict[int, None] = {}
        #: by producer and incarnation: no letter has a higher event number
        self._highest: dict[tuple[bytes, bytes], int] = {}
        self._number = 0
        self._size_bytes = 0
        #: the number and the size of the letters that are charged to no producer
        self._failed = 0
        self._failed_bytes = 0
        #: who is charged for the description of each schema
        self._schema_producers: dict[bytes, str] = {}
        #: the events in all letters, and in the shared ones
        self.events = 0
        self.shared_events = 0
        #: Called after each change. See `DeadLetterAccounts`.
        self.on_added: Callable[[DeadLetterRecord], None] = lambda letter: None
        self.on_removed: Callable[[DeadLetterRecord, Removal], None] = lambda letter, removal: None
        #: Called with the event of each new letter, and its attempts.
        self.on_event: Callable[[Event[Any], int], None] = lambda event, attempts: None
        self._unsaved = _Changes()
        self._load(saved.get(_PART, b""))
        #: the size of the part in the last checkpoint
        self._saved_bytes = len(saved.get(_PART, b""))

    def _load(self, data: bytes) -> None:
        descriptions: dict[bytes, bytes] = {}
        for frame in unframed(data):
            changes = _CHANGES.decode(frame)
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
                return {_PART: Increment(data, self._size_bytes)}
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
        """Whether the task must pause. Events that it has already accepted can still be added."""
        if self._rewind_ns:
            # It pauses only if a redrive can make room.
            return self._failed_bytes >= self._bytes_max and any(
                self.is_current(letter) and not letter.producer for letter in reversed(self._letters.values())
            )
        return self._failed >= DEAD_MAX or self._failed_bytes >= self._bytes_max

    def is_current(self, letter: DeadLetterRecord) -> bool:
        """Return whether a letter is from the present rewind, if this run is one."""
        return self._rewind_ns in (0, letter.rewind_ns)

    @property
    def has_reserve(self) -> bool:
        """Whether there is room for another event that the task has already accepted."""
        return self._failed_bytes < self._bytes_max * 5 // 4

    def gauges(self) -> dict[str, int]:
        """Return its values for `status` and the metrics."""
        are_late = bool(self._letters) and all(
            own.reason.endswith(TOO_LATE) for own in self._letters.values()
        )
        return {
            "dead_letters": self.events,
            "dead_letters_full": int(self.is_full),
            "dead_letters_late": int(are_late),
        }

    def room_for(self, events: Sequence[Event[Any]]) -> int:
        """Return how many of these events a step may process, assuming that all fail. The minimum is one."""
        room_bytes = self._bytes_max * 5 // 4 - self._failed_bytes
        count = min(len(events), room_bytes // OVERHEAD_BYTES)
        while count > 1 and count * OVERHEAD_BYTES + sum(map(_PAYLOAD_SIZE, events[:count])) > room_bytes:
            count //= 2
        return max(1, count)

    # Adding

    def admits_invalid(self, event: Event[Any], description: bytes) -> bool:
        """Return whether the producer of an invalid value has room for its dead letter.

        If not, the caller skips the event and counts it.
        """
        size_bytes = OVERHEAD_BYTES + len(description) + event.payload_size * self._keeps_payload(event)
        producer = self._shares.party_of(event.producer, event.route.addr)
        return self._shares.allows(producer, size_bytes) or event.id in self._by_id

    def _keeps_payload(self, event: Event[Any]) -> bool:
        return self._keeps_large_payloads or event.payload_size <= self._bytes_max // 4

    def add(
        self,
        event: Event[Any],
        description: bytes,
        reason: str,
        *,
        attempts: int = 0,
        group: str = "",
        is_shared: bool = False,
        is_invalid: bool = False,
        is_unfetched: bool = False,
    ) -> None:
        """Add a dead letter for an event, with the description of its schema.

        :param is_invalid: charge its producer. Ask `admits_invalid` first
        :param is_unfetched: its lazy payload could not be fetched. Once the store is half full, such events
            share one dead letter, so that a producer that is offline does not pause the task
        """
        is_half_full = 2 * self._failed >= DEAD_MAX or 2 * self._failed_bytes >= self._bytes_max
        if is_unfetched and is_half_full and event.id not in self._by_id:
            self._skip_unfetched(event, reason)
            return
        producer = self._shares.party_of(event.producer, event.route.addr) if is_invalid else ""
        letter = self._new_letter(event.id, group, event.route.address, 1, attempts, reason)
        self.on_event(event, attempts)
        packed = pack_events([event if self._keeps_payload(event) else redact(event)], self._format_level())
        schema = hashlib.sha256(description).digest()[:8]
        self._retain(
            msgspec.structs.replace(
                letter, packed=packed, schema=schema, is_shared=is_shared, producer=producer
            ),
            description,
        )

    def _skip_unfetched(self, event: Event[Any], reason: str) -> None:
        earlier = sum(letter.events for letter in self.find([_UNFETCHED]))
        summary = (
            "events without their payloads were skipped, and cannot be redriven: rewind the consumer to read"
            f" them again. The last was {event.id}: {reason}"
        )
        self.add_without_event(_UNFETCHED, event.route, summary, events=earlier + 1)

    def add_without_event(
        self, letter_id: str, route: Route[Any], reason: str, *, events: int = 1, attempts: int = 0
    ) -> None:
        """Add a dead letter that cannot be redriven. `letter_id` has at most 64 characters."""
        self._retain(self._new_letter(letter_id, "", route.address, events, attempts, reason), b"")

    def add_undecodable(self, batch: Batch, reason: str, *, is_shared: bool = False) -> bool:
        """Call `add_unreadable` for the new events of a batch that cannot be decoded."""
        first = event_id(
            batch.producer, batch.incarnation, batch.route.addr.home_tag, batch.first_seq + batch.seen
        )
        return self.add_unreadable(first, batch.route, reason, batch.count - batch.seen, is_shared=is_shared)

    def add_unreadable(
        self, first_id: str, route: Route[Any], reason: str, events: int, *, is_shared: bool = False
    ) -> bool:
        """Add one dead letter for the events of a malformed frame.

        Return False instead if their producer has used its share.
        """
        producer = self._shares.party_of(parse_event_id(first_id)[0], route.addr)
        if first_id not in self._by_id and not self._shares.allows(producer, OVERHEAD_BYTES):
            return False
        letter = self._new_letter(first_id, "", route.address, events, 0, reason)
        self._retain(msgspec.structs.replace(letter, is_shared=is_shared, producer=producer), b"")
        return True

    def copy(self, other: DeadLetters, letter: DeadLetterRecord) -> None:
        """Copy a dead letter from another store, unless this store already has one for its event."""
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
        return DeadLetterRecord(
            self._number + 1,
            letter_id,
            group,
            address,
            events,
            self._now_ms(),
            attempts,
            encodable(reason, 2 * REASON_CHARS_MAX),
            rewind_ns=self._rewind_ns,
        )

    def _retain(self, letter: DeadLetterRecord, description: bytes) -> None:
        self._number = letter.number
        self._letters[letter.number] = letter
        self._by_id.setdefault(letter.id, {})[letter.group] = letter
        self._charge(letter.producer, 1, letter.size_bytes)
        self.events += letter.events
        self.shared_events += letter.events * letter.is_shared
        self._unsaved.added.append(letter)
        if letter.packed:
            self._uses[letter.schema] += 1
            if letter.schema not in self._schemas:
                self._schemas[letter.schema] = description
                self._unsaved.schemas[letter.schema] = description
                self._schema_producers[letter.schema] = letter.producer
                self._charge(letter.producer, 0, len(description))
            producer, incarnation, _, seq = parse_event_id(letter.id)
            self._highest[producer, incarnation] = max(seq, self._highest.get((producer, incarnation), 0))
        self.on_added(letter)

    def _charge(self, producer: str, letters: int, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        if producer:
            self._shares.add(producer, letters, size_bytes)
        else:
            self._failed += letters
            self._failed_bytes += size_bytes

    # Reading

    def find(self, ids: Collection[str] | None = None) -> list[DeadLetterRecord]:
        """Return the dead letters with these ids, or all for None, oldest first."""
        if ids is None:
            return list(self._letters.values())
        letters = (letter for event in set(ids) for letter in self._by_id.get(event, {}).values())
        return sorted(letters, key=attrgetter("number"))

    def has(self, letter: DeadLetterRecord) -> bool:
        """Return whether a dead letter was neither removed nor replaced."""
        return letter.number in self._letters

    def event_of(self, letter: DeadLetterRecord) -> Event[Any] | None:
        """Return the event of a dead letter in its original schema, or None if it has no event."""
        if not letter.packed:
            return None
        route = self._routes.get(letter.address) or Route.parse(letter.address, schema=Schema.bytes())
        return unpack_events(route, letter.packed)[0]

    def description_of(self, letter: DeadLetterRecord) -> bytes:
        """Return the description of that schema."""
        return self._schemas.get(letter.schema, b"")

    def value_text(self, letter: DeadLetterRecord) -> str:
        """Return a readable form of the event's value, or else the first bytes of its payload."""
        if (event := self.event_of(letter)) is None:
            return "(it has no event that could be delivered again)"
        if event.withdrawn:
            return f"(it withdraws {event.replaces})"
        if (payload := event.payload) is None:
            return "(its payload is lazy)" if event.payload_reference else "(its payload was not kept)"
        try:
            return repr(Schema.from_description(self.description_of(letter)).decode(payload))[
                :VALUE_CHARS_MAX
            ]
        except MeshfoldError:
            return repr(payload[:VALUE_CHARS_MAX])[:VALUE_CHARS_MAX]

    # Redriving and removing

    def redrive(self, letters: Iterable[DeadLetterRecord]) -> None:
        """Mark dead letters for redelivery. The task removes each one after processing its event."""
        numbers = [letter.number for letter in letters if letter.number not in self._redriven]
        self._redriven |= dict.fromkeys(numbers)
        self._unsaved.redriven += numbers

    def cancel_redrives(self) -> None:
        """Remove all marks. The letters stay."""
        self._redriven.clear()
        # A change record cannot express this, so force a full write.
        self._saved_bytes = 0

    def redriven(self) -> Iterator[DeadLetterRecord]:
        """Yield the dead letters that are due for redelivery. Do not modify the store while iterating."""
        return filter(self.is_current, map(self._letters.__getitem__, self._redriven))

    def remove(self, letters: Iterable[DeadLetterRecord], removal: Removal = "redriven") -> None:
        """Remove letters, unless they are gone."""
        for letter in letters:
            if self._letters.pop(letter.number, None) is not None:
                self._discard(letter)
                self.on_removed(letter, removal)

    def remove_those_of(self, events: Sequence[Event[Any]]) -> None:
        """Remove the dead letters of events that are read again after a rewind.

        The events must be from one producer, and in order.
        """
        if events and events[0].seq <= self._highest.get((events[0].producer, events[0].incarnation), -1):
            self.remove(self.find([event.id for event in events]), "read_again")

    def _discard(self, letter: DeadLetterRecord) -> None:
        self._unsaved.removed.append(letter.number)
        self._redriven.pop(letter.number, None)
        # While the store is loading, the replacement may already be present, or may have been removed again.
        groups = self._by_id.get(letter.id, {})
        if groups.get(letter.group) is letter:
            del groups[letter.group]
            if not groups:
                del self._by_id[letter.id]
        self._charge(letter.producer, -1, -letter.size_bytes)
        self.events -= letter.events
        self.shared_events -= letter.events * letter.is_shared
        if letter.packed:
            self._uses[letter.schema] -= 1
            if not self._uses[letter.schema]:
                del self._uses[letter.schema]
                description = self._schemas.pop(letter.schema)
                self._charge(self._schema_producers.pop(letter.schema), 0, -len(description))
        if not self._letters:
            self._highest.clear()
