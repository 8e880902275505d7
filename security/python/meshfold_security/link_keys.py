"""Key derivation for site links: the keys of a link's endpoints and the secrets of its tokens.

The voters derive these from an enrolment key that they share. The control log therefore contains no secret,
and a standby, another voter and a restored backup all derive the same keys. Removing a voter replaces the
enrolment key, so callers must pass an issuer that has the matching key (`Issuer.with_enrol_key`).

The root public keys of a mesh are not secret, so anyone can put them on a `Card`. An endorsement proves that
the mesh itself created the card. Its layout, with sizes in bytes:

    public enrol key 32 | certificate of an issuer | its signature over the card and that key 64
"""

from __future__ import annotations

import hmac
from typing import Final

from meshfold_security.issuer import Issuer, IssuerCertificate
from meshfold_security.keys import check_x25519_public
from meshfold_security.tunnel import Card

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
    """Sign, as a voter, that the keys on a card and the issuer's enrolment key belong to this mesh."""
    enrol_pub = issuer.enrol_private.public_key().public_bytes_raw()
    return enrol_pub + issuer.sign_with_certificate(CARD_DOMAIN, b"".join(card) + enrol_pub)


def check_endorsement(endorsement: bytes, card: Card) -> bytes:
    """Return the public key that the voters of the card's mesh share.

    :raises FrameRejected: if no issuer of that mesh has endorsed the card
    """
    enrol_pub = endorsement[:32]
    IssuerCertificate.of_signer(
        endorsement[32:],
        CARD_DOMAIN,
        b"".join(card) + enrol_pub,
        cluster=card.cluster,
        root_pub=card.identity_root,
    )
    check_x25519_public(enrol_pub)
    return enrol_pub
