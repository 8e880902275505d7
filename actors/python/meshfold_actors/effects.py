"""The allowlist for the side effects of actors."""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Final
from urllib.parse import urlsplit

from meshfold_core.errors import EffectDenied, WiringError
from meshfold_core.folder import Folder, open_to_read
from meshfold_core.text import NotText, decode_text

__all__ = ("Effects", "read_secret", "split_address", "split_secret", "split_url")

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
    :param connect: servers from which cameras may read, as `host:port`
    :param devices: devices that may be opened for reading, such as `/dev/video0`, or folders of them
    :param secrets: passwords and keys, each as `SECRET@host:port` with a server for which it may be used.
        `SECRET` is a file, a folder, or an environment variable as `$NAME`. Repeat it for each further
        server. The server of the network's own certificate and key is the address on which it listens
    :raises WiringError: if one of these is a single string, an address is not valid, or a secret has no
        server
    """

    files: Sequence[str | os.PathLike[str]] = ()
    http: Sequence[str] = ()
    listen: Sequence[str] = ()
    programs: Sequence[str] = ()
    connect: Sequence[str] = ()
    devices: Sequence[str | os.PathLike[str]] = ()
    secrets: Sequence[str] = ()

    def __post_init__(self) -> None:
        for name in ("files", "http", "listen", "programs", "connect", "devices", "secrets"):
            given = getattr(self, name)
            if isinstance(given, str | os.PathLike) or "" in given:
                raise WiringError(f"{name} cannot be {given!r}", fix="use a list of names", item=name)
            # Links are resolved now, so that a later link or working directory allows nothing more.
            if name == "files":
                given = map(os.path.realpath, given)
            elif name == "devices":
                # Links change when a device is plugged in or a secret is renewed,
                # so those are resolved at each use.
                given = map(os.path.abspath, given)
            elif name == "secrets":
                given = (
                    f"{secret if secret.startswith('$') else os.path.abspath(secret)}@{server}"
                    for secret, server in map(split_secret, given)
                )
            object.__setattr__(self, name, tuple(given))
        for address in (*self.http, *self.listen, *self.connect):
            split_address(address)

    def check_path(self, path: str | os.PathLike[str]) -> Path:
        """Return the absolute path, with symbolic links resolved.

        To open the path, use `open_file` or `open_folder`, because a link could be created after this check.

        :raises EffectDenied: if that is not within `files`, or is within `secrets`
        """
        real = _within("files", self.files, path)
        if self.is_secret(real):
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

    def check_secret(self, path: str | os.PathLike[str], server: str) -> Path:
        """Return the absolute path of a file with a secret, without links.

        :param server: the `host:port` for which it is used
        :raises EffectDenied: if `secrets` does not allow that file for that server
        :raises WiringError: if the server is not `host:port`
        """
        return _within("secrets", _real_paths(self._secrets_for(server)), path, f"@{server}")

    def is_secret(self, path: str | os.PathLike[str]) -> bool:
        """Return whether a path leads to a file or a folder within `secrets`, for any server."""
        real = Path(os.path.realpath(path))
        return any(real.is_relative_to(folder) for folder in self.secret_paths())

    def secret_paths(self) -> list[str]:
        """Return the absolute paths of the files and folders in `secrets`, without links."""
        return _real_paths([secret for secret, _ in map(split_secret, self.secrets)])

    def _secrets_for(self, server: str) -> list[str]:
        host, port = split_address(server)
        return [secret for secret, own in map(split_secret, self.secrets) if _matches(own, host, port)]

    def reveal(self, secret: Mapping[Any, str], server: str) -> str:
        """Return the secret that `{"$file": path}` or `{"$env": name}` refers to, without a final line break.
        It is read each time.

        :param server: the `host:port` to which it will be sent
        :raises EffectDenied: if `secrets` does not allow it for that server
        :raises WiringError: if the reference or the server has another form, or the secret cannot be read
        """
        if list(secret) not in (["$file"], ["$env"]):
            fix = 'write {"$file": path} or {"$env": name}'
            raise WiringError("this does not refer to a secret", fix=fix, item="secret")
        ((kind, name),) = secret.items()
        if kind == "$env":
            self._check_variable(f"${name}", server)
            return read_secret(name)
        return read_secret(self.check_secret(name, server))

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
        """Check a target of `files`, `devices`, `connect`, `listen` or `secrets`, in their form.

        :raises EffectDenied: if it is not allowed, is a folder of `files` with secrets in it,
            or the effect is another one
        :raises WiringError: if an address is not `host:port`
        """
        checks = {
            "files": self._check_whole,
            "devices": self.check_device,
            "connect": self.check_connect,
            "listen": self.check_listen,
            "secrets": self._check_use,
        }
        if effect not in checks:
            raise _denied(effect, target)
        checks[effect](target)

    def _check_use(self, target: str) -> None:
        secret, server = split_secret(target)
        (self._check_variable if secret.startswith("$") else self.check_secret)(secret, server)

    def _check_variable(self, variable: str, server: str) -> None:
        if variable not in self._secrets_for(server):
            raise _denied("secrets", f"{variable}@{server}")

    def _check_whole(self, path: str | os.PathLike[str]) -> Path:
        """Check a file, or a whole folder for a caller that does not check each file in it."""
        real = self.check_path(path)
        if any(Path(secret).is_relative_to(real) for secret in self.secret_paths()):
            raise EffectDenied(
                f"{real!s:.300} contains secrets",
                fix="keep secrets in a separate folder",
                effect="secrets",
                target=str(real),
            )
        return real

    def _check(self, effect: str, allowed: Sequence[str], host: str, port: int) -> None:
        if not any(_matches(address, host, port) for address in allowed):
            raise _denied(effect, f"{host}:{port}")


def read_secret(place: Path | str) -> str:
    """Return a secret without a final line break. Nothing is checked.

    :param place: the path of a file, without links, or the name of an environment variable
    :raises WiringError: if it cannot be read
    """
    try:
        if isinstance(place, str):
            text = os.environ[place]
        else:
            with open_to_read(place) as file:
                text = decode_text(file.read()).replace("\r\n", "\n")
    except (KeyError, OSError, NotText) as error:
        what = f"the secret {place!s:.300} cannot be read ({type(error).__name__})"
        raise WiringError(what, fix="provide it as text in UTF-8", item="secret") from None
    return text.rstrip("\r\n")


def _real_paths(secrets: Sequence[str]) -> list[str]:
    return [os.path.realpath(secret) for secret in secrets if not secret.startswith("$")]


def _matches(allowed: str, host: str, port: int | None) -> bool:
    return split_address(allowed) in ((host, port), (host, None))


def _is_address(text: str) -> bool:
    try:
        split_address(str(text))
    except WiringError:
        return False
    return True


def _within(
    effect: str, folders: Sequence[str | os.PathLike[str]], path: str | os.PathLike[str], suffix: str = ""
) -> Path:
    """:param suffix: follows the path in the target of a denial"""
    try:
        real = Path(os.path.realpath(path))
    except ValueError:
        raise _denied(effect, ascii(path) + suffix) from None
    # After a loop of links, `realpath` leaves the rest of a path as it is.
    has_links = os.path.realpath(real) != str(real)
    if has_links or not any(real.is_relative_to(allowed) for allowed in folders):
        raise _denied(effect, f"{real}{suffix}")
    return real


def split_url(url: str) -> tuple[str, int]:
    """Return the host and the port of a URL. Raises the `WiringError` of `Effects.check_url`."""
    try:
        parts = urlsplit(url)
        host = parts.hostname if _SERVER.fullmatch(parts.netloc) else None
        port = _PORTS[parts.scheme]
        port = parts.port or port
    except ValueError, KeyError:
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


def split_secret(entry: str) -> tuple[str, str]:
    """Return the secret and the server of `SECRET@host:port`.

    :raises WiringError: if the entry has another form
    """
    secret, _, server = str(entry).rpartition("@")
    if not secret or not _is_address(server):
        raise WiringError(
            f"the secret {entry!s:.300} has no server",
            fix="write SECRET@host:port for each server that may receive it",
            item="secrets",
        )
    return secret, server


def _denied(effect: str, target: str) -> EffectDenied:
    return EffectDenied(
        f"the effect {effect} is not allowed for {target:.300}",
        fix=f"add it to Effects({effect}=[...])",
        effect=effect,
        target=target,
    )
