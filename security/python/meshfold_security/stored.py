"""The addresses to which stored frames are bound, so that none is accepted as a frame of another kind."""

import hashlib
from functools import cached_property, lru_cache
from typing import Final

from meshfold_core.model.address import Address
from meshfold_security.capacity import MESH_ROUTES_MAX

__all__ = (
    "PROGRESS_SCHEMA",
    "chunk_address",
    "stored_address",
    "summary_address",
)

DOMAIN: Final = b"MF1 stored"
#: The schema id of progress reports, which are the only stored frames without events.
PROGRESS_SCHEMA: Final = b"progress"
ADDRESSES_CACHED: Final = MESH_ROUTES_MAX


class _StoredAddress(Address):
    @cached_property
    def digest(self) -> bytes:
        return hashlib.sha256(DOMAIN + b"\0" + self.text.encode()).digest()


class _ChunkAddress(Address):
    @cached_property
    def digest(self) -> bytes:
        return hashlib.sha256(DOMAIN + b" chunk\0" + self.text.encode()).digest()


class _SummaryAddress(Address):
    @cached_property
    def digest(self) -> bytes:
        return hashlib.sha256(DOMAIN + b" summary\0" + self.text.encode()).digest()


def summary_address(address: Address) -> Address:
    """As `stored_address`, for the summaries that index a route."""
    return _SummaryAddress(*address.tokens)


def chunk_address(address: Address) -> Address:
    """As `stored_address`, for the chunks of lazy payloads. So a chunk is never accepted as events."""
    return _ChunkAddress(*address.tokens)


@lru_cache(ADDRESSES_CACHED, typed=True)
def stored_address(address: Address) -> Address:
    """Return the address to which stored frames are bound.

    It has the same keys and grants as the route, and another digest.

    Subkeys, counters and signatures depend on the digest.
    So a stored frame is never accepted as a live one, or the reverse.
    """
    return (
        address if isinstance(address, _ChunkAddress | _SummaryAddress) else _StoredAddress(*address.tokens)
    )
