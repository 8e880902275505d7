"""Parsing and signature verification of NATS JWTs for operators, accounts and users.

Only the claims that the simulated broker enforces are decoded.
"""

import base64
import binascii
import functools
from typing import Final

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from meshfold_mesh.transport.broker.jwt import SCOPE_ID

__all__ = ("Claims", "Responses", "SubjectRule", "read_claims", "verify")

#: JWTs that are not verified again.
CACHED_MAX: Final = 256


class SubjectRule(msgspec.Struct, frozen=True):
    """Patterns that a user may and may not use. Without any allowed one, all are allowed."""

    allow: tuple[str, ...] = ()
    deny: tuple[str, ...] = ()


class Responses(msgspec.Struct, frozen=True):
    """How often and how long a user may respond to a request that it received."""

    count: int = msgspec.field(name="max")
    life_ns: int = msgspec.field(name="ttl")


class _Template(msgspec.Struct, frozen=True):
    pub: SubjectRule
    sub: SubjectRule


class _ScopedKey(msgspec.Struct, frozen=True):
    key: str
    template: _Template


class _Details(msgspec.Struct, frozen=True):
    type: str
    signing_keys: tuple[str | _ScopedKey, ...] = ()
    tags: tuple[str, ...] = ()
    #: user key -> seconds since 1970
    revocations: dict[str, int] = {}
    issuer_account: str = ""
    bearer_token: bool = False
    strict_signing_key_usage: bool = False
    pub: SubjectRule = SubjectRule()
    sub: SubjectRule = SubjectRule()
    resp: Responses | None = None


class Claims(msgspec.Struct, frozen=True):
    """The claims of a JWT. Times are seconds since 1970."""

    issuer: str = msgspec.field(name="iss")
    key: str = msgspec.field(name="sub")
    nats: _Details
    issued_s: int = msgspec.field(default=0, name="iat")
    #: 0 is never
    expires_s: int = msgspec.field(default=0, name="exp")

    def trusts(self, signer: str, *, is_strict: bool = False) -> bool:
        """Whether a key may sign for this operator or account. With `is_strict`, its own key may not."""
        is_own = signer == self.key and not is_strict
        return is_own or signer in self.nats.signing_keys or self._scope(signer) is not None

    def _scope(self, signer: str) -> _Template | None:
        scoped = (key for key in self.nats.signing_keys if isinstance(key, _ScopedKey))
        return next((key.template for key in scoped if key.key == signer), None)

    def apply_scope(self, login: Claims) -> Claims:
        """Return a login of this account with the permissions of its signing key, if that is scoped.

        :raises ValueError: if such a login claims permissions of its own, or has no id
        """
        template = self._scope(login.issuer)
        if template is None:
            return login
        details = login.nats
        ids = [tag.removeprefix("id:") for tag in details.tags if tag.startswith("id:")]
        if not ids or (details.pub, details.sub, details.resp) != (SubjectRule(), SubjectRule(), None):
            raise ValueError("the login does not fit the scope of its signing key")
        pub, sub = (
            SubjectRule(tuple(subject.replace(SCOPE_ID, value) for subject in rule.allow for value in ids))
            for rule in (template.pub, template.sub)
        )
        return msgspec.structs.replace(login, nats=msgspec.structs.replace(details, pub=pub, sub=sub))


def _decode(text: str) -> bytes:
    # A server accepts both alphabets: JWTs use that for URLs, and nats-py signs with the standard one.
    standard = text.replace("-", "+").replace("_", "/")
    return base64.b64decode(standard + "=" * (-len(text) % 4))


def verify(key: str, signature: str, data: bytes) -> None:
    """Check a signature in base64 with the text form of a public key.

    :raises ValueError: if it is wrong or malformed
    """
    raw = base64.b32decode(key)
    if binascii.crc_hqx(raw[:-2], 0).to_bytes(2, "little") != raw[-2:]:
        raise ValueError("the checksum of the key is wrong")
    try:
        Ed25519PublicKey.from_public_bytes(raw[1:-2]).verify(_decode(signature), data)
    except InvalidSignature:
        raise ValueError("the signature is wrong") from None


@functools.lru_cache(CACHED_MAX)
def read_claims(jwt: str, kind: str) -> Claims:
    """Return the claims of an `operator`, `account` or `user`.

    The caller decides whether to trust their issuer.

    :raises ValueError: if the JWT is malformed, of another kind, or not signed by its issuer
    """
    head, body, signature = jwt.split(".")
    claims = msgspec.json.decode(_decode(body), type=Claims)
    if claims.nats.type != kind:
        raise ValueError(f"not the JWT of an {kind}")
    verify(claims.issuer, signature, f"{head}.{body}".encode())
    return claims
