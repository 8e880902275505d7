"""The login, TLS files and proxy with which an end connects to its relay.

They are separate from the login at the site's own broker.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, Self
from urllib.parse import urlsplit

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import read_named_text
from meshfold_mesh.transport.dialing import WEBSOCKET_SCHEMES, check_proxy
from meshfold_mesh.transport.login import Login
from meshfold_mesh.transport.nats import SCHEMES, check_url
from meshfold_mesh.transport.tls_files import TlsFiles

__all__ = ("RelayAccess", "check_relay")

PREFIX: Final = "MESHFOLD_RELAY_"
SECRET_BYTES_MAX: Final = 4096


def check_relay(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of `nats://`, `tls://`, `ws://` or `wss://` URLs.

    :raises ConfigError: if a URL is invalid or contains credentials, or only some are WebSocket URLs
    """
    if "@" in text:
        fix = f"use {PREFIX}USER and {PREFIX}PASSWORD"
        raise ConfigError(
            "credentials inside a URL are not allowed, because others can see the URL", fix=fix, item="url"
        )
    urls = tuple(check_url(part.strip(), SCHEMES + WEBSOCKET_SCHEMES) for part in text.split(","))
    if len({urlsplit(url).scheme in WEBSOCKET_SCHEMES for url in urls}) > 1:
        raise ConfigError("the URLs of a relay cannot mix WebSocket with other schemes", item="url")
    return urls


def _secret(variables: Mapping[str, str], name: str) -> str | None:
    if path := variables.get(f"{name}_FILE"):
        return read_named_text(Path(path), SECRET_BYTES_MAX, f"{PREFIX}{name}_FILE").strip()
    return variables.get(name)


def _login(variables: Mapping[str, str]) -> Login:
    password = _secret(variables, "PASSWORD")
    token = _secret(variables, "TOKEN")
    kinds = [PREFIX + name for name in ("CREDS", "NKEY", "USER") if name in variables]
    kinds += [f"{PREFIX}TOKEN"] if token else []
    if len(kinds) > 1:
        raise ConfigError(
            f"{' and '.join(kinds)} are different logins", fix="set only one of them", item=kinds[0]
        )
    if ("USER" in variables) != (password is not None):
        raise ConfigError(f"{PREFIX}USER and {PREFIX}PASSWORD must be set together", item=f"{PREFIX}USER")
    if "CREDS" in variables:
        return Login.creds(variables["CREDS"])
    if "NKEY" in variables:
        return Login.nkey_seed(variables["NKEY"])
    return Login(user=variables.get("USER"), password=password, token=token)


@dataclass(frozen=True, slots=True)
class RelayAccess:
    """The login at a relay, with its TLS files and an optional HTTP proxy."""

    login: Login = field(default_factory=Login)
    #: `http://[USER:PASSWORD@]HOST:PORT`
    proxy: str | None = field(default=None, repr=False)
    #: the advice to show if the relay rejects the login
    fix: str = f"set a valid login in {PREFIX}CREDS, or in {PREFIX}USER and {PREFIX}PASSWORD"

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> Self:
        """Read the variables that begin with `MESHFOLD_RELAY_`.

        The login is one of `CREDS` and `NKEY` (files), `USER` with `PASSWORD`, and `TOKEN`. `PASSWORD_FILE`
        and `TOKEN_FILE` name files that contain those secrets. `CA`, `CERT` and `KEY` are the files for TLS,
        and `PROXY` is the URL of an HTTP proxy.

        :raises ConfigError: if the variables contradict each other, or a file or the proxy's URL cannot be
            used
        """
        variables = {
            name.removeprefix(PREFIX): value
            for name, value in environment.items()
            if name.startswith(PREFIX) and value
        }
        ca, cert, key = (variables.get(name) for name in ("CA", "CERT", "KEY"))
        tls = TlsFiles(ca, cert, key) if ca or cert or key else None
        proxy = variables.get("PROXY")
        return cls(_login(variables).over(tls), check_proxy(proxy, f"{PREFIX}PROXY") if proxy else None)

    def login_for(self, urls: tuple[str, ...]) -> Login:
        """Return the login. If a URL requires TLS and no TLS file is set, it trusts the system's CAs."""
        wants_tls = any(url.startswith(("tls:", "wss:")) for url in urls)
        return self.login.over(TlsFiles()) if wants_tls and self.login.tls is None else self.login

    def withholding(self, how_to_trust: str) -> Self:
        """Return a copy without the password or token, which an untrusted relay could reuse elsewhere."""
        if self.login.password is None and self.login.token is None:
            return self
        fix = (
            "your login was not sent, because only a token names this relay. If you trust the relay,"
            f" {how_to_trust}"
        )
        return replace(self, login=Login(tls=self.login.tls), fix=fix)
