"""The allowlist for the side effects of actors."""

from __future__ import annotations

import io
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Final
from urllib.parse import urlsplit

from meshfold_core.errors import EffectDenied, WiringError
from meshfold_core.folder import Folder, open_to_read

__all__ = ("Effects", "split_address", "split_url")

_PORTS: Final = {"http": 80, "https": 443}
_PORT_MAX: Final = 65_535
#: A host and a port, without a login. Clients do not agree on what other text around brackets means.
_SERVER: Final = re.compile(r"(\[[^\[\]@]+\]|[^\[\]@:]+)(:[0-9]*)?")


@dataclass(frozen=True, slots=True, kw_only=True)
class Effects:
    """The side effects that the actors of a network may have. Anything that is not listed is denied.

    Templates check before each effect, so a network loaded from a file can do only what is listed here. Your
    own actors can check too, through `tick.effects`. This is not a sandbox: Python code that skips the check
    is not stopped.

    >>> Effects(http=["api.local:8080"]).check_url("http://api.local/orders")
    Traceback (most recent call last):
    ...
    meshfold_core.errors.EffectDenied: the effect http is not allowed for api.local:80;
    add it to Effects(http=[...])

    :param files: files and folders that may be read and written, with everything in them except `secrets`
    :param http: servers that may receive requests, as `host:port`. The port `*` matches any port. Hosts are
        compared by name
    :param listen: addresses on which a server may listen, in the same form
    :param programs: programs that may be started, by the name or path with which they are started
    :param connect: servers that may be reached by other protocols than HTTP, as `host:port`
    :param devices: devices that may be opened, such as `/dev/video0`, or folders of them
    :param secrets: files and folders with passwords and keys, and environment variables as `$NAME`. Templates
        use them only for authentication. A network can still send any of them to any allowed server,
        including one that it runs itself
    :raises WiringError: if one of these is a single string, or an address is not valid
    """

    files: Sequence[str | os.PathLike[str]] = ()
    http: Sequence[str] = ()
    listen: Sequence[str] = ()
    programs: Sequence[str] = ()
    connect: Sequence[str] = ()
    devices: Sequence[str | os.PathLike[str]] = ()
    secrets: Sequence[str | os.PathLike[str]] = ()

    def __post_init__(self) -> None:
        for name in ("files", "http", "listen", "programs", "connect", "devices", "secrets"):
            given = getattr(self, name)
            if isinstance(given, str | os.PathLike) or "" in given:
                raise WiringError(f"{name} cannot be {given!r}", fix="use a list of names", item=name)
            # Links are resolved now, so that a later link or working directory allows nothing more.
            if name == "files":
                given = map(os.path.realpath, given)
            elif name in ("devices", "secrets"):
                # Their links change when a device is plugged in or a secret is renewed,
                # so they are resolved at each use.
                given = (path if str(path).startswith("$") else os.path.abspath(path) for path in given)
            object.__setattr__(self, name, tuple(given))
        for address in (*self.http, *self.listen, *self.connect):
            split_address(address)

    def check_path(self, path: str | os.PathLike[str]) -> Path:
        """Return the absolute path, with symbolic links resolved.

        To open the path, use `open_file` or `open_folder`, because a link could be created after this check.

        :raises EffectDenied: if that is not within `files`, or is within `secrets`
        """
        real = _within("files", self.files, path)
        if any(real.is_relative_to(folder) for folder in self._secret_paths()):
            raise EffectDenied(
                f"{real!s:.300} is among the secrets, so it cannot be used as a file",
                fix="keep other files out of the folders of secrets",
                effect="files",
                target=str(real),
            )
        return real

    def open_file(self, path: str | os.PathLike[str]) -> BinaryIO:
        """Open a regular file to read it.

        :raises EffectDenied: in the same cases as `check_path`
        :raises OSError: if it cannot be opened, is of another kind,
            or a link has appeared in its path since the check
        """
        return open_to_read(self.check_path(path))

    def read_config(self, path: str | os.PathLike[str]) -> bytes:
        """Return the contents of a file that is part of an actor's settings.

        Raises the same errors as `open_file`.

        A gateway restarts its actors when such a file changes, and saves the file together with the accepted
        version of its own configuration.
        """
        with self.open_file(path) as file:
            return file.read()

    def open_folder(self, path: str | os.PathLike[str], *, make: bool = False) -> Folder:
        """Return the handle of a folder, which gives access only to the files in it. Close it after use.

        :param make: create it and its parents if they are missing
        :raises EffectDenied: in the same cases as `check_path`, and if it has secrets in it
        :raises OSError: in the same cases as `open_file`
        """
        return Folder(self._check_whole(path), make=make)

    def check_device(self, path: str | os.PathLike[str]) -> Path:
        """Return the absolute path of a device, without links.

        :raises EffectDenied: if that is not within `devices`
        """
        return _within("devices", [os.path.realpath(allowed) for allowed in self.devices], path)

    def check_secret(self, path: str | os.PathLike[str]) -> Path:
        """Return the absolute path of a file with a secret, without links.

        :raises EffectDenied: if that is not within `secrets`
        """
        return _within("secrets", self._secret_paths(), path)

    def _secret_paths(self) -> list[str]:
        return [os.path.realpath(allowed) for allowed in self.secrets if not str(allowed).startswith("$")]

    def reveal(self, secret: Mapping[Any, str]) -> str:
        """Return the secret that `{"$file": path}` or `{"$env": name}` refers to, without a final line break.
        It is read each time.

        :raises EffectDenied: if it is not within `secrets`
        :raises WiringError: if the reference has another form, or the secret cannot be read
        """
        if list(secret) not in (["$file"], ["$env"]):
            fix = 'write {"$file": path} or {"$env": name}'
            raise WiringError("this does not refer to a secret", fix=fix, item="secret")
        ((kind, name),) = secret.items()
        if kind == "$env" and f"${name}" not in self.secrets:
            raise _denied("secrets", f"${name}")
        try:
            if kind == "$env":
                text = os.environ[name]
            else:
                with io.TextIOWrapper(open_to_read(self.check_secret(name)), "utf-8") as file:
                    text = file.read()
        except (KeyError, OSError, UnicodeError) as error:
            what = f"the secret {name:.300} cannot be read ({type(error).__name__})"
            raise WiringError(what, fix="provide it as text", item="secret") from None
        return text.rstrip("\r\n")

    def check_connect(self, address: str) -> tuple[str, int]:
        """Return the host and the port of an address.

        :raises EffectDenied: if they are not in `connect`
        :raises WiringError: if it is not `host:port`
        """
        host, port = split_address(address)
        self._check("connect", self.connect, host, port or 0)
        return host, port or 0

    def check_url(self, url: str) -> tuple[str, int]:
        """Return the host and the port of a URL.

        :raises EffectDenied: if they are not in `http`
        :raises WiringError: if it is not a URL of HTTP or HTTPS, or has a user name
        """
        host, port = split_url(url)
        self._check("http", self.http, host, port)
        return host, port

    def check_listen(self, address: str) -> tuple[str, int]:
        """Return the host and the port of an address. The port 0 stands for a free one.

        :raises EffectDenied: if they are not in `listen`
        :raises WiringError: if it is not `host:port`
        """
        host, port = split_address(address)
        self._check("listen", self.listen, host, port or 0)
        return host, port or 0

    def check_program(self, program: str) -> None:
        """Check that a program may be started.

        :raises EffectDenied: if it is not in `programs`
        """
        if program not in self.programs:
            raise _denied("programs", program)

    def check(self, effect: str, target: str) -> None:
        """Check a target of `files`, `devices`, `connect`, `listen` or `secrets`. A variable is `$NAME`.

        :raises EffectDenied: if it is not allowed, is a folder of `files` with secrets in it,
            or the effect is another one
        :raises WiringError: if an address is not `host:port`
        """
        checks = {
            "files": self._check_whole,
            "devices": self.check_device,
            "connect": self.check_connect,
            "listen": self.check_listen,
            "secrets": self.check_secret,
        }
        is_variable = effect == "secrets" and target.startswith("$")
        if effect not in checks or (is_variable and target not in self.secrets):
            raise _denied(effect, target)
        if not is_variable:
            checks[effect](target)

    def _check_whole(self, path: str | os.PathLike[str]) -> Path:
        """Check a file, or a whole folder for a caller that does not check each file in it."""
        real = self.check_path(path)
        if any(Path(secret).is_relative_to(real) for secret in self._secret_paths()):
            raise EffectDenied(
                f"{real!s:.300} contains secrets",
                fix="keep secrets in a separate folder",
                effect="secrets",
                target=str(real),
            )
        return real

    def _check(self, effect: str, allowed: Sequence[str], host: str, port: int) -> None:
        if not {(host, port), (host, None)} & set(map(split_address, allowed)):
            raise _denied(effect, f"{host}:{port}")


def _within(effect: str, folders: Sequence[str | os.PathLike[str]], path: str | os.PathLike[str]) -> Path:
    try:
        real = Path(os.path.realpath(path))
    except ValueError:
        raise _denied(effect, ascii(path)) from None
    # After a loop of links, `realpath` leaves the rest of a path as it is.
    has_links = os.path.realpath(real) != str(real)
    if has_links or not any(real.is_relative_to(allowed) for allowed in folders):
        raise _denied(effect, str(real))
    return real


def split_url(url: str) -> tuple[str, int]:
    """Return the host and the port of a URL. Raises the `WiringError` of `Effects.check_url`."""
    try:
        parts = urlsplit(url)
        host = parts.hostname if _SERVER.fullmatch(parts.netloc) else None
        port = _PORTS[parts.scheme]
        port = parts.port or port
    except (ValueError, KeyError):
        host = None
        port = 0
    if not host:
        raise WiringError(
            "the URL is not valid",
            fix="write http://host:port/path, and put logins in headers",
            item="url",
        )
    return host, port


def split_address(address: str) -> tuple[str, int | None]:
    """Return the host and the port of `host:port` or `[::1]:port`. The port `*` is None.

    :raises WiringError: if the address has another form
    """
    host, _, port = address.rpartition(":")
    number = port.isdecimal() and len(port) <= len(str(_PORT_MAX)) and int(port) <= _PORT_MAX
    if not host.strip("[]") or "/" in host or not (number or port == "*"):
        raise WiringError(f"{address!r:.100} is not an address", fix="write host:port", item="address")
    return host.strip("[]").lower(), int(port) if number else None


def _denied(effect: str, target: str) -> EffectDenied:
    return EffectDenied(
        f"the effect {effect} is not allowed for {target:.300}",
        fix=f"add it to Effects({effect}=[...])",
        effect=effect,
        target=target,
    )
