"""The schema of a gateway file.

A gateway file is a network file with the additional tables `routes`, `sources` and `sinks`. This module
parses those tables and builds the routes that they declare.
"""

from __future__ import annotations

from pathlib import Path
from types import GenericAlias
from typing import Any, Final, NotRequired, TypedDict, TypeVar, cast

import msgspec

from meshfold_core.actors.files.document import GATEWAY_KEYS, network_of
from meshfold_core.actors.files.syntax import convert, parse, read_file, syntax_of
from meshfold_core.actors.names import unknown
from meshfold_core.actors.ports import schema_of
from meshfold_core.actors.spec import NetworkSpec
from meshfold_core.errors import MeshfoldError, WiringError
from meshfold_core.model.route import Route, route
from meshfold_core.schema import Schema
from meshfold_mesh.connectors.side_routes import Quality, RefusedRecord

__all__ = (
    "GatewayDocument",
    "RouteEntry",
    "SinkEntry",
    "SourceEntry",
    "is_gateway",
    "may_be_gateway",
    "read_document",
)

T = TypeVar("T")

_FIELD_TYPES: Final[dict[str, Any]] = {"float": float, "int": int, "bool": bool, "str": str, "json": Any}
_VALUE_TYPES: Final[dict[str, Any]] = _FIELD_TYPES | {
    "bytes": bytes,
    "quality": Quality,
    "refused": RefusedRecord,
}


class _Entry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class RouteEntry(_Entry, frozen=True, kw_only=True):
    """A durable route of the mesh, with the options of `route`.

    Without `latest`, `retention` is seven days by default.

    :param schema: the name of a type, a table with the type of each field, or a list with the type of its
        items. With `?` after its type or its name, a field may be null or missing
    :param nullable: whether the whole value may be null, as for a Kafka tombstone
    """

    address: str
    schema: str | dict[str, Any] | list[Any]
    nullable: bool = False
    unit: str | None = None
    version: int = 1
    retention: str | None = None
    retention_bytes: int | None = None
    retention_events: int | None = None
    latest: bool = False
    linger: str | float | None = None
    compress: bool = False

    def route(self) -> Route[Any]:
        """Raises `WiringError` or `SchemaMismatch` if it is not valid."""
        return route(
            self.address,
            self._schema(),
            retention="7d" if self.retention is None and not self.latest else self.retention,
            retention_bytes=self.retention_bytes,
            retention_events=self.retention_events,
            latest=self.latest,
            linger=self.linger,
            compress=self.compress,
        )

    def _schema(self) -> Schema[Any]:
        if self.unit is not None:
            if self.schema != "float" or self.nullable:
                raise WiringError("only a float that is not nullable has a unit", item="unit")
            return Schema.float(self.unit, version=self.version)
        if isinstance(self.schema, str) and not self.nullable:
            kind = _type(self.schema, _VALUE_TYPES)
            return schema_of(kind) if self.version == 1 else Schema.of(kind, version=self.version)
        kind = _declared_type(self.schema, "Record")
        return Schema.json(kind | None if self.nullable else kind, version=self.version)


def _declared_type(declared: object, name: str) -> Any:
    match declared:
        case str(word):
            kind = _type(word.removesuffix("?"), _FIELD_TYPES)
            return kind | None if word.endswith("?") else kind
        case [item]:
            return GenericAlias(list, _declared_type(item, name))
        case dict():
            required: dict[str, Any] = {}
            optional: dict[str, Any] = {}
            for index, (field, inner) in enumerate(declared.items()):
                kind = _declared_type(inner, f"{name}_{index}")
                if field.endswith("?") or (isinstance(inner, str) and inner.endswith("?")):
                    optional[field.removesuffix("?")] = NotRequired[kind | None]
                else:
                    required[field] = kind
            return cast("Any", TypedDict)(name, required | optional)
        case _:
            fix = 'write a name such as "float", a table of fields, or a list such as ["float"]'
            raise WiringError(f"{declared!r:.80} is not a type", fix=fix, item="schema")


def _type(word: str, types: dict[str, Any]) -> Any:
    if word not in types:
        raise unknown("type", word, types)
    return types[word]


class SourceEntry(_Entry, frozen=True, kw_only=True):
    """The arguments of `Node.source`.

    `setpoints` is the address of a write binding with the schema of `into`.
    """

    use: str
    into: str
    config: dict[str, Any] = {}
    failover: bool = False
    linger: str | float | None = None
    silent_after: str | float | None = None
    #: false removes the limit, because TOML has no null
    ahead_max: str | float | bool | None = None
    behind_max: str | float | bool | None = None
    ids_max: int | None = None
    setpoints: str | None = None


class SinkEntry(_Entry, frozen=True, kw_only=True):
    """The arguments of `Node.sink`."""

    use: str
    of: str
    config: dict[str, Any] = {}
    #: the number of retries, or the arguments of `Retry`
    retry: int | dict[str, Any] | None = None
    #: `first`, `last`, or a time with its zone, as in ISO 8601
    since: str | None = None
    failover: bool = False
    batch: int | None = None
    linger: str | float | None = None
    timeout: str | float | None = None


class _ConsumerEntry(_Entry, frozen=True):
    retry: int | dict[str, Any] | None = None
    since: str | None = None
    failover: bool = False


class GatewayDocument(msgspec.Struct, frozen=True):
    """A parsed gateway file. Its connections may name routes as well as ports."""

    network: NetworkSpec
    routes: dict[str, RouteEntry]
    sources: dict[str, SourceEntry]
    sinks: dict[str, SinkEntry]
    #: the options of the consumer that runs the actors:
    #: a number of retries or the arguments of `Retry`, where it begins, and its failover
    retry: int | dict[str, Any] | None
    since: str | None
    failover: bool


def is_gateway(file: Path) -> bool:
    """Return whether a network file has routes, sources or sinks.

    Raises `WiringError` if it cannot be read.
    """
    return not parse(read_file(file), syntax_of(file), str(file)).keys().isdisjoint(GATEWAY_KEYS)


def may_be_gateway(file: Path) -> bool:
    """Return whether a file is a gateway, or is so damaged that it may have been one."""
    try:
        read_document(read_file(file), file)
        return is_gateway(file)
    except MeshfoldError:
        return True


def read_document(data: bytes, file: Path) -> GatewayDocument:
    """Read the content of a file. Raises `WiringError` with the place of what is not valid."""
    name = str(file)
    document = parse(data, syntax_of(file), name)

    def entries(key: str, kind: type[T]) -> dict[str, T]:
        table = convert(document.pop(key, {}), dict[str, Any], f"{name}: {key}")
        return {own: convert(entry, kind, f"{name}: {key}.{own:.100}") for own, entry in table.items()}

    routes = entries("routes", RouteEntry)
    sources = entries("sources", SourceEntry)
    sinks = entries("sinks", SinkEntry)
    options = {key: document.pop(key) for key in _ConsumerEntry.__struct_fields__ if key in document}
    consumer = convert(options, _ConsumerEntry, name)
    return GatewayDocument(
        network_of(document, name), routes, sources, sinks, consumer.retry, consumer.since, consumer.failover
    )
