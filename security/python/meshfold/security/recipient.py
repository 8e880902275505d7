"""Recipients: the voters for which a link's keys are encrypted.

The end of a link must not choose them, or it could name itself. So each invitation has a signing key that only its token contains.
It signs the recipients of both directions, and the link's grants name it. Layout, in bytes:

invitation_pub 32 | voters_pub 32 | name | signature 64
"""

from __future__ import annotations

import hashlib
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from meshfold.security.frame import SIGNATURE_BYTES
from meshfold.security.grant import KeySigner
from meshfold.security.keys import check_x25519_public, verify

__all__ = ("Recipient",)

DOMAIN: Final = b"MT1 recipient"


class Recipient(NamedTuple):
    """The voters of the receiving mesh."""

    #: 32 hex digits that identify the key of the invitation
    invitation: str
    voters_pub: bytes
    #: what that mesh calls the sending one
    name: str

    @staticmethod
    def sign(invitation_key: bytes, voters_pub: bytes, name: str) -> bytes:
        """Return the record of a recipient."""
        signer = KeySigner(Ed25519PrivateKey.from_private_bytes(invitation_key))
        body = signer.node_pub + voters_pub + name.encode()
        return body + signer.sign(DOMAIN, body)

    @classmethod
    def check(cls, raw: bytes) -> Recipient:
        """Check the signature of a record. The caller must compare its `invitation`.

        :raises FrameRejected: with reason `sig` or `key`
        """
        body = raw[:-SIGNATURE_BYTES]
        verify(body[:32], DOMAIN, body, raw[-SIGNATURE_BYTES:])
        check_x25519_public(body[32:64])
        return cls(
            hashlib.sha256(body[:32]).hexdigest()[:32], body[32:64], body[64:].decode(errors="replace")
        )
