"""Caveats: the limits of a capability.

A delegated grant may only tighten them. A link with an unknown caveat is refused.

Each caveat is encoded as kind (1 byte), length (1 byte) and value:

- 1: events per second, u32
- 2: bytes per second, u64
- 4: maximum bytes of an opened payload, u64
- 5: ms since 1970, u64; nothing that was published before that time can be opened

Caveats are sorted by kind, and a kind occurs at most once. So a set of caveats has exactly one encoding.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from meshfold_core.errors import FrameRejected

__all__ = ("Caveat", "CaveatKind", "decode_caveats", "encode_caveats", "tightens")

_FORMS: Final = {1: ">I", 2: ">Q", 4: ">Q", 5: ">Q"}


class CaveatKind(IntEnum):
    """What a caveat limits."""

    EVENTS_PER_S = 1
    BYTES_PER_S = 2
    OPEN_BYTES = 4
    SINCE_MS = 5


@dataclass(frozen=True, slots=True)
class Caveat:
    """One limit. `values` is one number."""

    kind: CaveatKind
    values: tuple[int, ...]

    @property
    def limit(self) -> int:
        """Its number."""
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
