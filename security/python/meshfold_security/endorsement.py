"""The endorsement of a card, by which the voters of a mesh confirm the keys of its link endpoint.

The root public keys of a mesh are not secret, so anyone can put them on a `Card`. An endorsement proves that
the mesh itself created the card. Its layout, with sizes in bytes:

    voucher key 32 | certificate of an issuer | its signature over the card and that key 64
"""

from __future__ import annotations

from typing import Final

from meshfold_security.issuer import Issuer, IssuerCertificate
from meshfold_security.keys import check_x25519_public
from meshfold_security.tunnel import Card

__all__ = ("check_endorsement", "endorse")

CARD_DOMAIN: Final = b"MT1 card"


def endorse(issuer: Issuer, card: Card) -> bytes:
    """Sign, as a voter, that the keys on a card and the issuer's voucher key belong to this mesh."""
    voucher_pub = issuer.enrol_key.voucher_pub
    return voucher_pub + issuer.sign_with_certificate(CARD_DOMAIN, b"".join(card) + voucher_pub)


def check_endorsement(endorsement: bytes, card: Card) -> bytes:
    """Return the key for which vouchers to the card's mesh are encrypted.

    :raises FrameRejected: if no issuer of that mesh has endorsed the card
    """
    voucher_pub = endorsement[:32]
    IssuerCertificate.of_signer(
        endorsement[32:],
        CARD_DOMAIN,
        b"".join(card) + voucher_pub,
        cluster=card.cluster,
        root_pub=card.identity_root,
    )
    check_x25519_public(voucher_pub)
    return voucher_pub
