"""Creates NATS JWTs and encoded public keys from raw Ed25519 keys, without another library.

The `nkeys` package cannot create JWTs, and can encode a public key only from its seed, which voters do not
have.

A key's text is base32 of a prefix byte, the 32 bytes and a CRC-16 (XMODEM polynomial, little-endian). A JWT
is signed with algorithm `ed25519-nkey`; its id is base32 of SHA-256 of the claims with an empty id.
"""

import base64
import binascii
import hashlib
import json
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

__all__ = (
    "BrokerAccounts",
    "Permissions",
    "account_update_subject",
    "key_text",
    "mint_account",
    "mint_operator",
    "mint_user",
    "public_key",
)

#: The seconds after a request during which the server permits its reply. A later reply is lost.
RESPONSE_S: Final = 70
SYSTEM: Final = "system"
SCOPE_ID: Final = "{{tag(id)}}"
_PREFIXES: Final = {"operator": 14 << 3, "account": 0, "user": 20 << 3}


class Permissions(msgspec.Struct, frozen=True):
    """The subjects that a login may publish and subscribe."""

    pub: tuple[str, ...]
    sub: tuple[str, ...]
    allow_responses: bool = False


def key_text(kind: str, public: bytes) -> str:
    """Return the text form of the public key of an `operator`, `account` or `user`."""
    raw = bytes([_PREFIXES[kind]]) + public
    return base64.b32encode(raw + binascii.crc_hqx(raw, 0).to_bytes(2, "little")).decode().rstrip("=")


def _b64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _sign(claims: dict[str, Any], key: bytes, issuer_kind: str) -> str:
    signer = Ed25519PrivateKey.from_private_bytes(key)
    claims = {
        "jti": "",
        "iat": int(time.time()),
        "iss": key_text(issuer_kind, signer.public_key().public_bytes_raw()),
        **claims,
    }
    digest = hashlib.sha256(json.dumps(claims, separators=(",", ":")).encode()).digest()
    claims["jti"] = base64.b32encode(digest).decode().rstrip("=")
    head = _b64(json.dumps({"typ": "JWT", "alg": "ed25519-nkey"}, separators=(",", ":")).encode())
    body = _b64(json.dumps(claims, separators=(",", ":")).encode())
    return f"{head}.{body}.{_b64(signer.sign(f'{head}.{body}'.encode()))}"


@dataclass(frozen=True, slots=True)
class BrokerAccounts:
    """The operator and account JWTs with which a server accepts the logins of a mesh.

    Nothing in them is secret.
    """

    operator_jwt: str
    account_jwt: str
    account_pub: bytes
    #: the system account, which may update the mesh's account on a running server; empty if the mesh has none
    system_jwt: str = ""
    system_pub: bytes = b""
    #: Since the root keys were replaced: the key with which their holder signs system logins, and the scoped
    #: keys of earlier narrow logins, 32 bytes each. The accounts' own keys then sign nothing.
    rebuild_pub: bytes = b""
    narrow_pubs: bytes = b""

    @classmethod
    def mint(
        cls,
        operator_key: bytes,
        account_key: bytes,
        signing: tuple[bytes, ...] = (),
        *,
        operator_signing: bytes = b"",
        system_key: bytes = b"",
    ) -> BrokerAccounts:
        """Sign the JWTs.

        :param operator_signing: a key that may sign newer accounts, so that the operator's own key can stay
            encrypted
        :param system_key: key of the system account
        """
        signers = (public_key(operator_signing),) if operator_signing else ()
        system_pub = public_key(system_key) if system_key else b""
        return cls(
            mint_operator(operator_key, signers, system_pub),
            mint_account(operator_key, public_key(account_key), signing),
            public_key(account_key),
            mint_account(operator_key, system_pub, name=SYSTEM) if system_key else "",
            system_pub,
        )

    def config(self) -> str:
        """The lines of a server's configuration with operator and accounts."""
        known = [(self.account_pub, self.account_jwt)]
        lines = f"operator: {self.operator_jwt}\nresolver: MEMORY\n"
        if self.system_jwt:
            known.append((self.system_pub, self.system_jwt))
            lines += f"system_account: {key_text('account', self.system_pub)}\n"
        preload = ", ".join(f"{key_text('account', public)}: {jwt}" for public, jwt in known)
        return f"{lines}resolver_preload: {{ {preload} }}\n"

    def updated(self, config: str) -> str:
        """Return a server's configuration with these JWTs instead of earlier ones."""
        operator, *_, preload = self.config().splitlines()
        config = re.sub(r"(?m)^operator: \S+$", operator, config)
        return re.sub(r"(?m)^resolver_preload: \{.*\}$", preload, config)


def account_update_subject(account_pub: bytes) -> str:
    """The subject on which a running server accepts a newer JWT of an account, from the system account."""
    return f"$SYS.REQ.ACCOUNT.{key_text('account', account_pub)}.CLAIMS.UPDATE"


def public_key(key: bytes) -> bytes:
    """Return the public key of a raw private key."""
    return Ed25519PrivateKey.from_private_bytes(key).public_key().public_bytes_raw()


def mint_operator(
    operator_key: bytes, signing: tuple[bytes, ...] = (), system_pub: bytes = b"", *, is_strict: bool = False
) -> str:
    """Sign the operator's JWT. Holders of the `signing` keys may sign accounts, too.

    :param is_strict: whether only signing keys count, and not the own keys of the operator and the accounts
    """
    nats: dict[str, Any] = {"type": "operator", "version": 2}
    if is_strict:
        nats["strict_signing_key_usage"] = True
    if signing:
        nats["signing_keys"] = [key_text("operator", public) for public in signing]
    if system_pub:
        nats["system_account"] = key_text("account", system_pub)
    text = key_text("operator", public_key(operator_key))
    return _sign({"sub": text, "name": "meshfold", "nats": nats}, operator_key, "operator")


def mint_account(
    operator_key: bytes,
    account_pub: bytes,
    signing: tuple[bytes, ...] = (),
    revoked: Mapping[bytes, int] | None = None,
    *,
    name: str = "meshfold",
    scopes: Mapping[bytes, Permissions] | None = None,
) -> str:
    """Sign the JWT of an account.

    It has no limits, and accepts no bearer tokens. Holders of `signing` keys may sign its users.

    :param operator_key: the operator's own key, or one of its signing keys
    :param revoked: login key -> Unix time in seconds. Logins issued until then are rejected, and their
        connections closed.
    :param scopes: scoped signing keys, each with the permissions of all its users. In a subject, the server
        replaces `SCOPE_ID` with the id of the user
    """
    unlimited = dict.fromkeys(("subs", "data", "payload", "imports", "exports", "conn", "leaf"), -1)
    limits = unlimited | {"wildcards": True, "disallow_bearer": True}
    if name != SYSTEM:
        # These limits enable JetStream, which the server does not allow for its system account.
        limits |= {"mem_storage": -1, "disk_storage": -1, "streams": -1, "consumer": -1}
    nats: dict[str, Any] = {
        "type": "account",
        "version": 2,
        "limits": limits,
        "signing_keys": [key_text("account", public) for public in signing],
    }
    for public, template in (scopes or {}).items():
        key = key_text("account", public)
        nats["signing_keys"].append(
            {"kind": "user_scope", "key": key, "role": key, "template": _claims_of(template)}
        )
    if revoked:
        nats["revocations"] = {key_text("user", public): until_s for public, until_s in revoked.items()}
    return _sign(
        {"sub": key_text("account", account_pub), "name": name, "nats": nats}, operator_key, "operator"
    )


def mint_user(
    signing_key: bytes,
    login_pub: bytes,
    *,
    name: str,
    permissions: Permissions | str,
    expires_s: int | None,
    account_pub: bytes | None = None,
    issued_s: int | None = None,
) -> str:
    """Sign a login for the holder of `login_pub`.

    It is valid until `expires_s` (Unix time in seconds), or indefinitely if that is None.

    :param signing_key: the account's own key, or one of its signing keys together with `account_pub`
    :param permissions: for a scoped signing key, the id of the user instead
    :param issued_s: Unix time in seconds, by default now. A revocation covers the logins issued until its
        time.
    """
    nats_permissions: dict[str, Any] = (
        {"tags": [f"id:{permissions}"]} if isinstance(permissions, str) else _claims_of(permissions)
    )
    if account_pub is not None:
        nats_permissions["issuer_account"] = key_text("account", account_pub)
    claims = {
        "sub": key_text("user", login_pub),
        "name": name,
        **({} if expires_s is None else {"exp": expires_s}),
        **({} if issued_s is None else {"iat": issued_s}),
        "nats": {"type": "user", "version": 2, **nats_permissions},
    }
    return _sign(claims, signing_key, "account")


def _claims_of(permissions: Permissions) -> dict[str, Any]:
    claims: dict[str, Any] = {
        "pub": {"allow": list(permissions.pub)},
        "sub": {"allow": list(permissions.sub)},
    }
    # The server reads an empty allow list as no restriction at all.
    for side, allowed in (("pub", permissions.pub), ("sub", permissions.sub)):
        if not allowed:
            claims[side] = {"deny": [">"]}
    if permissions.allow_responses:
        claims["resp"] = {"max": 1, "ttl": RESPONSE_S * 1_000_000_000}
    return {"subs": -1, "data": -1, "payload": -1, **claims}
