"""The jobs that a queue keeps for `redrive`. Each is a part of the state, so it is written only once.

A letter keeps the schema that its job had, and is converted only when it is redriven.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from meshfold._native import pack_events, unpack_events
from meshfold.core import Event, Route
from meshfold.mesh.protocol.queues import DeadJob

__all__ = ("DEAD_BYTES_MAX", "DeadLetters")

DEAD_MAX: Final = 10_000
DEAD_BYTES_MAX: Final = 4 * 1024 * 1024
_PREFIX: Final = "dead "
_SCHEMA: Final = "schema "
#: A letter, the name of the part that describes its schema, and its packed job.
_DECODER: Final = msgspec.msgpack.Decoder(tuple[DeadJob, str, bytes])


class DeadLetters:
    """The newest dead letters of a queue, oldest first."""

    def __init__(self, route: Route[Any], saved: Mapping[str, bytes]) -> None:
        self._route = route
        self._letters = {name: saved[name] for name in sorted(saved) if name.startswith(_PREFIX)}
        self._schemas = {name: data for name, data in saved.items() if name.startswith(_SCHEMA)}
        self._uses = Counter(_DECODER.decode(data)[1] for data in self._letters.values())
        self._number = int(max(self._letters, default="0").removeprefix(_PREFIX))
        self._size = sum(map(len, self._letters.values()))

    def __len__(self) -> int:
        return len(self._letters)

    @property
    def parts(self) -> dict[str, bytes]:
        """The parts of the state."""
        return self._letters | self._schemas

    def add(self, job: Event[Any], description: bytes, group: str, reason: str) -> int:
        """Keep a job with the description of its schema. Return how many older ones were dropped for it."""
        schema = _SCHEMA + hashlib.sha256(description).hexdigest()[:16]
        self._schemas[schema] = description
        self._uses[schema] += 1
        self._number += 1
        data = msgspec.msgpack.encode((DeadJob(job.id, group, reason), schema, pack_events([job])))
        self._letters[f"{_PREFIX}{self._number:016}"] = data
        self._size += len(data)
        before = len(self)
        while len(self) > DEAD_MAX or self._size > DEAD_BYTES_MAX:
            self._drop(next(iter(self._letters)))
        return before - len(self)

    def newest(self, count: int) -> tuple[DeadJob, ...]:
        """Return the last letters."""
        return tuple(_DECODER.decode(data)[0] for data in list(self._letters.values())[-count:])

    def remove(self, taken: Callable[[DeadJob, Event[Any], bytes], bool]) -> int:
        """Offer each job with the description of its schema to a function, and remove those that it takes. Return their number."""
        before = len(self)
        for name, data in list(self._letters.items()):
            letter, schema, packed = _DECODER.decode(data)
            if taken(letter, unpack_events(self._route, packed)[0], self._schemas[schema]):
                self._drop(name)
        return before - len(self)

    def _drop(self, name: str) -> None:
        data = self._letters.pop(name)
        self._size -= len(data)
        schema = _DECODER.decode(data)[1]
        self._uses[schema] -= 1
        if not self._uses[schema]:
            del self._uses[schema]
            del self._schemas[schema]
