"""The keys of a link's ends, and the secrets of its tokens.

The voters derive them from the key that they share. So the control log has no secret, and a standby, another voter and a restored
backup all come to the same keys.
"""

from __future__ import annotations

import hmac

from meshfold.security.issuer import Issuer

__all__ = ("link_seed", "token_secret")


def _derive(key: bytes, purpose: bytes) -> bytes:
    return hmac.digest(key, purpose, "sha256")


def link_seed(issuer: Issuer, link: str) -> bytes:
    """Return the secret of the link with a name."""
    return _derive(issuer.enrol_private.private_bytes_raw(), b"MT1 link " + link.encode())


def token_secret(issuer: Issuer, token_id: bytes) -> bytes:
    """Return the secret of the token with a random id."""
    return _derive(issuer.enrol_private.private_bytes_raw(), b"MT1 token " + token_id)
