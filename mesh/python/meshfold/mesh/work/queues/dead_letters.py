"""The jobs that a queue keeps for `redrive`. Each is a part of the state, so it is written only once.

A letter keeps the schema that its job had, and is converted only when it is redriven.
"""

from __future__ import annotations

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
_DECODER: Final = msgspec.msgpack.Decoder(tuple[DeadJob, bytes, bytes])


class DeadLetters:
    """The newest dead letters of a queue, oldest first."""

    def __init__(self, route: Route[Any], saved: Mapping[str, bytes]) -> None:
        self._route = route
        self.parts = {name: saved[name] for name in sorted(saved) if name.startswith(_PREFIX)}
        self._number = int(max(self.parts, default="0").removeprefix(_PREFIX))
        self._size = sum(map(len, self.parts.values()))

    def add(self, job: Event[Any], schema_id: bytes, group: str, reason: str) -> int:
        """Keep a job. Return how many older ones were dropped for it."""
        self._number += 1
        data = msgspec.msgpack.encode((DeadJob(job.id, group, reason), schema_id, pack_events([job])))
        self.parts[f"{_PREFIX}{self._number:016}"] = data
        self._size += len(data)
        before = len(self.parts)
        while len(self.parts) > DEAD_MAX or self._size > DEAD_BYTES_MAX:
            self._size -= len(self.parts.pop(next(iter(self.parts))))
        return before - len(self.parts)

    def newest(self, count: int) -> tuple[DeadJob, ...]:
        """Return the last letters."""
        return tuple(_DECODER.decode(data)[0] for data in list(self.parts.values())[-count:])

    def remove(self, taken: Callable[[DeadJob, Event[Any], bytes], bool]) -> int:
        """Offer each job with the id of its schema to a function, and remove those that it takes. Return their number."""
        before = len(self.parts)
        for name, data in list(self.parts.items()):
            letter, schema_id, packed = _DECODER.decode(data)
            if taken(letter, unpack_events(self._route, packed)[0], schema_id):
                self._size -= len(self.parts.pop(name))
        return before - len(self.parts)
