"""The query `payload` and its answer."""

from __future__ import annotations

from typing import Annotated

import msgspec

__all__ = ("ChunkPart", "ChunkQuery")


class ChunkQuery(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Asks for a chunk of a payload, or for its index, from a byte on."""

    route: str
    reference: str
    number: Annotated[int, msgspec.Meta(ge=-1, le=2**32)]
    offset: Annotated[int, msgspec.Meta(ge=0, le=2**32)]


class ChunkPart(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """As many of the bytes as fit into an answer and into the rate limit of the reader's grant."""

    data: bytes
    more: bool
