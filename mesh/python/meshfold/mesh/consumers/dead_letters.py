"""The events that a task has given up, and keeps for `redrive`. Each is a part of the state, so it is written only once.

A letter keeps the schema that its event had, and is converted only when it is redriven.

Invariant: no letter is dropped to make room. A task whose store is full takes no new events.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec

from meshfold._native import pack_events, redact, unpack_events
from meshfold.core import Event, Route, Schema
from meshfold.core.model.ids import parse_event_id
from meshfold.core.model.route_finder import RouteFinder
from meshfold.mesh.protocol.queues import REASON_CHARS_MAX, DeadJob

__all__ = ("DEAD_BYTES_MAX", "DeadLetters", "Letter", "dead_bytes_within")

DEAD_MAX: Final = 10_000
DEAD_BYTES_MAX: Final = 4 * 1024 * 1024
#: What a letter may need besides its payload: a reason, two ids, an address and the event's metadata.
OVERHEAD_BYTES: Final = 2 * REASON_CHARS_MAX + 256
_PREFIX: Final = "dead "
_SCHEMA: Final = "schema "
_REDRIVEN: Final = "redriven"
_PAYLOAD_SIZE: Final = attrgetter("payload_size")


def dead_bytes_within(state_bytes: int) -> int:
    """Return how much of a task's state its dead letters may take."""
    return min(DEAD_BYTES_MAX, state_bytes // 4)


class _Saved(NamedTuple):
    about: DeadJob
    #: the name of the part that describes its schema
    schema: str
    address: str
    packed: bytes


_DECODER: Final = msgspec.msgpack.Decoder(_Saved)


class Letter(NamedTuple):
    """A dead letter."""

    about: DeadJob
    event: Event[Any]
    #: of the schema that its value has
    description: bytes


class DeadLetters:
    """The dead letters of a task, oldest first.

    :param routes: those that the task knows
    :param bytes_max: at this size the store is full. The last step may exceed it by a quarter, and a larger event is kept without
        its payload
    """

    def __init__(self, routes: Iterable[Route[Any]], saved: Mapping[str, bytes], bytes_max: int) -> None:
        self._routes = RouteFinder(routes)
        self._bytes_max = bytes_max
        self._letters = {name: saved[name] for name in sorted(saved) if name.startswith(_PREFIX)}
        self._schemas = {name: data for name, data in saved.items() if name.startswith(_SCHEMA)}
        self._uses = Counter(_DECODER.decode(data).schema for data in self._letters.values())
        self._number = int(max(self._letters, default="0").removeprefix(_PREFIX))
        self._size = sum(map(len, self._letters.values()))
        #: an ordered set of the letters that the task is to take again
        self._redriven = dict.fromkeys(saved.get(_REDRIVEN, b"").decode().splitlines())
        #: by producer and incarnation: no letter has a higher event number
        self._highest: dict[tuple[bytes, bytes], int] = {}
        for name in self._letters:
            self._note_number(self._about(name).job)

    def _note_number(self, event_id: str) -> None:
        producer, incarnation, _, seq = parse_event_id(event_id)
        self._highest[producer, incarnation] = max(seq, self._highest.get((producer, incarnation), 0))

    def __len__(self) -> int:
        return len(self._letters)

    @property
    def is_full(self) -> bool:
        """Whether the task has to wait. Events that it has already taken can still be added."""
        return len(self._letters) >= DEAD_MAX or self._size >= self._bytes_max

    def room_for(self, events: Sequence[Event[Any]]) -> int:
        """Return how many of these events a step may take, in case all of them fail. It is at least one."""
        room_bytes = self._bytes_max * 5 // 4 - self._size
        count = min(len(events), room_bytes // OVERHEAD_BYTES)
        while count > 1 and count * OVERHEAD_BYTES + sum(map(_PAYLOAD_SIZE, events[:count])) > room_bytes:
            count //= 2
        return max(1, count)

    @property
    def parts(self) -> dict[str, bytes]:
        """The parts of the state."""
        redriven = {_REDRIVEN: "\n".join(self._redriven).encode()} if self._redriven else {}
        return self._letters | self._schemas | redriven

    def add(self, event: Event[Any], description: bytes, group: str, reason: str) -> None:
        """Keep an event with the description of its schema."""
        schema = _SCHEMA + hashlib.sha256(description).hexdigest()[:16]
        self._schemas[schema] = description
        self._uses[schema] += 1
        self._number += 1
        packed = pack_events([event if event.payload_size <= self._bytes_max // 4 else redact(event)])
        about = DeadJob(event.id, group, reason[: 2 * REASON_CHARS_MAX])
        data = msgspec.msgpack.encode(_Saved(about, schema, event.route.address, packed))
        self._letters[f"{_PREFIX}{self._number:016}"] = data
        self._size += len(data)
        self._note_number(event.id)

    def newest(self, count: int, event_id: str | None = None) -> list[Letter]:
        """Return the last letters, or the last of one event."""
        names = [name for name in self._letters if event_id is None or self._about(name).job == event_id]
        return [self._letter(name) for name in names[-count:]]

    def remove(self, taken: Callable[[Letter], bool]) -> int:
        """Offer each letter to a function, and remove those that it takes. Return their number."""
        before = len(self)
        for name in list(self._letters):
            if taken(self._letter(name)):
                self._drop(name)
        return before - len(self)

    def remove_those_of(self, events: Sequence[Event[Any]]) -> None:
        """Remove the letters of events that are read again after a rewind. They are consecutive events of one producer."""
        if events and events[0].seq <= self._highest.get((events[0].producer, events[0].incarnation), -1):
            ids = {event.id for event in events}
            for name in [name for name in self._letters if self._about(name).job in ids]:
                self._drop(name)

    def redrive(self, chosen: Callable[[Letter], bool]) -> int:
        """Have the task take some letters again. Return their number."""
        names = [name for name in self._letters if chosen(self._letter(name))]
        self._redriven |= dict.fromkeys(names)
        return len(names)

    def next_redriven(self) -> tuple[str, Letter] | None:
        """Return the next letter that is to be taken again, and its name for `taken`."""
        name = next(iter(self._redriven), None)
        return None if name is None else (name, self._letter(name))

    def taken(self, name: str) -> None:
        """Remove a letter that was redriven, unless it is gone."""
        if name in self._redriven:
            self._drop(name)

    def _about(self, name: str) -> DeadJob:
        return _DECODER.decode(self._letters[name]).about

    def _letter(self, name: str) -> Letter:
        saved = _DECODER.decode(self._letters[name])
        route = self._routes.get(saved.address) or Route.parse(saved.address, schema=Schema.bytes())
        return Letter(saved.about, unpack_events(route, saved.packed)[0], self._schemas[saved.schema])

    def _drop(self, name: str) -> None:
        data = self._letters.pop(name)
        self._redriven.pop(name, None)
        if not self._letters:
            self._highest.clear()
        self._size -= len(data)
        schema = _DECODER.decode(data).schema
        self._uses[schema] -= 1
        if not self._uses[schema]:
            del self._uses[schema]
            del self._schemas[schema]
