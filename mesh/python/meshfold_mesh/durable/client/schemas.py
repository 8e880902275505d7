"""Caches the schema descriptions of stored events.

The voters record a description when a route is declared.
"""

import asyncio
from typing import Any, Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import FrameRejected
from meshfold_core.model.route import Route
from meshfold_mesh.durable.client.writers import PENDING_S
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, SNAPSHOT_SCHEMA
from meshfold_mesh.protocol.store import DURABLE_SCHEMA, SchemaQuery
from meshfold_mesh.rpc.voter_client import TRANSIENT, VoterClient

__all__ = ("SchemaCache",)

#: Maximum number of cached descriptions per node.
DESCRIPTIONS_MAX: Final = 4096


class SchemaCache:
    """Fetches descriptions for all readers of one node."""

    def __init__(self, voters: VoterClient) -> None:
        self._voters = voters
        self._known: BoundedDict[tuple[str, bytes], bytes] = BoundedDict(DESCRIPTIONS_MAX)

    async def describe(self, route: Route[Any], schema_id: bytes) -> bytes:
        """Return the description of a schema of a route, or nothing if the voters have none.

        It waits for them.

        :raises GrantDenied: if this node may not read the route
        """
        if schema_id == route.schema.id:
            return route.schema.description
        if schema_id in (SNAPSHOT_SCHEMA, PROGRESS_SCHEMA):
            return b""
        if (accepted := route.schema.upcasters.get(schema_id)) is not None:
            return accepted.schema.description
        key = route.address, schema_id
        description = self._known.get(key) or await self._query(SchemaQuery(*key))
        if description:
            self._known[key] = description
        return description

    async def _query(self, query: SchemaQuery) -> bytes:
        while True:
            try:
                return (await self._voters.ask(DURABLE_SCHEMA, query)).description
            except (*TRANSIENT, FrameRejected):
                # A forged response says nothing about the schema.
                await asyncio.sleep(PENDING_S)
