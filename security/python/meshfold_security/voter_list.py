"""The voter list (VL1): the voters of a mesh and the certificates of their issuers.

The root key signs a list to propose it, and the list takes effect once a majority of the previous voters has
also signed it. Each list names those previous voters, so a node that has missed any number of changes needs
only the newest list. A list without previous voters needs only the root's signature. Such a list bootstraps a
mesh, or rebuilds one that has lost its quorum.

The layout, with sizes in bytes:

    record: head | signature of the root 64 | n_signatures 1 | n x (node_pub 32, signature 64)
    head:   magic 'VL' | version 1 | cluster 16 | number 8 | issued_ms 8 | n_previous 1 | n x node_pub 32
            | n_voters 1 | n x (length 2, identity, length 2, certificate)

All signatures are over "VL1 voters" NUL head.
"""

import struct
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_security.authority import Authority
from meshfold_security.codec import Reader
from meshfold_security.identity import Identity
from meshfold_security.issuer import IssuerCertificate, Trust
from meshfold_security.keys import NodeKeys, verify

__all__ = ("Voter", "VoterList")

DOMAIN: Final = b"VL1 voters"
#: Seven voters, and one more while one of them is replaced.
VOTERS_MAX: Final = 8
_START: Final = ">2sB16sQQ"


class Voter(NamedTuple):
    """A voter and its issuer. Voters that run from one folder share an issuer."""

    identity: Identity
    certificate: IssuerCertificate


@dataclass(frozen=True, slots=True)
class VoterList:
    """A set of voters. A list in force replaces those with lower numbers."""

    cluster: bytes
    number: int
    issued_ms: int
    #: public keys of the voters whose majority has to sign
    previous: tuple[bytes, ...]
    voters: tuple[Voter, ...]
    root_signature: bytes = bytes(64)
    #: (public key, signature) of previous voters
    signatures: tuple[tuple[bytes, bytes], ...] = ()

    @classmethod
    def propose(
        cls, root: Authority, number: int, previous: Iterable[Identity], voters: Iterable[Voter], now_ms: int
    ) -> VoterList:
        """Create a list and sign it with the root key."""
        made = cls(root.cluster, number, now_ms, tuple(voter.node_pub for voter in previous), tuple(voters))
        return replace(made, root_signature=root.sign(DOMAIN, made.head()))

    @property
    def identities(self) -> tuple[Identity, ...]:
        """The identities of the voters."""
        return tuple(voter.identity for voter in self.voters)

    @property
    def keys(self) -> frozenset[bytes]:
        """The public keys of the voters."""
        return frozenset(voter.identity.node_pub for voter in self.voters)

    @property
    def has_majority(self) -> bool:
        """Whether enough previous voters have signed. `verify` checks their signatures."""
        return not self.previous or 2 * len(dict(self.signatures)) > len(self.previous)

    def head(self) -> bytes:
        """Return the part that is signed."""
        out = struct.pack(_START, b"VL", 1, self.cluster, self.number, self.issued_ms)
        out += bytes([len(self.previous)]) + b"".join(self.previous) + bytes([len(self.voters)])
        return out + b"".join(
            struct.pack(">H", len(part.raw)) + part.raw for voter in self.voters for part in voter
        )

    def encode(self) -> bytes:
        """Return the list with its signatures as bytes."""
        signatures = b"".join(key + signature for key, signature in self.signatures)
        return self.head() + self.root_signature + bytes([len(self.signatures)]) + signatures

    def sign(self, keys: NodeKeys) -> bytes:
        """Return the signature of a previous voter."""
        return keys.sign(DOMAIN, self.head())

    def with_signature(self, key: bytes, signature: bytes) -> VoterList:
        """Return a copy with one more signature.

        :raises FrameRejected: with reason `member` or `sig` if it is not that of a previous voter
        """
        self._check_signature(key, signature)
        return replace(self, signatures=(*self.signatures, (key, signature)))

    def _check_signature(self, key: bytes, signature: bytes) -> None:
        if key not in self.previous:
            raise FrameRejected("member", "a signature of the voter list is not from a previous voter")
        verify(key, DOMAIN, self.head(), signature)

    def verify(self, trust: Trust) -> None:
        """Check the mesh and every signature. `has_majority` says whether there are enough.

        :raises FrameRejected: with reason `cluster`, `member` or `sig`
        """
        if self.cluster != trust.cluster:
            raise FrameRejected("cluster", "the voter list belongs to another mesh")
        verify(trust.identity_root, DOMAIN, self.head(), self.root_signature)
        for key, signature in self.signatures:
            self._check_signature(key, signature)

    @classmethod
    def parse(cls, raw: bytes) -> VoterList:
        """Parse a list. Call `verify` to check its signatures.

        :raises FrameRejected: if it is malformed, empty, or names a voter twice
        """
        reader = Reader(raw)
        magic, version, cluster, number, issued_ms = reader.unpack(_START)
        if magic != b"VL" or version != 1:
            raise FrameRejected("magic" if magic != b"VL" else "version", "not a voter list")
        previous = tuple(reader.take(32) for _ in _counted(reader))
        voters = tuple(
            Voter(Identity.parse(_sized(reader)), IssuerCertificate.parse(_sized(reader)))
            for _ in _counted(reader)
        )
        root_signature = reader.take(64)
        signatures = tuple((reader.take(32), reader.take(64)) for _ in _counted(reader))
        reader.end()
        parsed = cls(cluster, number, issued_ms, previous, voters, root_signature, signatures)
        if not voters or len(parsed.keys) != len(voters):
            raise FrameRejected("format", "the voter list is empty, or names a voter twice")
        return parsed


def _counted(reader: Reader) -> range:
    (count,) = reader.unpack(">B")
    if count > VOTERS_MAX:
        raise FrameRejected("limit", f"a voter list with more than {VOTERS_MAX} entries")
    return range(count)


def _sized(reader: Reader) -> bytes:
    (size,) = reader.unpack(">H")
    return reader.take(size)
