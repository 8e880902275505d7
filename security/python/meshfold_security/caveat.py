"""Caveats, which restrict a capability.

Delegation can only tighten a caveat. A grant link with an unknown caveat is rejected, because the restriction
could not be enforced. Each caveat is encoded as its kind (1 byte), its length (1 byte) and its value:

- 1: events per second, u32
- 2: bytes per second, u64
- 4: the maximum size of a decrypted payload in bytes, u64
- 5: a time in ms since 1970, u64. Events that were published before it cannot be decrypted

Caveats are sorted by kind and each kind occurs at most once, so a set of caveats has exactly one encoding.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from meshfold_core.errors import FrameRejected

__all__ = ("Caveat", "CaveatKind", "decode_caveats", "encode_caveats", "tightens")

_FORMS: Final = {1: ">I", 2: ">Q", 4: ">Q", 5: ">Q"}


class CaveatKind(IntEnum):
    """The quantity that a caveat restricts.

    - `EVENTS_PER_S`: the event rate, in events per second.
    - `BYTES_PER_S`: the data rate, in bytes per second.
    - `OPEN_BYTES`: the size of a single payload, in bytes.
    - `SINCE_MS`: the publication time of the oldest readable event, in milliseconds since 1970.
    """

    EVENTS_PER_S = 1
    BYTES_PER_S = 2
    OPEN_BYTES = 4
    SINCE_MS = 5


@dataclass(frozen=True, slots=True)
class Caveat:
    """A restriction on a capability, such as a rate limit.

    :param kind: the quantity that is restricted
    :param values: a tuple with one number, the limit, in the unit of `kind`
    """

    kind: CaveatKind
    values: tuple[int, ...]

    @property
    def limit(self) -> int:
        """The value of the limit, in the unit of `kind`."""
        return self.values[0]


def tightens(above: Caveat, below: Caveat) -> bool:
    """Return whether `below` is of the same kind as `above` and at least as strict."""
    if above.kind is not below.kind:
        return False
    if above.kind is CaveatKind.SINCE_MS:
        return above.limit <= below.limit
    return below.limit <= above.limit


def encode_caveats(caveats: tuple[Caveat, ...]) -> bytes:
    """Encode caveats as bytes.

    :raises FrameRejected: with reason `ext` if they are not sorted by kind, or a value does not fit its field
    """
    out = b""
    for caveat in caveats:
        try:
            value = struct.pack(_FORMS[caveat.kind], *caveat.values)
        except struct.error:
            raise FrameRejected("ext", f"caveat {caveat.kind.name} {caveat.values}") from None
        out += bytes([caveat.kind, len(value)]) + value
    decode_caveats(out)
    return out


def decode_caveats(data: bytes) -> tuple[Caveat, ...]:
    """Decode caveats.

    :raises FrameRejected: with reason `ext` for an unknown or repeated kind, a wrong order or a wrong length
    """
    caveats: list[Caveat] = []
    at = 0
    while at < len(data):
        kind = data[at]
        size = data[at + 1] if at + 1 < len(data) else 256
        form = _FORMS.get(kind)
        if form is None:
            # An unknown limit cannot be enforced, so the capability must not be used.
            raise FrameRejected("ext", f"unknown caveat {kind}")
        value = data[at + 2 : at + 2 + size]
        if size != struct.calcsize(form) or len(value) != size:
            raise FrameRejected("ext", f"caveat {kind} has a wrong length")
        if caveats and kind <= caveats[-1].kind:
            raise FrameRejected("ext", "caveats are repeated or not sorted")
        caveats.append(Caveat(CaveatKind(kind), struct.unpack(form, value)))
        at += 2 + size
    return tuple(caveats)
