"""Creates connectors from the `config` tables of a gateway file.

Each setting is converted according to the type annotation of the connector's parameter. The file is
untrusted: it can reference a secret only for a parameter of type `Secret`, and only if the operator allows it
for every server of the connector. Secrets are read when the connector connects, never here.
"""

from __future__ import annotations

import functools
import inspect
import operator
import os
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path
from types import UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from meshfold_actors.effects import Effects
from meshfold_actors.files.syntax import convert
from meshfold_actors.names import unknown
from meshfold_connectors.allowed_path import AllowedPath
from meshfold_connectors.endpoint import Reach
from meshfold_connectors.gateway.referenced_files import ReferencedFiles
from meshfold_connectors.tls import Tls
from meshfold_core.errors import MeshfoldError, WiringError

__all__ = ("ConnectorFactory",)


class _SecretUse:
    """The secrets of one connector, which may send each of them to any of its servers."""

    def __init__(self, require: Callable[[Reach], None]) -> None:
        self._require = require
        #: empty until the connector exists
        self.servers: list[str] = []
        self._unchecked: list[str] = []

    def add(self, secret: str) -> None:
        """Check a secret as soon as the servers are known."""
        if self.servers:
            self.check(secret)
        else:
            self._unchecked.append(secret)

    def bind(self, servers: list[str]) -> None:
        """Set the servers, and check the secrets so far."""
        self.servers = servers
        for secret in self._unchecked:
            self.check(secret)

    def check(self, secret: str) -> None:
        """Require a file or a `$NAME` for every server."""
        if not self.servers:
            raise WiringError(
                f"the connector names no server for the secret {secret:.300}",
                fix="list its servers in its attribute `reaches`, and read secrets only when it connects",
                item="config",
            )
        for server in self.servers:
            self._require(Reach("secrets", f"{secret}@{server}"))


class ConnectorFactory:
    """Creates the connectors of one gateway file.

    :param folder: the folder that contains the file. Relative paths start there, and its contents may be read
        unless the file comes with the rules
    :param require: called for every other resource that a setting needs, before anything is read
    :param named: records the files that connectors read, such as tag lists
    """

    def __init__(
        self, folder: Path, effects: Effects, require: Callable[[Reach], None], named: ReferencedFiles
    ) -> None:
        self._folder = folder
        self._effects = effects
        self._require = require
        self._named = named
        #: the files that the last connector has named
        self.files: list[Path] = []
        self._secrets = _SecretUse(require)

    def make(self, kind: Any, config: Mapping[str, Any], *, reads: bool = True, writes: bool = False) -> Any:
        """Return a connector.

        :param reads: whether it reads from the servers and devices that it reaches
        :param writes: whether it writes to them
        :raises WiringError: if a setting is unknown, missing or of another type
        :raises MeshfoldError: any error of the connector or of `require`
        """
        self.files = []
        self._secrets = _SecretUse(self._require)
        parameters = inspect.signature(kind).parameters
        hints = get_type_hints(kind.__init__)
        for name in config:
            if name not in parameters:
                raise unknown("setting", name, parameters)
        for name, parameter in parameters.items():
            if parameter.default is parameter.empty and name not in config:
                raise WiringError(f"config.{name} is missing", item=name)
        arguments = {name: self._value(name, hints.get(name, Any), given) for name, given in config.items()}
        try:
            connector = kind(**arguments)
        except MeshfoldError:
            raise
        except Exception as error:
            # A changed file must not crash the gateway, which is still running the previous version.
            raise WiringError(f"{kind.__name__} cannot be created: {error!r:.300}", item="config") from error
        if not hasattr(connector, "reaches"):
            raise WiringError(
                f"{kind.__name__} has no attribute `reaches`, so a file cannot use it", item="use"
            )
        self._require_all([Reach(*reach) for reach in connector.reaches], reads=reads, writes=writes)
        return connector

    def _require_all(self, reaches: list[Reach], *, reads: bool, writes: bool) -> None:
        for effect, target in reaches:
            is_peer = effect in ("connect", "devices")
            if reads or not is_peer:
                self._require(Reach(effect, target))
            if writes and is_peer:
                self._require(Reach("write", target))
            if effect == "files":
                # The connector uses the path itself, so a copy cannot take its place.
                self._named.contents.pop(Path(target), None)
        self._secrets.bind([target for effect, target in reaches if effect in ("connect", "write", "listen")])

    def _value(self, name: str, hint: Any, given: object) -> object:
        where = f"config.{name}"
        members = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
        if any(get_origin(member) is Callable for member in members):
            return self._secret(where, given)
        if _has_secret(given):
            raise WiringError(
                f"{where} cannot be a secret, because its value may be displayed or forwarded", item=name
            )
        if Tls in members:
            files = convert(given, dict[str, str], where)
            for key in files.keys() - {"ca", "cert", "key"}:
                raise unknown("setting", f"{name}.{key}", [f"{name}.{own}" for own in ("ca", "cert", "key")])
            return Tls(**{key: self._path(text, may_be_secret=True) for key, text in files.items()})
        if Path in members and isinstance(given, str):
            allowed = self._path(given, may_be_secret=False)
            self.files.append(allowed.path)
            source = self._named.record(allowed)
            return source if AllowedPath in members else source.path
        plain = [member for member in members if member not in (Path, AllowedPath, timedelta)]
        return convert(given, functools.reduce(operator.or_, plain or [str]), where)

    def _secret(self, where: str, given: object) -> Callable[[], str]:
        match given:
            case {"$file": str(name), **rest} if not rest:
                target = str(self._folder / name)
                reference = {"$file": target}
            case {"$env": str(name), **rest} if not rest:
                target = f"${name}"
                reference = {"$env": name}
            case _:
                fix = 'write { "$file" = "PATH" } or { "$env" = "NAME" }'
                raise WiringError(
                    f"{where} is a secret, which does not belong in this file", fix=fix, item=where
                )
        if not name.isprintable():
            raise WiringError(f"{where} has no valid name", item=where)
        secrets = self._secrets
        secrets.add(target)

        def reveal() -> str:
            secrets.check(target)
            return self._effects.reveal(reference, secrets.servers[0])

        return reveal

    def _path(self, text: str, *, may_be_secret: bool) -> AllowedPath:
        if not text.isprintable():
            raise WiringError(f"{text!r:.100} is not a path", item="config")

        if (bundled := self._named.bundled(text)) is not None:
            return bundled

        secrets = self._secrets

        def check_folder(real: Path) -> None:
            self._require(Reach("files", str(real)))

        def check_file(real: Path) -> None:
            if self._effects.is_secret(real):
                if not may_be_secret:
                    raise WiringError(f"{text} is in the folder of secrets", item="config")
                secrets.add(str(real))
            elif self._named.bundle or not real.is_relative_to(os.path.realpath(self._folder)):
                check_folder(real)

        path = self._folder / text
        try:
            check_file(Path(os.path.realpath(path)))
        except OSError as error:
            raise WiringError(f"cannot resolve {text}: {error.strerror}", item="config") from None
        return AllowedPath(path, check_file, check_folder)


def _has_secret(given: object) -> bool:
    if isinstance(given, dict):
        return not given.keys().isdisjoint(("$file", "$env")) or any(map(_has_secret, given.values()))
    return isinstance(given, list) and any(map(_has_secret, given))
