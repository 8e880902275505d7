"""Vouchers, which let readers in another mesh verify and decrypt stored frames.

A voucher covers one producer, route and key epoch. A voter signs that the producer owned the route, and
encrypts the route's keys to the voters of the other mesh, so an intermediary learns no key. The layout, with
sizes in bytes:

    statement (MessagePack) | signature 64 | HPKE box 112

A voucher carries the route's keys instead of the subkeys, so that the reader computes the commitments itself.
An attacker who could choose a commitment could get a signed ciphertext decrypted under a different key. The
endpoints of a link get no payload keys, because they face another organisation and keep a journal on disk. A
secret that both sites share would open every journal for ever.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from meshfold_core.errors import FrameRejected, WiringError
from meshfold_core.model.address import Address
from meshfold_core.record_codec import Codec
from meshfold_security.epochs import Vector, unpack_vector
from meshfold_security.frame import SIGNATURE_BYTES
from meshfold_security.identity import Identity
from meshfold_security.issuer import Issuer, IssuerCertificate, Trust
from meshfold_security.key_tree import KeyTree, commitment, unwrap, wrap
from meshfold_security.keys import NodeKeys, verify

__all__ = ("Voucher", "sign_membership")

DOMAIN: Final = b"MT1 voucher"
MEMBERSHIP_DOMAIN: Final = b"MT1 membership"
BOX_BYTES: Final = 112
_Bytes32 = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class _Statement(msgspec.Struct, array_like=True):
    #: `Issuer.credentials`
    certificate: bytes
    grant_root: _Bytes32
    route: str
    producer: bytes
    key_epochs: Annotated[bytes, msgspec.Meta(min_length=14, max_length=14)]
    token: int | None
    commitments: tuple[_Bytes32, _Bytes32]
    description: bytes
    groups: dict[bytes, bool]
    membership: bytes


_STATEMENT: Final = Codec("link.voucher", _Statement)


def sign_membership(keys: NodeKeys, fingerprint: str) -> bytes:
    """Return a node's signature that it belongs to the mesh with a fingerprint."""
    return keys.sign(MEMBERSHIP_DOMAIN, fingerprint.encode())


def _box(keys: Mapping[str, bytes], voters_pub: bytes, mirror: Address) -> bytes:
    return wrap(keys["m"] + keys["d"], voters_pub, DOMAIN + mirror.text.encode())


@dataclass(frozen=True, slots=True)
class Voucher:
    """A checked voucher. `raw` is the record."""

    #: the mesh that signed it
    mesh: Trust
    issuer: IssuerCertificate
    address: Address
    producer: Identity
    vector: Vector
    #: for a `latest` route, the highest fencing token that a writer had presented to the voters
    token: int | None
    commitments: Mapping[str, bytes]
    #: the description of the frames' schema; empty if the voters had none
    description: bytes
    #: the names of the groups that the producer has joined, each with whether it still belonged to that
    groups: Mapping[bytes, bool]
    raw: bytes
    #: the producer's result of `sign_membership`
    membership: bytes

    @property
    def fingerprint(self) -> str:
        """That of the mesh that signed it."""
        return self.mesh.fingerprint

    @staticmethod
    def write(
        issuer: Issuer,
        tree: KeyTree | None,
        address: Address,
        producer: bytes,
        key_epochs: bytes,
        *,
        token: int | None,
        voters_pub: bytes,
        mirror: Address,
        description: bytes = b"",
        groups: Mapping[bytes, bool] | None = None,
        membership: bytes = b"",
    ) -> bytes:
        """Sign a voucher as a voter.

        :param tree: None for frames that are not encrypted, so that no key leaves the mesh
        :param producer: an identity record
        :param voters_pub: the key of the receiving voters
        :param mirror: the route whose readers those voters give the keys to
        :raises KeyMissing: if this voter has no keys of these epochs
        """
        vector = unpack_vector(key_epochs)
        keys = {
            key_class: bytes(32) if tree is None else tree.key(key_class, address.tokens, vector)
            for key_class in "md"
        }
        meta, payload = (
            commitment(key_class, address.tokens, vector, key) for key_class, key in keys.items()
        )
        signer = issuer.credentials, issuer.trust.grant_root
        body = _STATEMENT.encode(
            _Statement(
                *signer,
                address.text,
                producer,
                key_epochs,
                token,
                (meta, payload),
                description,
                dict(groups or {}),
                membership,
            )
        )
        return body + issuer.sign(DOMAIN, body) + _box(keys, voters_pub, mirror)

    @classmethod
    def check(cls, raw: bytes) -> Voucher:
        """Check the signatures of a voucher.

        The caller must compare its `fingerprint`. Like the frames that it covers, a voucher never expires.

        :raises FrameRejected: if it is malformed, or no issuer of that mesh signed it
        """
        body = raw[: -BOX_BYTES - SIGNATURE_BYTES]
        signed_data = _STATEMENT.decode_untrusted(body, "format")
        try:
            address = Address.parse(signed_data.route)
        except WiringError:
            raise FrameRejected("format", "not a voucher") from None
        if address.placeholders:
            raise FrameRejected("format", "a voucher for a route with placeholders")
        mesh, issuer = Trust.of_signer(signed_data.certificate, signed_data.grant_root)
        verify(issuer.identity_pub, DOMAIN, body, raw[len(body) : -BOX_BYTES])
        return cls(
            mesh,
            issuer,
            address,
            Identity.parse(signed_data.producer),
            unpack_vector(signed_data.key_epochs),
            signed_data.token,
            dict(zip("md", signed_data.commitments, strict=True)),
            signed_data.description,
            signed_data.groups,
            raw,
            signed_data.membership,
        )

    def check_membership(self) -> None:
        """Check that the producer itself claims to belong to the mesh that vouches for it.

        Otherwise a site could pass on the frames of another site as its own, with the same event ids.

        :raises FrameRejected: with reason `sig` if it does not
        """
        verify(self.producer.node_pub, MEMBERSHIP_DOMAIN, self.fingerprint.encode(), self.membership)

    def open(self, voucher_keys: Iterable[X25519PrivateKey], mirror: Address) -> dict[str, bytes]:
        """Return the keys by class, as a voter of the receiving mesh.

        :raises FrameRejected: with reason `unwrap` if they are for another mesh or mirror, `commit` if they
            are not the signed ones
        """
        box = self.raw[-BOX_BYTES:]
        try:
            both = unwrap(box, voucher_keys, DOMAIN + mirror.text.encode(), "the voucher")
        except FrameRejected:
            raise FrameRejected("unwrap", f"the voucher is not for {mirror.short} of this mesh") from None
        keys = {"m": both[:32], "d": both[32:]}
        for key_class in keys:
            self.key_of(keys, key_class, self.address, self.vector)
        return keys

    def forward(self, voucher_keys: Iterable[X25519PrivateKey], mirror: Address, voters_pub: bytes) -> bytes:
        """Return the same statement, with the keys encrypted for the voters of a third mesh.

        Raises the same errors as `open`.
        """
        return self.raw[:-BOX_BYTES] + _box(self.open(voucher_keys, mirror), voters_pub, mirror)

    def key_of(
        self, keys: Mapping[str, bytes], key_class: str, address: Address, vector: Vector
    ) -> tuple[bytes, bytes]:
        """Return (key, commitment), for `Opener.open_stored`.

        :raises FrameRejected: with reason `commit` if the voucher is not about that key, route and epoch
        """
        key = keys.get(key_class, b"")
        if commitment(key_class, address.tokens, vector, key) != self.commitments[key_class]:
            raise FrameRejected("commit", "the voucher names another key")
        return key, self.commitments[key_class]
