"""Encryption at rest for data on a node's own disk.

The key is derived from the node's identity key, so the node can read its data while it is offline.
"""

import os
import struct
from typing import Final

from meshfold_native import SectionKey
from meshfold_security.keys import NodeKeys

__all__ = ("AtRestCipher",)

_SUITE: Final = 1
#: The prefix of each ciphertext: the salt of its key, and its counter under that key.
_HEADER: Final = struct.Struct(">16sQ")


class AtRestCipher:
    """Encrypts and decrypts data that only this node needs to read.

    Each instance uses a new random salt, so neither a restart nor a restored backup can reuse a nonce.

    :param purpose: an input to the key derivation. Decryption requires the same value as encryption
    """

    def __init__(self, keys: NodeKeys, purpose: bytes) -> None:
        self._keys = keys
        self._purpose = purpose
        self._salt = os.urandom(16)
        self._key = self._derive(self._salt)
        self._count = 0

    def _derive(self, salt: bytes) -> SectionKey:
        return SectionKey(_SUITE, self._keys.own_key(b"MF1 at rest" + salt + self._purpose))

    def encrypt(self, plaintext: bytes) -> bytes:
        """Return the ciphertext, which is 40 bytes longer."""
        self._count += 1
        return _HEADER.pack(self._salt, self._count) + self._key.seal(self._count, plaintext, b"")

    def decrypt(self, ciphertext: bytes) -> bytes | None:
        """Return the plaintext, or None if the ciphertext is corrupt or from another node."""
        if len(ciphertext) < _HEADER.size:
            return None
        salt, number = _HEADER.unpack_from(ciphertext)
        return self._derive(salt).open(number, ciphertext[_HEADER.size :], b"")
