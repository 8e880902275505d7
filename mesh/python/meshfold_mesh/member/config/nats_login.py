"""Logins for NATS servers that do not use the mesh's JWTs.

They come from the settings, from `NATS_*` variables, or from a context of the `nats` command.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import ConfigError
from meshfold_mesh.base.files import read_named, read_named_text
from meshfold_mesh.base.folders import user_folder
from meshfold_mesh.member.config.settings import NodeSettings
from meshfold_mesh.transport import Login, TlsFiles

__all__ = ("configured_login", "configured_tls", "nats_context", "nats_context_exists")

SECRET_BYTES_MAX: Final = 4096
CONTEXT_BYTES_MAX: Final = 64 * 1024


class _NatsContext(msgspec.Struct):
    """The fields of a context file that are used here."""

    url: str = ""
    user: str = ""
    password: str = ""
    token: str = ""
    creds: str = ""
    nkey: str = ""
    cert: str = ""
    key: str = ""
    ca: str = ""


def nats_context(name: str, settings: NodeSettings, environ: Mapping[str, str] | None = None) -> NodeSettings:
    """Complete the settings with a context of the `nats` command. Its password and token are read later.

    :raises ConfigError: if there is no such context, or it cannot be used
    """
    context = _read(name, os.environ if environ is None else environ)
    fresh = msgspec.structs.replace(settings)
    fresh.nats = fresh.nats or context.url or None
    for field in ("creds", "nkey", "user", "cert", "key", "ca"):
        if getattr(fresh, field) is None:
            setattr(fresh, field, getattr(context, field) or None)
    return fresh


def nats_context_exists(name: str, environ: Mapping[str, str]) -> bool:
    """Whether the `nats` command has a context with this name."""
    try:
        return _path(name, environ).is_file()
    except ConfigError:
        return False


def _path(name: str, environ: Mapping[str, str]) -> Path:
    if not re.fullmatch(r"[\w.-]{1,128}", name) or name.startswith("."):
        raise ConfigError(f"{name!r} is not the name of a NATS context", item="NATS_CONTEXT")
    home = user_folder("XDG_CONFIG_HOME", ".config", environ)
    if home is None:
        raise ConfigError(
            f"cannot find the NATS context {name}, because this user has no home directory",
            fix="set HOME or XDG_CONFIG_HOME",
            item="NATS_CONTEXT",
        )
    return home / "nats" / "context" / f"{name}.json"


def _read(name: str, environ: Mapping[str, str]) -> _NatsContext:
    path = _path(name, environ)
    try:
        return msgspec.json.decode(
            read_named(path, CONTEXT_BYTES_MAX, name, fix="`nats context ls` lists them"), type=_NatsContext
        )
    except msgspec.MsgspecError as error:
        raise ConfigError(f"{path} is not a NATS context: {error}", item=name) from None


def _secret(path: str | None, item: str) -> str | None:
    if path is None:
        return None
    text = read_named_text(Path(path), SECRET_BYTES_MAX, item)
    if not text.strip():
        raise ConfigError(f"{item} {path} is empty", item=item)
    return text.strip("\r\n")


def configured_login(settings: NodeSettings, environ: Mapping[str, str] | None = None) -> Login | None:
    """Return the login from the settings and variables, or None if the mesh's JWT should be used.

    :raises ConfigError: if a file cannot be used, or there are two logins
    """
    environ = os.environ if environ is None else environ
    password = _secret(settings.password_file, "password_file") or environ.get("NATS_PASSWORD")
    token = _secret(settings.token_file, "token_file") or environ.get("NATS_TOKEN")
    if environ.get("NATS_CONTEXT"):
        context = _read(environ["NATS_CONTEXT"], environ)
        password = password or context.password or None
        token = token or context.token or None
    named = [name for name in ("creds", "nkey", "user") if getattr(settings, name)] + (
        ["token"] if token else []
    )
    if len(named) > 1:
        raise ConfigError(
            f"{' and '.join(named)} are two logins", fix="configure only one of them", item=named[1]
        )
    login: Login | None = None
    if settings.creds:
        login = Login.creds(settings.creds)
    elif settings.nkey:
        login = Login.nkey_seed(settings.nkey)
    elif settings.user:
        if password is None:
            raise ConfigError(
                f"user {settings.user} without a password",
                fix="name a password_file, or set NATS_PASSWORD",
                item="user",
            )
        login = Login(user=settings.user, password=password)
    elif token:
        login = Login(token=token)
    return login


def configured_tls(settings: NodeSettings) -> TlsFiles | None:
    """Return the TLS files of the settings, if they name any.

    :raises ConfigError: if a file cannot be used
    """
    if settings.ca or settings.cert:
        return TlsFiles(settings.ca, settings.cert, settings.key)
    return None
