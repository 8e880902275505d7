"""The declaration of a durable route without Python types, in a gateway file or an HTTP request."""

from __future__ import annotations

from types import GenericAlias
from typing import Any, Final, NotRequired, TypedDict, cast

import msgspec

from meshfold_actors.names import unknown
from meshfold_actors.ports import schema_of
from meshfold_core.errors import WiringError
from meshfold_core.model.route import Route, route
from meshfold_core.schema import Schema
from meshfold_mesh.connectors.followed_schema import SchemalessRoute
from meshfold_mesh.connectors.side_routes import Quality, RefusedRecord

__all__ = ("RouteEntry",)

_FIELD_TYPES: Final[dict[str, Any]] = {"float": float, "int": int, "bool": bool, "str": str, "json": Any}
_VALUE_TYPES: Final[dict[str, Any]] = _FIELD_TYPES | {
    "bytes": bytes,
    "quality": Quality,
    "refused": RefusedRecord,
}


class RouteEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A durable route of the mesh, with the options of `route`.

    Without `latest`, `retention` is seven days by default.

    :param address: `OWNER/FAMILY/STREAM`, followed by `@SITE` or `@*` to read it from linked sites
    :param schema: the name of a type, a table with the type of each field, or a list with the type of its
        items. With `?` after its type or its name, a field may be null or missing. Without it,
        only a sink can read the route, and takes the schema from its declaration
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
    compress: bool = False
    local: bool = False
    max_age: str | float | None = None

    def route(self) -> Route[Any]:
        """Raises `WiringError` or `SchemaMismatch` if it is not valid."""
        path, is_remote, site = self.address.partition("@")
        declared = route(
            path,
            self._schema(),
            retention="7d" if self.retention is None and not self.latest else self.retention,
            retention_bytes=self.retention_bytes,
            retention_events=self.retention_events,
            latest=self.latest,
            linger=self.linger,
            compress=self.compress,
            local=self.local,
            max_age=self.max_age,
        )
        if is_remote:
            declared = declared.at_site(site)
        return SchemalessRoute.like(declared) if self.schema is None else declared

    def _schema(self) -> Schema[Any]:
        if self.schema is None:
            if self.nullable or self.local or self.unit is not None or self.version != 1:
                raise WiringError("`nullable`, `unit`, `version` and `local` need a `schema`", item="schema")
            return Schema.bytes()
        if self.unit is not None:
            if self.schema != "float" or self.nullable:
                raise WiringError("only a float that is not nullable has a unit", item="unit")
            return Schema.float(self.unit, version=self.version)
        if isinstance(self.schema, str) and not self.nullable:
            kind = _type(self.schema, _VALUE_TYPES)
            return schema_of(kind) if self.version == 1 else Schema.of(kind, version=self.version)
        try:
            kind = _declared_type(self.schema, "Record")
            return Schema.json(kind | None if self.nullable else kind, version=self.version)
        except RecursionError:
            fix = "use the type `json` for its inner parts"
            raise WiringError("the schema is nested too deeply", fix=fix, item="schema") from None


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
