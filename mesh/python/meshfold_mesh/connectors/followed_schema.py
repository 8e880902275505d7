"""The schema of a sink that has none of its own: that of the route's declaration, with all added fields.

Each route that matches placeholders has its own declaration, and any of their writers may be hostile. So a
single one can only add a limited number of fields. Every other change needs the declaration of most matches.
"""

from __future__ import annotations

import asyncio
import math
from typing import Any, Final

from meshfold_core.errors import MeshfoldError, SchemaMismatch
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_core.schema.changes import compare
from meshfold_core.schema.codec import CODEC_ERRORS
from meshfold_core.schema.descriptor import parse_description, read_descriptor
from meshfold_core.schema.json_codec import validated_json
from meshfold_core.schema.json_union import with_fields_of
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.protocol.declarations import DECLARATION_FIND, FindDeclaration

__all__ = ("FollowedSchema", "SchemalessRoute", "reads_all_of")

#: The most fields that are added to those of the declaration.
ADDED_FIELDS_MAX: Final = 64
#: The longest name of such a field. Databases limit the names of columns.
NAME_BYTES_MAX: Final = 63
#: Seconds between two lookups of a declaration that is missing, or that does not fit a schema.
LOOKUP_S: Final = 2.0
#: The schemas of batches for which the decision is remembered.
SCHEMAS_MAX: Final = 256
#: A field with such a name would take the column of the event's own attribute.
_ATTRIBUTES: Final = frozenset(["device", "id", "key", "provisional", "result_id", "state_partial", "time"])
_UNUSABLE: Final[tuple[type[BaseException], ...]] = (SchemaMismatch, *CODEC_ERRORS)


class SchemalessRoute(Route[Any]):
    """The input of a sink that takes its schema from the declaration. Its own `schema` has no meaning."""

    @classmethod
    def like(cls, route: Route[Any]) -> SchemalessRoute:
        """Return one with the address and the options of a route."""
        return cls(route.addr, route.schema, route.secrecy, route.shreddable, route._declared)  # pyright: ignore[reportPrivateUsage]


def reads_all_of(reader: Schema[Any], writer: Schema[Any]) -> bool:
    """Return whether a schema reads the values of another one, and loses no field."""
    changes = compare(reader.descriptor(), writer.descriptor())
    return not (changes.obstacles or changes.removed)


def _schema_of(descriptor: dict[str, Any]) -> Schema[Any]:
    arguments = read_descriptor(descriptor)
    if arguments["kind"] == "json":
        arguments["codec"] = validated_json(descriptor.get("shape", {}))
    return Schema(**arguments)


def _is_plain(name: str) -> bool:
    is_attribute = name.rpartition("event_")[2] in _ATTRIBUTES
    return name.isprintable() and 0 < len(name.encode()) <= NAME_BYTES_MAX and not is_attribute


class FollowedSchema:
    """The schema of one sink. It outlives the runs of that sink."""

    def __init__(self, sink: str, route: Route[Any]) -> None:
        self._sink = sink
        self._given = route
        #: The input with the current schema. None until the declaration is found.
        self.route: Route[Any] | None = None
        self._declared_id = b""
        self._added = 0
        #: by the id of a schema: until when it needs no change, by the clock of the event loop
        self._settled: dict[bytes, float] = {}

    async def find(self, context: RunContext) -> Route[Any]:
        """Return the input with its schema. Report a warning while the route has no declaration."""
        if self.route is None:
            declared = await self._look_up(context)
            self._declared_id = declared.id
            return self._use(declared, 0)
        return self.route

    def _use(self, schema: Schema[Any], added: int) -> Route[Any]:
        given = self._given
        self.route = Route(given.addr, schema, given.secrecy, given.shreddable, given._declared)  # pyright: ignore[reportPrivateUsage]
        self._added = added
        self._settled.clear()
        return self.route

    async def _look_up(self, context: RunContext) -> Schema[Any]:
        problems = context.diagnostics.problems
        subject = f"schema of the sink {self._sink}"
        try:
            while True:
                why = "no node has declared that route"
                try:
                    response = await context.voters.ask(
                        DECLARATION_FIND, FindDeclaration(self._given.address)
                    )
                    if response.declared is not None:
                        return response.declared.route(_schema_of).schema
                except MeshfoldError as error:
                    why = error.what
                problems.report(
                    subject,
                    f"the sink {self._sink} waits for the schema of {self._given.text}: {why}",
                    fix="compare the address with `meshfold route ls`, or start a producer",
                    severity="warning",
                )
                await asyncio.sleep(LOOKUP_S)
        finally:
            problems.clear(subject)

    async def follow(self, context: RunContext, batch: Batch) -> bool:
        """Change the schema if the batch needs that, and return whether it has changed.

        A batch that no allowed schema reads is left to the usual handling of incompatible events.
        """
        assert self.route is not None
        current = self.route.schema
        now_s = context.scope.loop.time()
        if batch.schema_id == current.id or now_s < self._settled.get(batch.schema_id, -math.inf):
            return False
        if len(self._settled) >= SCHEMAS_MAX:
            self._settled.clear()
        try:
            written = _schema_of(parse_description(batch.description))
        except SchemaMismatch:
            return False
        if reads_all_of(current, written):
            self._settled[batch.schema_id] = math.inf
            return False
        if self._extend(current, self._added, written):
            return True
        if not self._given.placeholders:
            self._use(written, 0)
            return True
        declared = await self._look_up(context)
        if declared.id != self._declared_id and self._extend(declared, 0, written):
            self._declared_id = declared.id
            context.scope.clear("fields")
            return True
        self._settled[batch.schema_id] = now_s + LOOKUP_S
        if not compare(current.descriptor(), written.descriptor()).obstacles:
            context.scope.report(
                "fields",
                f"the sink {self._sink} omits fields of {batch.route.text}: most routes of {self._given.text}"
                f" lack them, and they have reserved or long names, or are more than {ADDED_FIELDS_MAX}."
                " Give the route of the sink a schema that has them",
            )
        return False

    def _extend(self, schema: Schema[Any], added: int, written: Schema[Any]) -> bool:
        """Use a schema with the further fields of another one, if that reads it and is within the limits."""
        names: list[str] = []
        if not reads_all_of(schema, written):
            if not schema.kind == written.kind == "json":
                return False
            descriptor = schema.descriptor()
            try:
                shape, names = with_fields_of(
                    descriptor.get("shape", {}), written.descriptor().get("shape", {})
                )
                schema = _schema_of(descriptor | {"shape": shape})
            except _UNUSABLE:
                return False
        added += len(names)
        if added > ADDED_FIELDS_MAX or not all(map(_is_plain, names)) or not reads_all_of(schema, written):
            return False
        self._use(schema, added)
        return True
