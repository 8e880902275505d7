"""Detects when `key_by` yields different keys in another version of the program, or on another node.

Functions cannot be compared, and equivalent expressions can be written differently, so the keys of some
recent events are compared instead.
"""

import zlib
from collections import deque
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_mesh.consumers.packed import converted_item
from meshfold_mesh.consumers.partitions.keys import SIDE_INPUT, KeyedEvents, Partitioner
from meshfold_native import pack_events, unpack_events

__all__ = ("KeySamples",)

#: Number of sample events per input, and the limit on their total size. One event is kept even if it is
#: larger.
SAMPLES: Final = 16
SAMPLES_BYTES: Final = 4 * 1024
EVENT_BYTES_MAX: Final = 128 * 1024
#: Milliseconds after which they are replaced.
REPLACE_MS: Final = 600_000
#: Keys are compared by the partition that they would have with this many partitions.
KEY_NUMBERS: Final = 1021
#: Nodes compare the keys of the last few events whose sequence number is a multiple of this, or of a smaller
#: power of two.
CHECK_EVENTS: Final = 1024
CHECKS_MAX: Final = 8
_PART: Final = "keys of "


class _Samples(NamedTuple):
    description: bytes
    packed: bytes
    #: None if an event has no key
    numbers: list[int | None]
    #: The address of the events, if the input has placeholders.
    address: str


_SAMPLES: Final = Codec("consumer.key_samples", _Samples)


class _Encoded(NamedTuple):
    data: bytes
    #: The number of events from which the sample was chosen, and when.
    events: int
    at_ms: int


def _key_numbers(keyed: KeyedEvents) -> list[int | None]:
    shares, _ = keyed.split(KEY_NUMBERS)
    numbers = {event.id: number for number, share in enumerate(shares) for event in share}
    return [numbers.get(event.id) for event in keyed.events]


class KeySamples:
    """Some events of each partitioned input with their keys, for all partitions of a consumer on one node."""

    def __init__(self, partitioner: Partitioner) -> None:
        self._partitioner = partitioner
        self._recent = {
            route: deque[tuple[Event[Any], str | None]](maxlen=SAMPLES)
            for route in partitioner.inputs
            if partitioner.rule(route) != SIDE_INPUT
        }
        self._encoded: dict[Route[Any], _Encoded] = {}
        #: by input: the last saved samples whose keys are unchanged
        self._verified: dict[Route[Any], bytes] = {}
        #: by the id of an event: a digest of the key that a function has given
        self.checks: dict[str, int] = {}

    def add(self, route: Route[Any], keyed: KeyedEvents) -> bool:
        """Add consecutive events of an input. Return whether they are its first samples on this node."""
        recent = self._recent[route]
        was_empty = not recent
        events = keyed.events[-SAMPLES:]
        keys = [None] * len(events) if keyed.keys is None else keyed.keys[-SAMPLES:]
        recent.extend(
            pair for pair in zip(events, keys, strict=True) if pair[0].payload_size <= EVENT_BYTES_MAX
        )
        if keyed.keys is not None:
            self._add_check(keyed.events, keyed.keys)
        return was_empty and bool(recent)

    def _add_check(self, events: list[Event[Any]], keys: list[str | None]) -> None:
        last = events[-1].seq
        at = last - last % min(CHECK_EVENTS, 1 << max(0, last.bit_length() - 1)) - events[0].seq
        if at >= 0 and (key := keys[at]) is not None:
            self.checks[events[at].id] = zlib.crc32(key.encode())
            if len(self.checks) > CHECKS_MAX:
                del self.checks[next(iter(self.checks))]

    def parts(self, saved: Mapping[str, bytes], now_ms: int) -> dict[str, bytes]:
        """Return its parts of the checkpoint that follows one with these parts."""
        parts = {name: saved[name] for name in saved if name.startswith(_PART)}
        for route, recent in self._recent.items():
            if not recent:
                continue
            encoded = self._encoded.get(route)
            if encoded is None or len(recent) > encoded.events or now_ms - encoded.at_ms > REPLACE_MS:
                encoded = self._encoded[route] = _Encoded(self._encode(route), len(recent), now_ms)
            earlier = parts.get(_PART + route.address, b"")
            # Do not replace a larger sample from an earlier process with a few events from this one.
            if encoded.events == SAMPLES or len(encoded.data) > len(earlier):
                parts[_PART + route.address] = encoded.data
        return parts

    def _encode(self, route: Route[Any]) -> bytes:
        source = self._recent[route][-1][0].route
        pairs = [pair for pair in self._recent[route] if pair[0].route.addr == source.addr]
        while len(packed := pack_events([event for event, _ in pairs])) > SAMPLES_BYTES and len(pairs) > 1:
            del pairs[: len(pairs) // 2]
        keyed = self._partitioner.with_keys([event for event, _ in pairs], [key for _, key in pairs])
        address = source.address if route.placeholders else ""
        return _SAMPLES.encode(_Samples(route.schema.description, packed, _key_numbers(keyed), address))

    async def differ(self, route: Route[Any], saved: Mapping[str, bytes]) -> bool:
        """Return whether one of the saved events of a partitioned input has another key now."""
        data = saved.get(_PART + route.address)
        if data is None or data == self._verified.get(route):
            return False
        samples = _SAMPLES.decode(data)
        source = route.at(Address.parse(samples.address)) if samples.address else route
        for event, number in zip(unpack_events(source, samples.packed), samples.numbers, strict=True):
            item = converted_item(event, samples.description)
            # Without a key, an event has left no state anywhere.
            if number is None or item.unusable:
                continue
            if _key_numbers(await self._partitioner.keyed(item.events)) != [number]:
                return True
        self._verified[route] = data
        return False
