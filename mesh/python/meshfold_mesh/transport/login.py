"""Logins for a NATS server: JWT and key, creds file, user and password, token, nkey, TLS."""

import base64
import binascii
import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_mesh.base.files import read_named_text
from meshfold_mesh.transport.broker.jwt import key_text
from meshfold_mesh.transport.tls_files import TlsFiles

__all__ = ("Login", "check_login", "jwt_expiry_s", "jwt_issued_s", "jwt_issuer", "login_faults", "read_seed")

_CREDS = re.compile(
    r"-{3,}BEGIN NATS USER JWT-{3,}\s*(?P<jwt>[\w.-]+)\s*-{3,}END NATS USER JWT-{3,}"
    r".*?-{3,}BEGIN USER NKEY SEED-{3,}\s*(?P<seed>[A-Z2-7]+)\s*-{3,}END USER NKEY SEED-{3,}",
    re.DOTALL,
)
SEED_PREFIX = 18 << 3
USER_PREFIX = 20 << 3
CREDS_BYTES_MAX = 64 * 1024
#: The maximum lifetime of a login that a voter sends. Such logins are valid for a day; the rest allows for
#: clock errors.
LOGIN_S_MAX = 2 * 86_400


@dataclass(frozen=True, slots=True)
class Login:
    """The credentials of a client. Its repr has no secrets."""

    #: returns the user JWT; called at each connect
    jwt: Callable[[], str] | None = field(default=None, repr=False)
    #: returns a JWT that only permits requesting a new login, for use when the server rejects the normal one
    narrow: Callable[[], str] | None = field(default=None, repr=False)
    #: signs the server's nonce with the login key
    sign: Callable[[bytes], bytes] | None = field(default=None, repr=False)
    #: public nkey text, for servers that know users by key alone
    nkey: str | None = None
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    token: str | None = field(default=None, repr=False)
    tls: TlsFiles | None = field(default=None, repr=False)

    @classmethod
    def creds(cls, path: str | Path) -> Self:
        """Use a creds file as `nsc` writes it. It is read at each connect, so that it can be replaced.

        :raises ConfigError: if it cannot be read, or is not a creds file
        """
        path = Path(path)
        _, seed = _read_creds(path)
        return cls(jwt=lambda: _read_creds(path)[0], sign=read_seed(seed, str(path)).sign)

    @classmethod
    def nkey_seed(cls, path: str | Path) -> Self:
        """Use a file with an nkey user seed (`SU…`).

        :raises ConfigError: if it cannot be read, or has no such seed
        """
        key = read_seed(read_named_text(Path(path), CREDS_BYTES_MAX, str(path)).strip(), str(path))
        public = key.public_key().public_bytes_raw()
        return cls(sign=key.sign, nkey=key_text("user", public))

    def over(self, tls: TlsFiles | None) -> Login:
        """The same login over TLS."""
        return replace(self, tls=tls)

    def narrowed(self) -> Login:
        """Return the narrow login, which only permits requesting a new one."""
        return replace(self, jwt=self.narrow, narrow=None)

    def options(self) -> dict[str, Any]:
        """The arguments for nats-py."""
        options: dict[str, Any] = {}
        if self.sign is not None:
            sign = self.sign
            options["signature_cb"] = lambda nonce: base64.b64encode(sign(nonce.encode()))
        if self.jwt is not None:
            jwt = self.jwt
            options["user_jwt_cb"] = lambda: jwt().encode()
        if self.tls is not None:
            options["tls"] = self.tls.context()
        for name in ("user", "password", "token"):
            value = getattr(self, name)
            if value is not None:
                options[name] = value
        return options


def _read_creds(path: Path) -> tuple[str, str]:
    match = _CREDS.search(read_named_text(path, CREDS_BYTES_MAX, str(path)))
    if match is None:
        raise ConfigError(
            f"{path} is not a creds file",
            fix="a creds file contains a user JWT and a seed, as `nsc` writes them",
            item=str(path),
        )
    return match["jwt"], match["seed"]


def read_seed(text: str, item: str) -> Ed25519PrivateKey:
    """Return the key of an nkey user seed (`SU…`).

    :raises ConfigError: if the text is not such a seed
    """
    try:
        raw = base64.b32decode(text + "=" * (-len(text) % 8))
    except binascii.Error:
        raw = b""
    kind = (raw[0] & 7) << 5 | raw[1] >> 3 if len(raw) == 36 else -1
    if kind != USER_PREFIX or raw[0] & 0xF8 != SEED_PREFIX:
        raise ConfigError(f"{item} holds no user seed", fix="a user seed begins with SU", item=item)
    if binascii.crc_hqx(raw[:34], 0).to_bytes(2, "little") != raw[34:]:
        raise ConfigError(f"the seed in {item} is damaged: its checksum is wrong", item=item)
    return Ed25519PrivateKey.from_private_bytes(raw[2:34])


def _claims(jwt: str) -> dict[str, Any]:
    """Return the claims of a JWT; empty if it is malformed."""
    try:
        body = jwt.split(".")[1]
        claims = json.loads(base64.urlsafe_b64decode(body + "=" * (-len(body) % 4)))
    except IndexError, ValueError:
        return {}
    return claims if isinstance(claims, dict) else {}


def jwt_expiry_s(jwt: str) -> int | None:
    """Return a JWT's expiry as Unix time in seconds, or None if it has none or is malformed."""
    expiry = _claims(jwt).get("exp")
    return expiry if isinstance(expiry, int) and expiry > 0 else None


def jwt_issued_s(jwt: str) -> int:
    """Return a JWT's issue time as Unix time in seconds, or 0 if it is malformed."""
    issued = _claims(jwt).get("iat")
    return issued if isinstance(issued, int) else 0


def jwt_issuer(jwt: str) -> str:
    """Return the public key that has signed a JWT, or an empty string if it is malformed."""
    return str(_claims(jwt).get("iss", ""))


def login_faults(jwt: str) -> list[str]:
    """Return what is unsafe about a user JWT: it works without its key, or never expires."""
    nats = _claims(jwt).get("nats")
    faults = (
        ["is a bearer token: anyone who sees it can use it"]
        if isinstance(nats, dict) and nats.get("bearer_token")
        else []
    )
    return faults if jwt_expiry_s(jwt) is not None else [*faults, "never expires"]


def check_login(jwt: str, now_s: float | None, grace_s: int = 0) -> None:
    """Check that a login from a voter is safe. It may last `grace_s` seconds longer than usual.

    :param now_s: the Unix time in seconds, or None if it is not known
    :raises FrameRejected: with reason `format` if it is a bearer token, or `time` if it expires too late or
        never
    """
    faults = login_faults(jwt)
    expiry_s = jwt_expiry_s(jwt)
    if expiry_s is None:
        raise FrameRejected("time", "a login that never expires")
    if faults:
        raise FrameRejected("format", "a login that is a bearer token")
    if now_s is not None and expiry_s > now_s + LOGIN_S_MAX + grace_s:
        raise FrameRejected("time", "a login that expires too late")
