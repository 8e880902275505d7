"""The keys of a link's ends, and the secrets of its tokens.

The voters derive them from the key that they share. So the control log has no secret, and a standby, another voter and a restored
backup all come to the same keys.

The roots of a mesh are public, so anybody can put them on a card. An endorsement shows that this mesh has made it.
Layout, in bytes: the certificate of an issuer | its signature of the card 64
"""

from __future__ import annotations

import hmac
from typing import Final

from meshfold.security.frame import SIGNATURE_BYTES
from meshfold.security.issuer import Issuer, IssuerCertificate
from meshfold.security.keys import verify
from meshfold.security.tunnel import Card

__all__ = ("check_endorsement", "endorse", "link_seed", "token_secret")

CARD_DOMAIN: Final = b"MT1 card"


def _derive(key: bytes, purpose: bytes) -> bytes:
    return hmac.digest(key, purpose, "sha256")


def link_seed(issuer: Issuer, link: str) -> bytes:
    """Return the secret of the link with a name."""
    return _derive(issuer.enrol_private.private_bytes_raw(), b"MT1 link " + link.encode())


def token_secret(issuer: Issuer, token_id: bytes) -> bytes:
    """Return the secret of the token with a random id."""
    return _derive(issuer.enrol_private.private_bytes_raw(), b"MT1 token " + token_id)


def endorse(issuer: Issuer, card: Card) -> bytes:
    """Return a voter's word that the keys on a card are those of its mesh."""
    return issuer.certificate.raw + issuer.sign(CARD_DOMAIN, b"".join(card))


def check_endorsement(endorsement: bytes, card: Card) -> bytes:
    """Return the public key that the voters of the card's mesh share.

    :raises FrameRejected: if no issuer of that mesh has endorsed the card
    """
    certificate = IssuerCertificate.parse(endorsement[:-SIGNATURE_BYTES])
    certificate.verify(cluster=card.cluster, root_pub=card.identity_root)
    verify(certificate.identity_pub, CARD_DOMAIN, b"".join(card), endorsement[-SIGNATURE_BYTES:])
    return certificate.enrol_pub
