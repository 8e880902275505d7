"""The validity period of issuers, during which nodes accept their signatures.

The root key sets the initial period when it certifies an issuer or signs a voter list. After that, each voter
periodically confirms that its voter list is still in force, and the period lasts as long as the confirmations
of a majority of that list. A minority therefore cannot extend the period, whatever time it signs, and the
voters' clocks do not need to agree.

The layout of a confirmation (VC1), with sizes in bytes:

    magic 'VC' | version 1 | cluster 16 | number of the voter list 8 | until 8 (ms) | node_pub 32
    | signature 64
"""

import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_security.codec import Reader
from meshfold_security.grant import NO_END
from meshfold_security.keys import NodeKeys, verify

__all__ = ("ISSUER_VALIDITY_MS", "RENEW_BEFORE_MS", "Confirmation", "majority_until_ms")

DOMAIN: Final = b"VC1 confirmation"
ISSUER_VALIDITY_MS: Final = 90 * 86_400_000
#: A voter confirms again when less than this is left. It is twice the longest grace period.
RENEW_BEFORE_MS: Final = 60 * 86_400_000
_FORM: Final = ">2sB16sQQ32s"


@dataclass(frozen=True, slots=True)
class Confirmation:
    """One voter's signed statement that a voter list is valid until a given time."""

    cluster: bytes
    number: int
    until_ms: int
    node_pub: bytes
    raw: bytes

    @classmethod
    def issue(cls, keys: NodeKeys, cluster: bytes, number: int, until_ms: int) -> Confirmation:
        """Create a confirmation and sign it."""
        body = struct.pack(_FORM, b"VC", 1, cluster, number, until_ms, keys.node_pub)
        return cls.parse(body + keys.sign(DOMAIN, body))

    @classmethod
    def parse(cls, raw: bytes) -> Confirmation:
        """Parse a confirmation. Call `verify` to check its signature.

        :raises FrameRejected: if it is malformed
        """
        reader = Reader(raw)
        magic, version, cluster, number, until_ms, node_pub = reader.unpack(_FORM)
        reader.take(64)
        reader.end()
        if magic != b"VC" or version != 1:
            raise FrameRejected("magic" if magic != b"VC" else "version", "not the confirmation of a voter")
        if until_ms >= NO_END:
            raise FrameRejected("time", "a confirmation without an end")
        return cls(cluster, number, until_ms, node_pub, raw)

    def verify(self, cluster: bytes) -> None:
        """Check the mesh and the signature. The caller checks that the signer is a voter.

        :raises FrameRejected: with reason `cluster` or `sig`
        """
        if self.cluster != cluster:
            raise FrameRejected("cluster", "the confirmation belongs to another mesh")
        verify(self.node_pub, DOMAIN, self.raw[:-64], self.raw[-64:])


def majority_until_ms(confirmations: Iterable[Confirmation], voters: int) -> int:
    """Return the latest time that more than half of the voters have confirmed; 0 if there is none.

    :param confirmations: at most one of each voter
    """
    ends = sorted((confirmation.until_ms for confirmation in confirmations), reverse=True)
    return ends[voters // 2] if len(ends) > voters // 2 else 0
