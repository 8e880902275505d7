"""The record (WR1) with which a node announces a new wrapping key and channel key.

The node signs the record with its identity key. Other nodes encrypt to the key in the record with the highest
counter. The layout, with sizes in bytes:

    magic 'WR' | version 1 | cluster 16 | node_pub 32 | wrap_pub 32 | channel_pub 32 | counter 4
    | signature 64 over "ID1 wrap" NUL the rest
"""

import struct
from dataclasses import dataclass
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_security.codec import Reader
from meshfold_security.keys import NodeKeys, check_x25519_public, verify

__all__ = ("WRAP_MAGIC", "WrapRecord")

DOMAIN: Final = b"ID1 wrap"
WRAP_MAGIC: Final = b"WR"
_FORM: Final = ">2sB16s32s32s32sI"


@dataclass(frozen=True, slots=True)
class WrapRecord:
    """The current wrapping key and channel key of a node."""

    node_pub: bytes
    wrap_pub: bytes
    channel_pub: bytes
    counter: int
    raw: bytes

    @classmethod
    def issue(cls, keys: NodeKeys, cluster: bytes, counter: int) -> WrapRecord:
        """Create a record of the current wrapping key, and sign it."""
        body = struct.pack(
            _FORM, WRAP_MAGIC, 1, cluster, keys.node_pub, keys.wrap_pub, keys.channel_pub, counter
        )
        return cls(keys.node_pub, keys.wrap_pub, keys.channel_pub, counter, body + keys.sign(DOMAIN, body))

    @classmethod
    def parse(cls, raw: bytes, *, cluster: bytes, node_pub: bytes) -> WrapRecord:
        """Parse and verify a record.

        :raises FrameRejected: if the record is malformed, belongs to another node or mesh, contains an
            unusable key, or has an invalid signature
        """
        reader = Reader(raw)
        magic, version, of_cluster, signer, wrap_pub, channel_pub, counter = reader.unpack(_FORM)
        signature = reader.take(64)
        reader.end()
        if magic != WRAP_MAGIC or version != 1:
            raise FrameRejected(
                "magic" if magic != WRAP_MAGIC else "version", "not the record of a wrapping key"
            )
        if of_cluster != cluster:
            raise FrameRejected("cluster", "the wrapping key belongs to another mesh")
        if signer != node_pub:
            raise FrameRejected("member", "the wrapping key belongs to another node")
        check_x25519_public(wrap_pub)
        check_x25519_public(channel_pub)
        verify(node_pub, DOMAIN, raw[:-64], signature)
        return cls(node_pub, wrap_pub, channel_pub, counter, raw)
