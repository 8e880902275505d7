"""Declares durable routes to the voters, and makes the requests that depend on a declaration."""

import asyncio
from typing import Any, Final

from msgspec import structs

from meshfold_consensus import Token
from meshfold_core.errors import WiringError
from meshfold_core.logs import get_logger
from meshfold_core.model.address import Address
from meshfold_core.model.route import Route
from meshfold_mesh.base.converters import outline_of, sent_description
from meshfold_mesh.durable.client.entry_store import EntryStore
from meshfold_mesh.durable.client.store_watches import StoreWatches
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.consumer_names import CHANGELOGS
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.declarations import LookedUpRoute
from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.protocol.store import (
    DURABLE_DECLARE,
    DURABLE_DRY_RUN,
    DURABLE_TRIM,
    DeclareResponse,
    DeclareRoute,
    Retention,
    TrimRequest,
    WantedRetention,
)
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("Declarations", "declaration_of")

#: Maximum number of concurrent declarations. The voters process them sequentially, so more would only time
#: out.
DECLARING_MAX: Final = 16

_log = get_logger("meshfold.mesh")


def _warn_of_other_retention(query: DeclareRoute, declared: DeclareResponse) -> None:
    """Log a warning if the voters keep a route for another time than its writer has declared."""
    kept = declared.retention
    differs = kept is not None and structs.astuple(kept) != structs.astuple(query.retention)
    if kept is not None and differs and not (query.route.startswith(CHANGELOGS) or is_mirror(query.route)):
        _log.warning(
            "%s is retained %s, and not %s; `meshfold route retention` changes that",
            Address.parse(query.route).short,
            kept.text,
            query.retention.text,
        )


def declaration_of(
    route: Route[Any], delivery: str, retention: Retention, token: Token | None, *, must_match: bool = False
) -> DeclareRoute:
    """Return the query that declares a route. See `Declarations.declare`."""
    description = sent_description(route.schema)
    return DeclareRoute(
        route.address,
        delivery,
        WantedRetention(*structs.astuple(retention)),
        description or outline_of(route.schema.descriptor()),
        route.secrecy,
        token="" if token is None else str(token),
        proof=b"" if token is None else token.proof,
        large_schema_id=None if description else route.schema.id,
        must_match=must_match or isinstance(route, LookedUpRoute),
        lazy_bytes=route.lazy_bytes,
    )


class Declarations:
    """The routes that one node has declared in this run."""

    def __init__(
        self,
        me: ThisNode,
        connection: BrokerConnection,
        voters: VoterClient,
        store: EntryStore,
        watch: StoreWatches,
    ) -> None:
        self._me = me
        self._connection = connection
        self._voters = voters
        self._store = store
        self._watch = watch
        self._declaring = asyncio.Semaphore(DECLARING_MAX)
        #: The last `durable_declare` request of each route, and its response.
        self._declared: dict[str, tuple[DeclareRoute, DeclareResponse]] = {}
        #: the addresses of the routes on which this run uses `node.bridge.append`
        self.appended: set[str] = set()

    async def declare(
        self,
        route: Route[Any],
        delivery: str,
        retention: Retention,
        token: Token | None = None,
        *,
        must_match: bool = False,
    ) -> DeclareResponse:
        """Declare to the voters that this node stores a route, and with which retention.

        A declaration never shortens its retention.

        :param must_match: whether to leave an existing declaration as it is, even if this node may change it
        :raises GrantDenied: if this node holds no grant with OWN on the route
        :raises ConfigError: if the server has no JetStream
        :raises StoreUnavailable: if it cannot create the stream
        :raises WiringError: if its storage, secrecy or election conflicts with the declaration of the voters
        :raises SchemaMismatch: if its schema does, or is not compatible with an earlier one of its version
        :raises Fenced: if a writer has presented a newer token
        :raises TooLarge: if the records of this member would exceed its quota at the voters
        :raises TransportTimeout, NoQuorum: if the voters or the broker do not respond
        """
        await self._connection.wait_for_login()
        query = declaration_of(route, delivery, retention, token, must_match=must_match)
        appends = route.address in self.appended
        return await self.send(structs.replace(query, appends=appends, membership=self._me.membership))

    async def dry_run(self, route: Route[Any], delivery: str, retention: Retention) -> None:
        """Raise the error that `declare` would raise, and change nothing."""
        await self._voters.ask(DURABLE_DRY_RUN, declaration_of(route, delivery, retention, None))

    async def send(self, query: DeclareRoute) -> DeclareResponse:
        """Send a declaration. It raises the errors of `declare`."""
        async with self._declaring:
            declared = await self._voters.ask(DURABLE_DECLARE, query)
        if declared.quota is not None:
            self._store.quota_tracker(query.route).learn(declared.quota)
        if query.route not in self._declared and not query.must_match:
            _warn_of_other_retention(query, declared)
        self._declared[query.route] = structs.replace(query, must_match=True), declared
        self._watch.declared(declared.generation)
        return declared

    def has(self, route: Route[Any]) -> bool:
        """Return whether this run has declared a route with its schema."""
        declaration = self._declared.get(route.address)
        return declaration is not None and declaration[1].schema_id == route.schema.id

    def last(self, route: Route[Any]) -> tuple[DeclareRoute, DeclareResponse]:
        """Return the last declaration of a route, and its response. Raise `WiringError` if there is none."""
        if route.address not in self._declared:
            raise WiringError(f"{route.text} is not declared", fix="call declare first", item=route.text)
        return self._declared[route.address]

    async def generation(self, route: Route[Any]) -> str:
        """Return a string that changes when the voters find that the broker has lost data.

        The route must be a changelog, or declared. It raises the errors of `VoterClient.ask`.
        """
        declared = self._declared.get(route.address)
        return (
            await self._watch.current(route.address, declared[1].generation if declared else "")
        ).generation

    async def trim(
        self,
        route: Route[Any],
        before_seq: int,
        generation: str | None = None,
        mark: int = 0,
        *,
        stored_ns: int = 0,
        key_epochs: tuple[int, ...] = (),
    ) -> bool:
        """Remove the entries of a `latest` route or a changelog before a number. See `TrimRequest`.

        Return False, and remove none, if the broker has lost data.

        :param generation: the one that the number is from; None takes that of the last declaration
        :param mark: see `RouteState.mark`
        :raises MeshfoldError: the same as for `declare`
        """
        query, declared = self.last(route)
        trim = TrimRequest(
            route.address, before_seq, generation or declared.generation, mark, stored_ns, key_epochs
        )
        done = (await self._voters.ask(DURABLE_TRIM, trim)).done
        if not done:
            await self.send(query)
        return done
