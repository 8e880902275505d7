"""The endorsement of a card, by which the voters of a mesh confirm the keys of its link endpoint.

The root public keys of a mesh are not secret, so anyone can put them on a `Card`. An endorsement proves that
the mesh itself created the card. Its layout, with sizes in bytes:

    voucher key 32 | certificate of an issuer | its signature over the card and that key 64
    | the root chain, if the root keys were replaced
"""

from typing import Final

from meshfold_security.issuer import CERTIFICATE_BYTES, Issuer, IssuerCertificate
from meshfold_security.keys import check_x25519_public
from meshfold_security.tunnel import Card

__all__ = ("check_endorsement", "endorse")

CARD_DOMAIN: Final = b"MT1 card"
_ROOTS_AT: Final = 32 + CERTIFICATE_BYTES + 64


def endorse(issuer: Issuer, card: Card) -> bytes:
    """Sign, as a voter, that the keys on a card and the issuer's voucher key belong to this mesh."""
    voucher_pub = issuer.enrol_key.voucher_pub
    signed = issuer.sign_with_certificate(CARD_DOMAIN, b"".join(card) + voucher_pub)
    return voucher_pub + signed + issuer.roots.if_rotated


def check_endorsement(endorsement: bytes, card: Card, known_roots: bytes = b"") -> bytes:
    """Return the key for which vouchers to the card's mesh are encrypted.

    :param known_roots: the `RootChain` that this site has of that mesh
    :raises FrameRejected: if no issuer of that mesh has endorsed the card
    """
    voucher_pub = endorsement[:32]
    IssuerCertificate.of_signer(
        endorsement[32:_ROOTS_AT],
        CARD_DOMAIN,
        b"".join(card) + voucher_pub,
        cluster=card.cluster,
        root_pub=card.mesh.with_roots(known_roots).with_roots(endorsement[_ROOTS_AT:]).identity_root,
    )
    check_x25519_public(voucher_pub)
    return voucher_pub
