"""Digests of initial events, which let a later run detect that it has the same ones."""

import hashlib
from collections.abc import Sequence

import msgspec

__all__ = ("digest_of",)


def digest_of(values: Sequence[bytes]) -> bytes:
    """Return what identifies the initial events of an input."""
    return hashlib.sha256(msgspec.msgpack.encode(values)).digest()
