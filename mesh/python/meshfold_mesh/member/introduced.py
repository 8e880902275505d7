"""Encrypted bytes, prefixed with the identity record (ID1) of their sender.

The identity is included because the recipient may not know the sender yet. It is verified against the pinned
issuers before anything else.
"""

import struct

import msgspec

from meshfold_core.errors import FrameRejected
from meshfold_security import Identity
from meshfold_security.frame import SENDER_TAG

__all__ = ("IdentityEnvelope", "introduce")


class IdentityEnvelope(msgspec.Struct, frozen=True):
    """The sender's identity record and the encrypted bytes. Nothing is verified yet."""

    identity: bytes
    sealed: bytes

    @classmethod
    def parse(cls, data: bytes) -> IdentityEnvelope:
        """Split what `introduce` joined.

        :raises FrameRejected: with reason `short` if the identity record is incomplete
        """
        if len(data) < 2:
            raise FrameRejected("short", "no identity")
        (size,) = struct.unpack_from(">H", data)
        if len(data) < 2 + size:
            raise FrameRejected("short", "identity record past the end")
        return cls(bytes(data[2 : 2 + size]), bytes(data[2 + size :]))

    @property
    def sender_tag(self) -> bytes:
        """The tag of the node that the box names as its sender. Only opening the box proves it."""
        return self.sealed[SENDER_TAG]


def introduce(identity: Identity | None, sealed: bytes) -> bytes:
    """Prefix encrypted bytes with the sender's identity record, or with none if the recipient has it."""
    raw = b"" if identity is None else identity.raw
    return struct.pack(">H", len(raw)) + raw + sealed
