"""Creates connectors from the `config` tables of a gateway file, and from the connections that it names.

Each setting is converted according to the type annotation of the connector's parameter. Only a parameter of
type `Secret` can reference a secret. Secrets are read when the connector connects, never here.
"""

import dataclasses
import functools
import inspect
import operator
import os
from annotationlib import Format
from collections.abc import Callable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, get_type_hints

from meshfold_actors.effects import read_secret
from meshfold_actors.files.syntax import convert
from meshfold_actors.names import unknown
from meshfold_connectors.allowed_path import AllowedPath
from meshfold_connectors.gateway.connections import connection_settings, members_of, parameter_kinds
from meshfold_connectors.gateway.referenced_files import ReferencedFiles
from meshfold_connectors.tls import Tls
from meshfold_core.errors import EffectDenied, MeshfoldError, WiringError
from meshfold_mesh.member.config.connections import Connection

__all__ = ("ConnectorFactory",)


class ConnectorFactory:
    """Creates the connectors of one gateway file.

    :param folder: where the relative paths of the file start
    :param check_path: raises unless the file may use a resolved path. None allows any
    :param named: records the files that connectors read, such as tag lists
    """

    def __init__(
        self, folder: Path, check_path: Callable[[Path], object] | None, named: ReferencedFiles
    ) -> None:
        self._folder = folder
        self._check_path = check_path
        self._named = named
        #: the files that the last connector has named
        self.files: list[Path] = []

    def make(self, kind: Any, config: Mapping[str, Any], connection: Connection | None = None) -> Any:
        """Return a connector.

        :raises WiringError: if a setting is unknown, missing or of another type
        :raises EffectDenied: if it lacks a connection in a file of the rules, or writes although that may not
        :raises MeshfoldError: any error of the connector or of `check_path`
        """
        self.files = []
        parameters = inspect.signature(kind, annotation_format=Format.FORWARDREF).parameters
        for name in config:
            if name not in parameters:
                raise unknown("setting", name, parameters)
        given = {*config, *(connection.settings if connection else ())}
        for name, parameter in parameters.items():
            if parameter.default is parameter.empty and name not in given:
                raise self._missing(kind, name, connection)
        arguments = _arguments(kind, config, "config.", self._folder, self._path)
        if connection is not None:
            folder = connection.folder
            arguments |= _arguments(
                kind,
                connection.settings,
                "the connection's ",
                folder,
                lambda text: AllowedPath(folder / text),
            )
        try:
            connector = kind(**arguments)
        except MeshfoldError:
            raise
        except Exception as error:
            # A changed file must not crash the gateway, which is still running the previous version.
            raise WiringError(f"{kind.__name__} cannot be created: {error!r:.300}", item="config") from error
        self._check_reaches(connector, connection)
        return connector

    def _check_reaches(self, connector: Any, connection: Connection | None) -> None:
        kind = type(connector)
        if not hasattr(connector, "reaches"):
            raise WiringError(
                f"{kind.__name__} has no attribute `reaches`, so a file cannot use it", item="use"
            )
        for effect, target in connector.reaches:
            if effect == "files":
                if self._check_path is not None:
                    self._check_path(Path(target))
                # The connector uses the path itself, so a copy cannot take its place.
                self._named.contents.pop(Path(target), None)
            elif connection is None and self._named.bundle:
                raise _needs_connection(kind)
            elif effect == "write" and connection is not None and not connection.write:
                raise EffectDenied(
                    f"{kind.__name__} would write to {target:.300}, and its connection may not",
                    fix="add write = true to the connection in the settings of the machine",
                    effect="connections",
                    target=target,
                )

    def _missing(self, kind: Any, name: str, connection: Connection | None) -> MeshfoldError:
        if name in connection_settings(kind):
            if connection is not None:
                fix = "add it in the settings of the machine"
                return WiringError(f"the connection has no {name}", fix=fix, item=name)
            if self._named.bundle:
                return _needs_connection(kind)
        return WiringError(f"config.{name} is missing", item=name)

    def _path(self, text: str) -> AllowedPath:
        """Return a path of the file, or the copy to read in its place."""
        allowed = self._named.bundled(text)
        if allowed is None:
            allowed = AllowedPath(self._folder / text, self._check_path, self._check_path)
            try:
                allowed.folder()
            except OSError as error:
                raise WiringError(f"cannot resolve {text}: {error.strerror}", item="config") from None
        self.files.append(allowed.path)
        return self._named.record(allowed)


def _needs_connection(kind: Any) -> EffectDenied:
    return EffectDenied(
        f"in a file of the rules, {kind.__name__} needs a connection",
        fix='add connection = "NAME". The settings of each machine define [connections.NAME]',
        effect="connections",
        target=kind.__name__,
    )


def _arguments(
    kind: Any, settings: Mapping[str, Any], prefix: str, folder: Path, path_of: Callable[[str], AllowedPath]
) -> dict[str, object]:
    """Convert settings.

    :param folder: where the relative paths of secrets and certificates start
    """
    hints = get_type_hints(kind.__init__)
    kinds = parameter_kinds(kind)

    def value(name: str, given: object) -> object:
        where = prefix + name
        if kinds[name] == "secret":
            return _secret(where, given, folder)
        if _has_secret(given):
            raise WiringError(
                f"{where} cannot be a secret, because its value may be displayed or forwarded", item=name
            )
        if kinds[name] == "tls":
            files = convert(given, dict[str, str], where)
            known = [field.name for field in dataclasses.fields(Tls)]
            for key in files.keys() - known:
                raise unknown("setting", f"{name}.{key}", [f"{name}.{own}" for own in known])
            paths = {key: folder / _printable(where, text) for key, text in files.items()}
            return Tls(paths.get("ca"), paths.get("cert"), paths.get("key"), files.get("server_name"))
        members = members_of(hints.get(name, Any))
        if kinds[name] == "path" and isinstance(given, str):
            allowed = path_of(_printable(where, given))
            return allowed if AllowedPath in members else allowed.path
        plain = [member for member in members if member not in (Path, AllowedPath, timedelta)]
        return convert(given, functools.reduce(operator.or_, plain or [str]), where)

    return {name: value(name, given) for name, given in settings.items()}


def _secret(where: str, given: object, folder: Path) -> Callable[[], str]:
    match given:
        case {"$file": str(name), **rest} if not rest:
            path = folder / _printable(where, name)
            return lambda: read_secret(Path(os.path.realpath(path)))
        case {"$env": str(name), **rest} if not rest:
            return functools.partial(read_secret, _printable(where, name))
        case _:
            fix = 'write { "$file" = "PATH" } or { "$env" = "NAME" }'
            raise WiringError(f"{where} is a secret, which does not belong in this file", fix=fix, item=where)


def _printable(where: str, name: str) -> str:
    if not name.isprintable():
        raise WiringError(f"{where} has no valid name", item=where)
    return name


def _has_secret(given: object) -> bool:
    if isinstance(given, dict):
        return not given.keys().isdisjoint(("$file", "$env")) or any(map(_has_secret, given.values()))
    return isinstance(given, list) and any(map(_has_secret, given))
