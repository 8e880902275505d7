"""Converts values from the schemas of other nodes to the schema of a local route.

Other nodes identify a schema by its id, and can add its description.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from meshfold_core.errors import SchemaMismatch
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_core.schema.codec import canonical, identity_of
from meshfold_core.schema.compatibility import Convert
from meshfold_core.schema.descriptor import NAME_CHARACTERS_MAX, parse_description

__all__ = ("DESCRIPTION_BYTES_MAX", "Converters", "outline_of", "sent_description")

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


class Converters:
    """A cache of converters. Each description is verified and compared once, and then looked up by id."""

    def __init__(self, route: Route[Any]) -> None:
        self._route = route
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
                del self._known[next(iter(self._known))]
            known = self._known[schema_id] = self._compare(description)
        if isinstance(known, SchemaMismatch):
            raise known.with_traceback(None)
        return known

    def _compare(self, description: bytes) -> Convert | SchemaMismatch:
        try:
            return self._route.schema.converter(description)
        except SchemaMismatch as error:
            what = f"{self._route.text} has values of another schema. {error.what}"
            fields = {"newer": False} | error.fields | {"route": self._route.text}
            return SchemaMismatch(what, fix=error.fix, **fields)


def _describes(description: bytes, schema_id: bytes) -> bool:
    try:
        return identity_of(parse_description(description)) == schema_id
    except SchemaMismatch:
        return False
