"""The schema of a sink that has none of its own.

The sink of one route follows the schema of that route's writer. The sink of a fleet takes its schema from the
gateway files of the rules, so nothing that a device sends or declares can change it.
"""

import asyncio
import math
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.errors import MeshfoldError, SchemaMismatch, WiringError
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_core.schema.changes import compare
from meshfold_core.schema.codec import identity_of
from meshfold_core.schema.descriptor import parse_description, read_descriptor
from meshfold_core.schema.json_codec import validated_json
from meshfold_mesh.base.converters import omitted_fields
from meshfold_mesh.connectors.schema_notation import schema_from
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.protocol.declarations import DECLARATION_FIND, FindDeclaration, FoundDeclaration

if TYPE_CHECKING:
    # Every node imports this module, and most of the consumers would follow.
    from meshfold_mesh.consumers.runner import RunContext

__all__ = ("DEFAULT_RETENTION", "FollowedSchema", "SchemalessRoute", "reads_all_of")

#: The retention of a route in a gateway file that states none.
DEFAULT_RETENTION: Final = "7d"
#: Seconds between two lookups of a schema that is missing, and between two that one device or schema causes.
LOOKUP_S: Final = 2.0
#: The schemas and routes of batches that are remembered.
REMEMBERED_MAX: Final = 4096


class SchemalessRoute(Route[Any]):
    """The input of a sink that has no schema of its own. Its own `schema` has no meaning."""

    @classmethod
    def like(cls, route: Route[Any]) -> SchemalessRoute:
        """Return one with the address and the options of a route."""
        return cls(route.addr, route.schema, route.secrecy, route._declared)  # pyright: ignore[reportPrivateUsage]


def reads_all_of(reader: Schema[Any], writer: Schema[Any]) -> bool:
    """Return whether a schema reads the values of another one, and loses no field."""
    return _reads_all_of(reader, writer.descriptor())


def _reads_all_of(reader: Schema[Any], written: dict[str, Any]) -> bool:
    changes = compare(reader.descriptor(), written)
    return not (changes.obstacles or changes.removed)


def _schema_of(descriptor: dict[str, Any]) -> Schema[Any]:
    arguments = read_descriptor(descriptor)
    if arguments["kind"] == "json":
        arguments["codec"] = validated_json(descriptor.get("shape", {}))
    return Schema(**arguments)


def _widest(lookup: FoundDeclaration) -> Schema[Any]:
    """Return the schema of the gateway files that reads those of all the others.

    :raises WiringError, SchemaMismatch: if there is none, or one is not valid
    """
    schemas = [schema_from(notation) for _, notation in lookup.in_gateway_files]
    for schema in schemas:
        if all(reads_all_of(schema, other) for other in schemas):
            return schema
    paths = " and ".join(dict.fromkeys(path for path, _ in lookup.in_gateway_files))
    raise WiringError(
        f"the schemas in {paths} conflict" if paths else "no gateway file of the rules publishes on it",
        item="schema",
    )


class FollowedSchema:
    """The schema of one sink. It outlives the runs of that sink."""

    def __init__(self, sink: str, route: Route[Any]) -> None:
        self._sink = sink
        self._given = route
        self._subject = f"schema of the sink {sink}"
        #: The input with the current schema. None until one is found.
        self.route: Route[Any] | None = None
        #: the result of the last lookup for a batch of a fleet
        self._in_rules: Schema[Any] | None = None
        #: the ids of the schemas that the current one reads without omitting a field
        self._readable: set[bytes] = set()
        #: when a schema or a route has last caused a lookup, by the clock of the event loop
        self._looked_up_s: dict[bytes | str, float] = {}

    async def find(self, context: RunContext) -> Route[Any]:
        """Return the input with its schema. Report a problem while there is none."""
        if self.route is not None:
            return self.route
        try:
            while True:
                if (schema := await self._look_up(context)) is not None:
                    return self._use(schema)
                await asyncio.sleep(LOOKUP_S)
        finally:
            context.diagnostics.problems.clear(self._subject)

    def _use(self, schema: Schema[Any]) -> Route[Any]:
        given = self._given
        self.route = Route(given.addr, schema, given.secrecy, given._declared)  # pyright: ignore[reportPrivateUsage]
        self._forget()
        return self.route

    def _forget(self) -> None:
        self._readable.clear()
        self._looked_up_s.clear()

    async def _look_up(self, context: RunContext) -> Schema[Any] | None:
        """Return the schema, or report why there is none."""
        lookup = await self._ask(context)
        try:
            if self._given.placeholders:
                return _widest(lookup)
            if lookup.declared is not None:
                return lookup.declared.route(_schema_of).schema
            why = "no node has declared that route"
        except MeshfoldError as error:
            why = error.what
        if self._given.placeholders:
            context.diagnostics.problems.report(
                self._subject,
                f"the sink {self._sink} is rejected, because {self._given.text} has no schema: {why}",
                fix="add `schema` to the route in the gateway file of the sink",
            )
        else:
            self._warn(context, why, "compare the address with `meshfold route ls`, or start a producer")
        return None

    async def _ask(self, context: RunContext) -> FoundDeclaration:
        query = FindDeclaration(self._given.address, of_gateway_files=bool(self._given.placeholders))
        while True:
            try:
                return await context.voters.ask(DECLARATION_FIND, query)
            except MeshfoldError as error:
                self._warn(context, error.what, error.fix)
            await asyncio.sleep(LOOKUP_S)

    def _warn(self, context: RunContext, why: str, fix: str) -> None:
        text = f"the sink {self._sink} waits for the schema of {self._given.text}: {why}"
        context.diagnostics.problems.report(self._subject, text, fix=fix, severity="warning")

    async def follow(self, context: RunContext, batch: Batch) -> bool:
        """Change the schema if the batch needs that, and return whether it has changed.

        A batch that the schema does not read is left to the usual handling of incompatible events.
        """
        assert self.route is not None
        current = self.route.schema
        if batch.schema_id == current.id or batch.schema_id in self._readable:
            return False
        now_s = context.scope.loop.time()
        causes = batch.schema_id, batch.route.address
        is_recent = any(now_s < self._looked_up_s.get(cause, -math.inf) + LOOKUP_S for cause in causes)
        if is_recent and (self._in_rules is None or self._in_rules.id == current.id):
            return False
        if len(self._readable) + len(self._looked_up_s) >= REMEMBERED_MAX:
            self._forget()
        try:
            written = parse_description(batch.description)
            if _reads_all_of(current, written):
                # Not the id of the batch, which its producer may have taken from another schema.
                self._readable.add(identity_of(written))
                return False
            if not self._given.placeholders:
                self._use(_schema_of(written))
                return True
        except SchemaMismatch:
            return False
        if not is_recent:
            self._in_rules = await self._of_rules(context)
            self._looked_up_s |= dict.fromkeys(causes, context.scope.loop.time())
        schema = self._in_rules
        # The devices may have rejected the revision, so it applies only once it fits an event.
        if schema is None or schema.id == current.id or omitted_fields(schema, batch.description) is None:
            return False
        self._use(schema)
        return True

    async def _of_rules(self, context: RunContext) -> Schema[Any] | None:
        try:
            return _widest(await self._ask(context))
        except MeshfoldError:
            return None
        finally:
            context.diagnostics.problems.clear(self._subject)
