"""Converts the revision that 0.4 has saved, whose connectors define their connections themselves.

Each such connector gets a connection with its own name, if the allow list of 0.4 permits what it reaches. Its
name and its settings stay the same, and so does its offset. The settings of the machine may be read-only, so
the connections are written to the folder of the node. Nothing that 0.4 reads is changed.

Invariant: only the saved revision is converted. Its connection settings are read only for a name that has no
connection yet, and no other file with such settings is ever accepted and saved.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from msgspec import structs

from meshfold_actors.effects import Effects
from meshfold_actors.files.syntax import located
from meshfold_actors.files.toml_writer import write_toml
from meshfold_actors.packages.loading import only_packages
from meshfold_connectors.connector_classes import find_class, load_class
from meshfold_connectors.gateway.connections import API, connection_settings, parameter_kinds
from meshfold_connectors.gateway.connector_factory import ConnectorFactory
from meshfold_connectors.gateway.document import GatewayDocument, SinkEntry, SourceEntry, read_document
from meshfold_connectors.gateway.plan import GatewayEnvironment
from meshfold_connectors.gateway.referenced_files import Bundle, ReferencedFiles
from meshfold_connectors.gateway.revision_plan import referenced_by
from meshfold_connectors.gateway.saved_version import SavedVersion
from meshfold_core.errors import EffectDenied, MeshfoldError, StoreUnavailable, WiringError
from meshfold_core.files import sync_path
from meshfold_mesh.base.files import write_private
from meshfold_mesh.member.config.connections import Connection
from meshfold_mesh.member.config.settings import read_connections
from meshfold_mesh.protocol.gateways import GatewayFiles
from meshfold_mesh.rules.gateways import variables_of

__all__ = ("FILE", "FOLDER", "convert_revision", "load_converted")

FOLDER: Final = "converted-connections"
FILE: Final = "connections.toml"


def load_converted(node_folder: Path) -> dict[str, Connection]:
    """Return the connections that were converted. Raises `ConfigError` if their file is invalid."""
    file = node_folder / FOLDER / FILE
    return read_connections(file) if file.exists() else {}


def convert_revision(
    content: GatewayFiles,
    environment: GatewayEnvironment,
    folder: Path,
    saved: SavedVersion,
    node_folder: Path,
) -> GatewayDocument:
    """Return the saved revision with named connections, and save those that `environment` lacks.

    :param folder: where the relative paths of the revision start
    :raises EffectDenied: if the allow list does not permit a connection
    :raises StoreUnavailable: if the connections cannot be saved
    :raises MeshfoldError: if the revision is invalid
    """
    name, text = content.files[0]
    node = environment.node
    document = read_document(text.encode(), Path(name), node, variables_of(content, node))
    try:
        copies = saved.stage(referenced_by(content))
        bundle = Bundle(folder, {str(path): copy for path, copy in copies.items()})
        conversion = _Conversion(environment, bundle, (node_folder / FOLDER).absolute())
        with only_packages(environment.packages):
            sources = {own: conversion.entry(own, entry) for own, entry in document.sources.items()}
            sinks = {own: conversion.entry(own, entry) for own, entry in document.sinks.items()}
            api = document.api and conversion.api(document.api)
        conversion.save(load_converted(node_folder))
    except MeshfoldError:
        raise
    except OSError as error:
        what = f"the connections of {name} cannot be saved: {error}"
        raise StoreUnavailable(what, path=str(node_folder / FOLDER)) from None
    except Exception as error:
        # If the process ended, no corrected revision could reach it.
        raise WiringError(f"{name} cannot be converted: {error!r:.300}", item=name) from error
    return structs.replace(document, sources=sources, sinks=sinks, api=api)


class _Conversion:
    """Collects the new connections of one revision.

    :param folder: where the connections are saved
    """

    def __init__(self, environment: GatewayEnvironment, bundle: Bundle, folder: Path) -> None:
        self._environment = environment
        self._start = bundle.folder
        self._files = ReferencedFiles({}, bundle)
        self._folder = folder
        self._connections: dict[str, Connection] = {}

    def entry[Entry: (SourceEntry, SinkEntry)](self, name: str, entry: Entry) -> Entry:
        """Return a source or a sink that names its connection."""
        if entry.connection is not None:
            return entry
        connector_class = find_class("source" if isinstance(entry, SourceEntry) else "sink", entry.use)
        config = self._split(
            name, entry.use, connector_class, entry.config, is_sink=isinstance(entry, SinkEntry)
        )
        return entry if config is None else structs.replace(entry, connection=name, config=config)

    def api(self, settings: dict[str, Any]) -> dict[str, Any]:
        """Return the table `api` that names its connection."""
        own = {key: given for key, given in settings.items() if key != "public"}
        config = self._split(API, API, load_class("HttpApi"), own, is_sink=False)
        return (
            settings if config is None else config | {"connection": API, "public": settings.get("public", [])}
        )

    def _split(
        self, name: str, use: str, connector_class: Any, config: Mapping[str, Any], *, is_sink: bool
    ) -> dict[str, Any] | None:
        """Add the connection, and return the other settings. Return None if it has no connection settings."""
        moved = connection_settings(connector_class)
        if config.keys().isdisjoint(moved):
            return None
        rest = {key: given for key, given in config.items() if key not in moved}
        if name in self._environment.connections:
            return rest
        kinds = parameter_kinds(connector_class)
        try:
            settings = {
                key: self._resolved(kinds[key], config[key]) for key in moved if config.get(key) is not None
            }
            connection = Connection(use, True, settings, self._start)
            connector = ConnectorFactory(self._start, None, self._files).make(
                connector_class, rest, connection
            )
            peers = [(effect, target) for effect, target in connector.reaches if effect != "files"]
            write = self._check_peers(use, settings, peers, is_sink=is_sink)
            for key, given in settings.items():
                self._check_files(
                    kinds[key], given, [target for effect, target in peers if effect != "devices"]
                )
        except MeshfoldError as error:
            raise located(error, f"the connection of {name} cannot be converted from 0.4") from None
        self._connections[name] = connection._replace(write=write)
        return rest

    def _resolved(self, kind: str, given: Any) -> object:
        """Return a setting with absolute paths, so that the operator can copy it to any file."""
        if kind == "tls" and isinstance(given, dict):
            return {key: self._resolved("path", path) for key, path in given.items()}
        if kind == "secret" and isinstance(given, dict) and isinstance(given.get("$file"), str):
            return given | {"$file": str(self._start / given["$file"])}
        if kind != "path" or not isinstance(given, str):
            return given
        if (copy := self._files.bundled(given)) is None:
            return str(self._start / given)
        # The copies of a revision are deleted with it.
        return str(self._write(copy.path.name, copy.read()))

    def _check_peers(
        self, use: str, settings: Mapping[str, Any], peers: list[tuple[str, str]], *, is_sink: bool
    ) -> bool:
        """Check the servers and devices as 0.4 did, and return whether the list `write` has them all."""
        writable = [target for _, target in peers if self._may_write(target)]
        for place, (effect, target) in enumerate(peers):
            # The further server of the HTTP connectors is that of `token_url`.
            only_writes = is_sink or effect == "write" or (use == "http" and place > 0)
            if not only_writes:
                self._check(effect, target)
            is_post = use == "http" and settings.get("method", "GET") != "GET"
            if (only_writes or is_post) and target not in writable:
                raise _denied("write", target)
        return len(writable) == len(peers)

    def _may_write(self, target: str) -> bool:
        for effect in ("connect", "devices"):
            for entry in self._environment.earlier_write:
                try:
                    lists: dict[str, Any] = {effect: [entry]}
                    Effects(**lists).check(effect, target)
                except MeshfoldError:
                    continue
                return True
        return False

    def _check_files(self, kind: str, given: Any, servers: list[str]) -> None:
        """Check the secrets and the files of one setting as 0.4 did."""
        for name in _names_in(kind, given):
            if kind == "secret" or self._environment.effects.is_secret(name):
                for server in servers or [""]:
                    self._check("secrets", f"{name}@{server}")
            elif Path(name).parent != self._folder:
                self._check("files", name)

    def _check(self, effect: str, target: str) -> None:
        try:
            self._environment.effects.check(effect, target)
        except EffectDenied:
            raise _denied(effect, target) from None

    def save(self, earlier: Mapping[str, Connection]) -> None:
        """Write the new connections, together with those of an earlier conversion."""
        tables = {
            f"connections.{name}": {"use": connection.use, "write": connection.write, **connection.settings}
            for name, connection in {**earlier, **self._connections}.items()
        }
        if self._connections:
            self._write(FILE, write_toml(tables).lstrip().encode())

    def _write(self, name: str, data: bytes) -> Path:
        self._folder.mkdir(0o700, exist_ok=True)
        sync_path(self._folder.parent)
        write_private(self._folder / name, data)
        return self._folder / name


def _names_in(kind: str, given: Any) -> Iterator[str]:
    """Yield the paths of a valid setting, and its variable as `$NAME`."""
    if kind == "secret":
        yield given["$file"] if "$file" in given else f"${given['$env']}"
    elif kind == "tls":
        yield from given.values()
    elif kind == "path" and isinstance(given, str):
        yield given


def _denied(effect: str, target: str) -> EffectDenied:
    return EffectDenied(
        f"`{effect}` in the table [allow] does not have {target:.300}",
        fix="define a connection with that name in the settings, and restart the node",
        effect=effect,
        target=target,
    )
