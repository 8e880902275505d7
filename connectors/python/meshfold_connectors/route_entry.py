"""The declaration of a durable route without Python types, in a gateway file or an HTTP request."""

from typing import Any

import msgspec

from meshfold_core.errors import WiringError
from meshfold_core.model.route import Route, route
from meshfold_core.schema import Schema
from meshfold_mesh.connectors.followed_schema import DEFAULT_RETENTION, SchemalessRoute
from meshfold_mesh.connectors.schema_notation import schema_from
from meshfold_mesh.protocol.declarations import SchemaNotation

__all__ = ("RouteEntry",)


class RouteEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A durable route of the mesh, with the options of `route`.

    Without `latest`, `retention` is seven days by default.

    :param address: `OWNER/FAMILY/STREAM`, followed by `@SITE` or `@*` to read it from linked sites
    :param schema: the name of a type, a table with the type of each field, or a list with the type of its
        items. With `?` after its type or its name, a field may be null or missing. Without it,
        only a sink can read the route, and takes the schema from its declaration or, with placeholders,
        from the gateway files of the rules
    :param nullable: whether the whole value may be null, as for a Kafka tombstone
    """

    address: str
    schema: str | dict[str, Any] | list[Any] | None = None
    nullable: bool = False
    unit: str | None = None
    version: int = 1
    retention: str | None = None
    retention_bytes: int | None = None
    retention_events: int | None = None
    latest: bool = False
    linger: str | float | None = None
    compress: bool | None = None
    local: bool = False
    max_age: str | float | None = None
    lazy_bytes: int | None = None

    def route(self) -> Route[Any]:
        """Raises `WiringError` or `SchemaMismatch` if it is not valid."""
        path, is_remote, site = self.address.partition("@")
        declared = route(
            path,
            self._schema(),
            retention=DEFAULT_RETENTION if self.retention is None and not self.latest else self.retention,
            retention_bytes=self.retention_bytes,
            retention_events=self.retention_events,
            latest=self.latest,
            linger=self.linger,
            compress=self.compress,
            local=self.local,
            max_age=self.max_age,
            lazy_bytes=self.lazy_bytes,
        )
        if is_remote:
            declared = declared.at_site(site)
        return SchemalessRoute.like(declared) if self.schema is None else declared

    def _schema(self) -> Schema[Any]:
        if self.schema is None:
            if self.nullable or self.local or self.unit is not None or self.version != 1:
                raise WiringError("`nullable`, `unit`, `version` and `local` need a `schema`", item="schema")
            return Schema.bytes()
        return schema_from(SchemaNotation(self.schema, self.nullable, self.unit, self.version))
