"""Revocation lists that the voters of one site send to the voters of another.

A list names the producers that no longer own their routes. Vouchers do not expire, so without this list a
former producer could keep signing frames that the other site accepts. The layout, with sizes in bytes:

    statement (MessagePack) | signature 64
"""

from collections.abc import Sequence
from typing import Annotated, Final, NamedTuple

import msgspec

from meshfold_core.record_codec import Codec
from meshfold_security.frame import SIGNATURE_BYTES
from meshfold_security.issuer import Issuer, IssuerCertificate, Trust
from meshfold_security.keys import verify

__all__ = ("FORMER_MAX", "FormerProducer", "Revocations")

DOMAIN: Final = b"MT1 revocations"
#: Former producers in one statement.
FORMER_MAX: Final = 1024


class FormerProducer(NamedTuple):
    """A producer that no longer owns a route.

    Its vouchers for the route are revoked if their key epochs are below `key_epochs`. If it owns the route
    again later, its new vouchers have higher epochs.
    """

    route: Annotated[str, msgspec.Meta(max_length=320)]
    tag: Annotated[bytes, msgspec.Meta(max_length=8)]
    key_epochs: Annotated[tuple[int, ...], msgspec.Meta(max_length=8)]


class _Statement(msgspec.Struct, array_like=True):
    #: `Issuer.credentials`
    certificate: bytes
    grant_root: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
    former: Annotated[list[FormerProducer], msgspec.Meta(max_length=FORMER_MAX)]


_STATEMENT: Final = Codec("link.revocations", _Statement)


class Revocations(NamedTuple):
    """A revocation list whose signatures have been verified."""

    #: the mesh that signed it
    mesh: Trust
    issuer: IssuerCertificate
    former: list[FormerProducer]

    @staticmethod
    def write(issuer: Issuer, former: Sequence[FormerProducer]) -> bytes:
        """Sign a statement as a voter."""
        body = _STATEMENT.encode(_Statement(issuer.credentials, issuer.trust.grant_root, list(former)))
        return body + issuer.sign(DOMAIN, body)

    @classmethod
    def check(cls, raw: bytes) -> Revocations:
        """Check the signatures of a statement. The caller must compare the fingerprint of its `mesh`.

        :raises FrameRejected: if it is malformed, or no issuer of that mesh signed it
        """
        body = raw[:-SIGNATURE_BYTES]
        signed_data = _STATEMENT.decode_untrusted(body, "format")
        mesh, issuer = Trust.of_signer(signed_data.certificate, signed_data.grant_root)
        verify(issuer.identity_pub, DOMAIN, body, raw[-SIGNATURE_BYTES:])
        return cls(
            mesh,
            issuer,
            signed_data.former,
        )
