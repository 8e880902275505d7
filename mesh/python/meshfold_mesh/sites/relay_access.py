"""`RelayAccess`: what an end needs to reach its relay, besides the URL.
It is apart from the login at the site's own broker.
"""

from __future__ import annotations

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
    """Return the URLs of a comma-separated list, which begin with `nats://`, `tls://`, `ws://` or `wss://`.

    :raises ConfigError: if one is invalid or has credentials, or only some are WebSocket URLs
    """
    if "@" in text:
        fix = f"use {PREFIX}USER and {PREFIX}PASSWORD"
        raise ConfigError("credentials inside a URL are refused: others see it", fix=fix, item="url")
    urls = tuple(check_url(part.strip(), SCHEMES + WEBSOCKET_SCHEMES) for part in text.split(","))
    if len({urlsplit(url).scheme in WEBSOCKET_SCHEMES for url in urls}) > 1:
        raise ConfigError("either all URLs of a relay are WebSocket URLs, or none", item="url")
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
        raise ConfigError(f"{' and '.join(kinds)} are different logins", fix="set one", item=kinds[0])
    if ("USER" in variables) != (password is not None):
        raise ConfigError(f"{PREFIX}USER and {PREFIX}PASSWORD belong together", item=f"{PREFIX}USER")
    if "CREDS" in variables:
        return Login.creds(variables["CREDS"])
    if "NKEY" in variables:
        return Login.nkey_seed(variables["NKEY"])
    return Login(user=variables.get("USER"), password=password, token=token)


@dataclass(frozen=True, slots=True)
class RelayAccess:
    """The login at a relay, with its TLS files, and the HTTP proxy that leads there."""

    login: Login = field(default_factory=Login)
    #: `http://[USER:PASSWORD@]HOST:PORT`
    proxy: str | None = field(default=None, repr=False)
    #: what to do if the relay refuses the login
    fix: str = f"name a valid one in {PREFIX}CREDS, or in {PREFIX}USER and {PREFIX}PASSWORD"

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> Self:
        """Read the variables that begin with `MESHFOLD_RELAY_`.

        The login is one of `CREDS` and `NKEY` (files), `USER` with `PASSWORD`, and `TOKEN`. `PASSWORD_FILE`
        and `TOKEN_FILE` name files with those. `CA`, `CERT` and `KEY` are the files for TLS, and `PROXY` is
        the URL of an HTTP proxy.

        :raises ConfigError: if they contradict each other, or a file or the proxy's URL cannot be used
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
        """Return the login. It trusts the system's authorities if a URL asks for TLS and no file is named."""
        wants_tls = any(url.startswith(("tls:", "wss:")) for url in urls)
        return self.login.over(TlsFiles()) if wants_tls and self.login.tls is None else self.login

    def withholding(self, how_to_trust: str) -> Self:
        """Return the access without its password or token, which a relay could keep and use at another."""
        if self.login.password is None and self.login.token is None:
            return self
        fix = (
            "your login was not sent, because only a token names this relay. If it may have it,"
            f" {how_to_trust}"
        )
        return replace(self, login=Login(tls=self.login.tls), fix=fix)
