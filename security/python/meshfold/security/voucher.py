"""Vouchers: what a reader in another mesh needs to verify and open stored frames of one producer, route and key epoch.

Layout, in bytes: metadata key 32 | payload key 32 | n 2 | identity n | certificate of its issuer, unless that is the root

It has the route's keys and not the subkeys, so that the reader computes the commitments. Whoever could choose a commitment could
make a signed ciphertext open under another key.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from meshfold.core import Address
from meshfold.security.codec import Reader
from meshfold.security.epochs import unpack_vector
from meshfold.security.frame import Flags, Header
from meshfold.security.identity import Identity
from meshfold.security.issuer import Trust
from meshfold.security.key_tree import commitment
from meshfold.security.keyring import Keyring
from meshfold.security.tunnel import Card

__all__ = ("Voucher",)


@dataclass(frozen=True, slots=True)
class Voucher:
    """A producer of another mesh, and the keys of its frames."""

    producer: Identity
    _keys: dict[str, bytes] = field(repr=False)

    @staticmethod
    def write(keyring: Keyring, trust: Trust, address: Address, header: Header, producer: Identity) -> bytes:
        """Return the voucher for a frame. It is secret.

        :raises KeyMissing: if this node cannot open the frame
        """
        keys, vector = bytes(64), unpack_vector(header.key_epochs)
        if header.flags & Flags.ENC:
            keys = b"".join(keyring.recorded_key(key_class, address, vector)[0] for key_class in "md")
        certificate = next((raw for raw in trust.certificates if producer.issuer_pub in raw), b"")
        return keys + len(producer.raw).to_bytes(2) + producer.raw + certificate

    @classmethod
    def check(cls, raw: bytes, site: Card) -> Voucher:
        """Return a voucher whose producer is or was a member of a site. Expiry is ignored, because frames outlive identities.

        :raises FrameRejected: if it is malformed, or the site's root did not certify the producer
        """
        reader = Reader(raw)
        keys = {key_class: reader.take(32) for key_class in "md"}
        producer = Identity.parse(reader.take(int.from_bytes(reader.take(2))))
        trust = Trust(site.cluster, site.identity_root, site.grant_root, (raw[reader.at :],))
        producer.verify(cluster=site.cluster, issuers=trust.issuers(0), now_ms=0)
        return cls(producer, keys)

    def key_of(self, key_class: str, address: Address, vector: tuple[int, ...]) -> tuple[bytes, bytes]:
        """Return (key, commitment), for `Opener.open_stored`."""
        key = self._keys[key_class]
        return key, commitment(key_class, address.tokens, vector, key)
