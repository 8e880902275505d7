"""Converts values from the schemas of other nodes to the schema of a local route.

Other nodes identify a schema by its id, and can add its description. A frame usually has only the id, because
the description can be larger than the event.
"""

from functools import partial
from typing import Any, Final

from meshfold_core.errors import SchemaMismatch
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_core.schema.changes import compare
from meshfold_core.schema.codec import canonical, identity_of
from meshfold_core.schema.compatibility import Convert
from meshfold_core.schema.descriptor import NAME_CHARACTERS_MAX, parse_description

__all__ = (
    "DESCRIPTION_BYTES_MAX",
    "Converters",
    "converter_of",
    "omitted_fields",
    "outline_of",
    "sent_description",
)

#: A larger description is not sent to other nodes. They can read such a schema only if they declare the same
#: schema or explicitly accept it.
DESCRIPTION_BYTES_MAX: Final = 16 * 1024
#: Maximum number of other schemas that are cached per route.
SCHEMAS_MAX: Final = 64


def sent_description(schema: Schema[Any]) -> bytes:
    """Return the description of a schema for other nodes. It is empty if it is too large."""
    return schema.description if len(schema.description) <= DESCRIPTION_BYTES_MAX else b""


def outline_of(descriptor: dict[str, Any]) -> bytes:
    """Return a description that has only the kind, the name and the version of a schema."""
    name = descriptor["name"][:NAME_CHARACTERS_MAX]
    return canonical({"kind": descriptor["kind"], "name": name, "version": descriptor["version"]})


def omitted_fields(reader: Schema[Any], description: bytes) -> list[str] | None:
    """Return the first few fields that only the described schema has, or None if the rest does not fit.

    :raises SchemaMismatch: if the description is not valid
    """
    changes = compare(reader.descriptor(), parse_description(description), omits_fields=True)
    return None if changes.breaking or changes.renamed else changes.removed


def converter_of(reader: Schema[Any], description: bytes, *, omits_fields: bool) -> Convert:
    """Like `Schema.converter`. With `omits_fields`, further fields are no obstacle, and are omitted."""
    try:
        return reader.converter(description)
    except SchemaMismatch:
        if not (omits_fields and omitted_fields(reader, description)):
            raise
    return partial(reader.adapt, Schema.from_description(description))


class Converters:
    """A cache of converters. Each description is verified and compared once, and then looked up by id.

    :param omits_fields: also convert values with any further fields, by omitting those
    """

    def __init__(self, route: Route[Any], *, omits_fields: bool = False) -> None:
        self._route = route
        self._omits_fields = omits_fields
        self._omitted: dict[bytes, list[str]] = {}
        self._known: dict[bytes, Convert | SchemaMismatch] = {}

    def knows(self, schema_id: bytes) -> bool:
        """Return whether `find` needs no description of this schema."""
        schema = self._route.schema
        return schema_id == schema.id or schema_id in schema.upcasters or schema_id in self._known

    def find(self, schema_id: bytes, description: bytes = b"") -> Convert:
        """Return the function that converts values of a schema to that of the route.

        :raises SchemaMismatch: the same as for `Schema.converter`, or if the schema was never described
        """
        schema = self._route.schema
        if schema_id == schema.id or schema_id in schema.upcasters:
            return partial(schema.upcast, schema_id)
        known = self._known.get(schema_id)
        if known is None:
            if not _describes(description, schema_id):
                raise SchemaMismatch(
                    f"{self._route.text} has values of another schema, whose description is not available",
                    fix="declare the route with that schema, or accept it as an older version",
                    route=self._route.text,
                    expected=schema.name,
                    found=schema_id.hex(),
                    newer=False,
                )
            if len(self._known) >= SCHEMAS_MAX:
                oldest = next(iter(self._known))
                del self._known[oldest]
                self._omitted.pop(oldest, None)
            known = self._known[schema_id] = self._compare(schema_id, description)
        if isinstance(known, SchemaMismatch):
            raise known.with_traceback(None)
        return known

    def omitted(self, schema_id: bytes) -> list[str]:
        """With `omits_fields`, return the first few fields of a schema that the result of `find` omits."""
        return self._omitted.get(schema_id, [])

    def _compare(self, schema_id: bytes, description: bytes) -> Convert | SchemaMismatch:
        schema = self._route.schema
        try:
            if self._omits_fields and (omitted := omitted_fields(schema, description)):
                self._omitted[schema_id] = omitted
            return converter_of(schema, description, omits_fields=self._omits_fields)
        except SchemaMismatch as error:
            what = f"{self._route.text} has values of another schema. {error.what}"
            fields = {"newer": False} | error.fields | {"route": self._route.text}
            return SchemaMismatch(what, fix=error.fix, **fields)


def _describes(description: bytes, schema_id: bytes) -> bool:
    try:
        return identity_of(parse_description(description)) == schema_id
    except SchemaMismatch:
        return False
