"""The schema of a gateway file.

A gateway file is a network file with the additional tables `routes`, `sources`, `sinks` and `api`. This
module parses those tables.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from meshfold_actors.files.document import GATEWAY_KEYS, network_of
from meshfold_actors.files.syntax import convert, parse, read_file, syntax_of
from meshfold_actors.spec import NetworkSpec
from meshfold_connectors.gateway.variables import substituted
from meshfold_connectors.route_entry import RouteEntry
from meshfold_core.errors import MeshfoldError

__all__ = (
    "GatewayDocument",
    "SinkEntry",
    "SourceEntry",
    "is_gateway",
    "may_be_gateway",
    "read_document",
)


class _Entry(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class SetpointsFrom(_Entry, frozen=True):
    """The route whose events become setpoints, and the age from which an event is no longer written."""

    route: str
    max_age: str | float


class SourceEntry(_Entry, frozen=True, kw_only=True):
    """The arguments of `Node.source`.

    `setpoints` is the address of a write binding with the schema of `into`.
    """

    use: str
    into: str
    #: the name of a connection in the settings of the machine
    connection: str | None = None
    config: dict[str, Any] = {}
    failover: bool = False
    linger: str | float | None = None
    silent_after: str | float | None = None
    #: false removes the limit, because TOML has no null
    ahead_max: str | float | bool | None = None
    behind_max: str | float | bool | None = None
    ids_max: int | None = None
    max_age: str | float | None = None
    setpoints: str | None = None
    setpoints_from: SetpointsFrom | None = None


class SinkEntry(_Entry, frozen=True, kw_only=True):
    """The arguments of `Node.sink`."""

    use: str
    of: str
    connection: str | None = None
    config: dict[str, Any] = {}
    #: the number of retries, or the arguments of `Retry`
    retry: int | dict[str, Any] | None = None
    #: `first`, `last`, or a time with its zone, as in ISO 8601
    since: str | None = None
    failover: bool = False
    batch: int | None = None
    linger: str | float | None = None
    timeout: str | float | None = None
    corrections: bool | None = None
    #: whether its messages may return to it through a source of the file
    allow_loop: bool = False


class _ConsumerEntry(_Entry, frozen=True):
    retry: int | dict[str, Any] | None = None
    since: str | None = None
    failover: bool = False
    closed_after: str | None = None


class GatewayDocument(msgspec.Struct, frozen=True):
    """A parsed gateway file. Its connections may name routes as well as ports."""

    network: NetworkSpec
    routes: dict[str, RouteEntry]
    sources: dict[str, SourceEntry]
    sinks: dict[str, SinkEntry]
    #: the options of the consumer that runs the actors:
    #: a number of retries or the arguments of `Retry`, where it begins, its failover, and when results close
    retry: int | dict[str, Any] | None
    since: str | None
    failover: bool
    closed_after: str | None
    #: the arguments of `HttpApi`, and optionally `connection`
    api: dict[str, Any] | None

    @property
    def written(self) -> set[str]:
        """The names of the routes and ports into which its sources and connections lead."""
        return {own.into for own in self.sources.values()} | {link.sink for link in self.network.connections}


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


def read_document(
    data: bytes, file: Path, node: str = "", variables: Mapping[str, object] | None = None
) -> GatewayDocument:
    """Read the content of a file. Raises `WiringError` with the place of what is not valid.

    :param variables: None leaves `{self}` and the variables as they are written
    """
    name = str(file)
    document = parse(data, syntax_of(file), name)
    if variables is not None:
        document = substituted(document, name, node, variables)

    def entries[T](key: str, kind: type[T]) -> dict[str, T]:
        table = convert(document.pop(key, {}), dict[str, Any], f"{name}: {key}")
        return {own: convert(entry, kind, f"{name}: {key}.{own:.100}") for own, entry in table.items()}

    routes = entries("routes", RouteEntry)
    sources = entries("sources", SourceEntry)
    sinks = entries("sinks", SinkEntry)
    api = convert(document.pop("api"), dict[str, Any], f"{name}: api") if "api" in document else None
    options = {key: document.pop(key) for key in _ConsumerEntry.__struct_fields__ if key in document}
    consumer = convert(options, _ConsumerEntry, name)
    return GatewayDocument(
        network_of(document, name),
        routes,
        sources,
        sinks,
        consumer.retry,
        consumer.since,
        consumer.failover,
        consumer.closed_after,
        api,
    )
