"""`KeySamples`: notices when a new version of partitioned work finds other keys than the one that has spread the state.

Functions cannot be compared, and an expression may be written in another way. So the keys of some recent events are compared.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from meshfold._native import pack_events, unpack_events
from meshfold.core import Address, Event, Route
from meshfold.mesh.consumers.pipelines.packed import converted_pieces

__all__ = ("KeySamples",)

#: The events that are kept of each input, and the most bytes of them all. One event is kept even if it is larger.
SAMPLES: Final = 16
SAMPLES_BYTES: Final = 16 * 1024
EVENT_BYTES_MAX: Final = 128 * 1024
#: Seconds after which they are replaced.
REPLACE_S: Final = 600
_PART: Final = "keys of "

#: Returns a number that stands for the key of an event. None if it has no key.
KeyNumber = Callable[[Event[Any]], int | None]


class _Samples(NamedTuple):
    description: bytes
    packed: bytes
    keys: list[int | None]
    #: of the events, if the input has placeholders
    address: str = ""


class KeySamples:
    """Some events of each input, with their keys."""

    def __init__(
        self, inputs: Sequence[Route[Any]], key_number: KeyNumber, saved: Mapping[str, bytes]
    ) -> None:
        self._key_number = key_number
        self._recent = {route: deque[Event[Any]](maxlen=SAMPLES) for route in inputs}
        self._parts = {name: data for name, data in saved.items() if name.startswith(_PART)}
        #: for each input, how many samples this term has saved, and when
        self._saved: dict[Route[Any], tuple[int, int]] = {}
        self._changed: dict[Route[Any], None] = {}

    def changed_inputs(self) -> list[Route[Any]]:
        """Return the inputs whose saved events have other keys now, and forget those events."""
        changed = [route for route in self._recent if self._differs(route)]
        for route in changed:
            del self._parts[_PART + route.address]
        return changed

    def _differs(self, route: Route[Any]) -> bool:
        data = self._parts.get(_PART + route.address)
        if data is None:
            return False
        samples = msgspec.msgpack.decode(data, type=_Samples)
        source = route.at(Address.parse(samples.address)) if samples.address else route
        for event, key in zip(unpack_events(source, samples.packed), samples.keys, strict=True):
            (piece,) = converted_pieces([event], samples.description)
            # Without a key, an event has left no state anywhere.
            if key is not None and not piece.unusable and self._key_number(piece.events[0]) != key:
                return True
        return False

    def note(self, route: Route[Any], events: list[Event[Any]]) -> None:
        """Note the next events of an input."""
        self._recent[route].extend(
            event for event in events[-SAMPLES:] if event.payload_size <= EVENT_BYTES_MAX
        )
        self._changed[route] = None

    def save(self, now_ns: int) -> dict[str, bytes]:
        """Return the parts of the state."""
        for route in self._changed:
            recent = self._recent[route]
            count, saved_ns = self._saved.get(route, (0, now_ns))
            # A few events of this term do not replace those of the last.
            is_enough = count or len(recent) == SAMPLES or _PART + route.address not in self._parts
            if recent and is_enough and (len(recent) > count or now_ns - saved_ns > REPLACE_S * 10**9):
                self._saved[route] = len(recent), now_ns
                self._parts[_PART + route.address] = self._encode(route)
        self._changed = {}
        return self._parts

    def _encode(self, route: Route[Any]) -> bytes:
        source = self._recent[route][-1].route
        events = [event for event in self._recent[route] if event.route.addr == source.addr]
        while len(packed := pack_events(events)) > SAMPLES_BYTES and len(events) > 1:
            del events[: len(events) // 2]
        address = source.address if route.placeholders else ""
        keys = list(map(self._key_number, events))
        return msgspec.msgpack.encode(_Samples(route.schema.description, packed, keys, address))
