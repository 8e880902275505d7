"""The root chain (RC1): the root keys that a mesh has had, and the recovery key that may replace the last.

It follows the root metadata of TUF (The Update Framework Specification 1.0, section 5.3): each record is
signed by a key that the one before names, so a node can verify any number of rotations that it has missed.
Unlike there, that key is not the root key, and only its hash is known until it is used. A thief of the root
key can sign another first record, so a node keeps the first one that it sees.

The chain is a sequence of records. Their layout, with sizes in bytes:

    identity root 32 | grant root 32 | hash of the next recovery key 32 | signer 32 | signature 64

The first record is signed by its own identity root. A signature is over "RC1 roots" NUL, the cluster, and all
bytes of the chain before that signature.
"""

import hashlib
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold_core.errors import FrameRejected
from meshfold_security.authority import Authority
from meshfold_security.keys import check_ed25519_public, verify

__all__ = ("CHAIN_BYTES_MAX", "RecoveryKey", "RootChain", "RootKeys")

DOMAIN: Final = b"RC1 roots"
RECORD_BYTES: Final = 192
#: The chain has to fit into the hello of a link.
RECORDS_MAX: Final = 16
CHAIN_BYTES_MAX: Final = RECORDS_MAX * RECORD_BYTES


def _hash_of(recovery_pub: bytes) -> bytes:
    return hashlib.sha256(b"RC1 recovery key\0" + recovery_pub).digest()


class RecoveryKey:
    """The key that signs one rotation. Its `repr` does not show it.

    :param seed: 32 random bytes
    """

    def __init__(self, seed: bytes) -> None:
        self._key = Ed25519PrivateKey.from_private_bytes(seed)
        self.public = self._key.public_key().public_bytes_raw()
        #: what a mesh knows of it
        self.hash = _hash_of(self.public)

    def sign(self, domain: bytes, data: bytes) -> bytes:
        """Sign `data` for the purpose `domain`."""
        return self._key.sign(domain + b"\0" + data)

    def __repr__(self) -> str:
        return "RecoveryKey(REDACTED)"


class RootKeys(NamedTuple):
    """The public keys of an `Authority`."""

    identity: bytes
    grant: bytes


class RootChain(bytes):
    """The records as they are sent. It is empty if the mesh has no recovery key."""

    __slots__ = ()

    @classmethod
    def begin(cls, root: Authority, recovery_hash: bytes) -> RootChain:
        """Return the chain with which a mesh commits to its first recovery key."""
        body = root.identity_pub + root.grant_pub + recovery_hash + root.identity_pub
        return cls(body + root.sign(DOMAIN, root.cluster + body))

    def rotated(self, recovery: RecoveryKey, root: Authority, next_hash: bytes) -> RootChain:
        """Return the chain with one more record. `verify` says whether that was the right key."""
        body = self + root.identity_pub + root.grant_pub + next_hash + recovery.public
        return RootChain(body + recovery.sign(DOMAIN, root.cluster + body))

    def verify(self, cluster: bytes) -> None:
        """Check that each record is signed by the key that its predecessor names.

        :raises FrameRejected: with reason `format`, `limit`, `key`, `root` or `sig`
        """
        if len(self) % RECORD_BYTES:
            raise FrameRejected("format", "not a root chain")
        if len(self) > CHAIN_BYTES_MAX:
            raise FrameRejected("limit", f"a root key can be replaced at most {RECORDS_MAX - 1} times")
        for start in range(0, len(self), RECORD_BYTES):
            end = start + RECORD_BYTES
            roots = self._roots_at(start)
            signer = self[end - 96 : end - 64]
            if (
                (_hash_of(signer) != RootChain(self[:start]).recovery_hash)
                if start
                else signer != roots.identity
            ):
                raise FrameRejected("root", "the root keys are not signed by the recovery key")
            for key in roots:
                check_ed25519_public(key)
            verify(signer, DOMAIN, cluster + self[: end - 64], self[end - 64 : end])

    def _roots_at(self, start: int) -> RootKeys:
        return RootKeys(self[start : start + 32], self[start + 32 : start + 64])

    @property
    def first(self) -> RootKeys:
        """The keys with which the mesh was created."""
        return self._roots_at(0)

    @property
    def last(self) -> RootKeys:
        """The keys that are in force."""
        return self._roots_at(len(self) - RECORD_BYTES)

    @property
    def recovery_hash(self) -> bytes:
        """The hash of the key that can sign the next record."""
        return self[-128:-96]

    @property
    def rotations(self) -> int:
        """How often the root keys were replaced."""
        return max(0, len(self) // RECORD_BYTES - 1)

    @property
    def if_rotated(self) -> bytes:
        """The chain if another mesh needs it to recognise the root keys, and otherwise nothing."""
        return bytes(self) if self.rotations else b""
