"""The record of the keys that a source has claimed on a route. See `KeyClaims`."""

from typing import Final

import msgspec

from meshfold_core.record_codec import VersionedCodec

__all__ = ("KEYS_RECORD", "KeysRecord")


class KeysRecord(msgspec.Struct, frozen=True):
    """The keys of one source."""

    node: str
    tag: bytes
    failover: bool
    #: the last run of its node that has claimed any
    incarnation: bytes
    #: the joined digests of those of that run, and of the others
    keys: bytes
    earlier_keys: bytes


KEYS_RECORD: Final = VersionedCodec("control.source_keys", KeysRecord, since=5)
