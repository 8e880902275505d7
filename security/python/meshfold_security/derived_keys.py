"""The two secrets that serve several protocols, and the separate key that each protocol gets from them.

A secret is only ever the input of HKDF-SHA256, without a salt and with a label as the info. A weakness in one
protocol, or in the combination of two, therefore does not expose the key of another.
"""

import os
from typing import Final, Self

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

__all__ = ("SECRET_BYTES", "EnrolKey", "WrapSecret")

SECRET_BYTES: Final = 32


class _Secret:
    """32 random bytes. The `repr` does not show them."""

    def __init__(self, raw: bytes) -> None:
        #: only for storing the secret
        self.raw = raw

    @classmethod
    def generate(cls) -> Self:
        """Generate a new secret."""
        return cls(os.urandom(SECRET_BYTES))

    def _derive(self, label: bytes) -> bytes:
        return HKDF(SHA256(), SECRET_BYTES, None, label).derive(self.raw)

    def _key_pair(self, label: bytes) -> tuple[X25519PrivateKey, bytes]:
        private = X25519PrivateKey.from_private_bytes(self._derive(label))
        return private, private.public_key().public_bytes_raw()

    def __repr__(self) -> str:
        return f"{type(self).__name__}(REDACTED)"


class WrapSecret(_Secret):
    """The secret of a node's two X25519 keys, which are replaced together.

    The wrapping key is for HPKE, and the channel key is the static key of Noise handshakes.
    """

    def __init__(self, raw: bytes) -> None:
        super().__init__(raw)
        self.wrap_private, self.wrap_pub = self._key_pair(b"MF1 wrapping key")
        self.channel_private, self.channel_pub = self._key_pair(b"MC1 channel key")


class EnrolKey(_Secret):
    """The secret that the voters share for joining, links and the NATS server.

    The join key is the static key of Noise handshakes, and the voucher key is for HPKE. Removing a voter
    replaces the enrol key.
    """

    def __init__(self, raw: bytes) -> None:
        super().__init__(raw)
        self.join_private, self.join_pub = self._key_pair(b"MF1 join key")
        self.voucher_private, self.voucher_pub = self._key_pair(b"MT1 voucher key")

    def invites_key(self) -> bytes:
        """Return the key that encrypts the join tokens in the control log."""
        return self._derive(b"MF1 invites")

    def broker_secret(self) -> bytes:
        """Return the secret of the keys that sign logins at the NATS server."""
        return self._derive(b"MF1 NATS")

    def link_seed(self, link: str) -> bytes:
        """Return the secret of the link with a name."""
        return self._derive(b"MT1 link " + link.encode())

    def token_secret(self, token_id: bytes) -> bytes:
        """Return the secret of the link token with a random id."""
        return self._derive(b"MT1 token " + token_id)
