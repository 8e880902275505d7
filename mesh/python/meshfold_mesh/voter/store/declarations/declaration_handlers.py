"""Serves the declarations of live routes, and the lookups of all declarations."""

import asyncio
import heapq
from collections.abc import Iterable
from functools import cached_property
from typing import Final

from msgspec import structs

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.concurrency.fair_semaphore import FairSemaphore
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import FrameRejected, MeshfoldError, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.schema.descriptor import parse_description
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.protocol.declarations import (
    DECLARATION_FIND,
    DECLARATION_LIST,
    DECLARE_LIVE,
    PAGE_BYTES,
    DeclarationPage,
    DeclaredRoute,
    DeclareLive,
    FindDeclaration,
    FoundDeclaration,
    ListDeclarations,
    LiveRejections,
    LiveRoute,
    Storage,
)
from meshfold_mesh.protocol.latest_routes import HISTORY_AND_LATEST
from meshfold_mesh.protocol.paging import PAGE_ROUTES_MAX
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.protocol.store import DeclareRoute, WantedRetention
from meshfold_mesh.rpc.access_checks import visible_patterns
from meshfold_mesh.rpc.request_work import RequestWork, work_of
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.state.link_registry import LinkRegistry
from meshfold_mesh.voter.store.catalog.record_quotas import RecordQuotas
from meshfold_mesh.voter.store.catalog.store_catalog import LIVE, ROUTE_RECORD, RouteRecord, StoreCatalog
from meshfold_mesh.voter.store.consumers.consumer_inputs import ConsumerInputs
from meshfold_mesh.voter.store.declarations.declaration_rules import DeclarationRules
from meshfold_mesh.voter.store.declarations.expected_routes import is_expected
from meshfold_security import GrantStore, Identity
from meshfold_security.capability import pattern_overlap

__all__ = ("DeclarationHandlers",)

#: The work units for each route that is declared, and for each that is listed or compared.
DECLARE_WORK: Final = 200
LIST_WORK: Final = 20
#: The matches of a route with placeholders whose declarations are compared.
COMPARED_MAX: Final = 256
#: The maximum characters of the reason for a rejection.
REASON_CHARACTERS_MAX: Final = 800
_STORAGE: Final[dict[str, Storage]] = {"latest": "latest", HISTORY_AND_LATEST: "history_and_latest"}


class DeclarationHandlers:
    """The declarations on one voter. None of these queries needs the broker's store."""

    def __init__(
        self,
        *,
        book: GrantStore,
        directory: Directory,
        handlers: Handlers,
        log: RaftLog,
        catalog: StoreCatalog,
        quotas: RecordQuotas,
        request_work: RequestWork,
    ) -> None:
        self._book = book
        self._directory = directory
        self._log = log
        self._catalog = catalog
        self._quotas = quotas
        self._request_work = request_work
        self.rules = DeclarationRules(book, catalog, request_work)
        #: held from reading a record until its successor is saved
        self.changing = asyncio.Lock()
        self._turns = FairSemaphore(1, slots_per_party=1)
        handlers.serve(DECLARE_LIVE, self.declare_live)
        handlers.serve(DECLARATION_FIND, self.find)
        handlers.serve(DECLARATION_LIST, self.page)

    @cached_property
    def _inputs(self) -> ConsumerInputs:
        return ConsumerInputs(self._log)

    async def declare_live(self, sender: Identity, query: DeclareLive) -> LiveRejections:
        """Handle `declare_live`. Only the records that differ are written, and all of them together."""
        if any(route.description >= len(query.descriptions) for route in query.routes):
            raise FrameRejected("format", "a route refers to a description that the request lacks")
        work = DECLARE_WORK * len(query.routes) + sum(map(work_of, query.descriptions))
        await self._request_work.acquire(sender, work)
        reasons: dict[str, str] = {}
        postponed: list[str] = []

        async def declare(route: LiveRoute) -> None:
            try:
                # Validating a new schema is charged afterwards, and one page can name it for each route.
                if self._request_work.is_exhausted(sender):
                    postponed.append(route.route)
                    return
                await self._declare(sender, route, query.descriptions[route.description])
            except MeshfoldError as error:
                if error.retryable:
                    raise
                reasons[route.route] = str(error)[:REASON_CHARACTERS_MAX]

        async with self._turns.slot(member_of(sender.name)), self.changing:
            await self._catalog.lead()
            await all_of(map(declare, {route.route: route for route in query.routes}.values()))
        return LiveRejections(reasons, postponed)

    async def _declare(self, sender: Identity, route: LiveRoute, description: bytes) -> None:
        address = Address.parse(route.route)
        if address.placeholders or address.site is not None or address.text != route.route:
            raise WiringError(f"{address.short} cannot be published as a live route", item=address.short)
        self._book.require(sender.tag, Action.OWN, address)
        query = DeclareRoute(
            route.route,
            LIVE,
            WantedRetention(),
            description,
            route.secrecy,
            large_schema_id=route.large_schema_id,
            must_match=route.must_match,
            lazy_bytes=route.lazy_bytes,
        )
        known = self._catalog.declaration(route.route)
        record = self.rules.record(sender, address, query, known)
        if record != known:
            with self._quotas.reserved((f"route/{route.route}", ROUTE_RECORD.encode(record))):
                await self._catalog.put_route(route.route, record)

    async def remove_live(self, address: Address) -> bool:
        """Remove the declaration of a live route. Return False if the route has no such declaration."""
        async with self.changing:
            record = self._catalog.declaration(address.text)
            if record is None or record.delivery != LIVE:
                return False
            await self._catalog.remove(address.text)
            return True

    async def find(self, sender: Identity, query: FindDeclaration) -> FoundDeclaration:
        """Handle `declaration_find`."""
        address = Address.parse(query.route)
        await self._catalog.lead()
        if query.of_gateway_files:
            return FoundDeclaration(None, in_gateway_files=self._catalog.rules.gateway_schemas.of(address))
        lookup = await self._find(sender, address)
        if lookup.declared is not None or not query.with_rules:
            return lookup
        return structs.replace(lookup, is_expected=await self._is_expected(sender, address))

    async def _is_expected(self, sender: Identity, address: Address) -> bool:
        rules = self._catalog.rules.current
        await self._request_work.throttle(
            sender, LIST_WORK * sum(len(role.permissions) for role in rules.roles)
        )
        visible = visible_patterns(self._book, sender)

        def declared(pattern: str) -> set[str]:
            # The response must not depend on routes that the sender may not see.
            allowed = {overlap for own in visible if (overlap := pattern_overlap(own, pattern))}
            matches = set[str]().union(*map(self._catalog.declared.matching, allowed))
            self._request_work.add(sender, len(matches) + LIST_WORK * min(len(matches), COMPARED_MAX))
            return matches

        return is_expected(address, rules, LinkRegistry(self._log), declared)

    async def _find(self, sender: Identity, address: Address) -> FoundDeclaration:
        if address.placeholders:
            return FoundDeclaration(await self._of_matches(sender, address))
        if (record := self._catalog.declaration(address.text)) is None:
            # The writer of a live route does not wait until its declaration is saved.
            async with self.changing:
                record = self._catalog.declaration(address.text)
        is_stored = record is not None and record.delivery != LIVE
        return FoundDeclaration(
            None if record is None else _declared(address.text, record, is_listed=False),
            "" if is_stored else self._inputs.consumer_of(address),
        )

    async def _of_matches(self, sender: Identity, address: Address) -> DeclaredRoute | None:
        matches = self._catalog.index.matching(address.pattern) or self._catalog.declared.matching(
            address.pattern
        )
        await self._request_work.throttle(sender, len(matches) + LIST_WORK * min(len(matches), COMPARED_MAX))
        # A device that changes or adds a declaration cannot displace those of the others.
        oldest = heapq.nsmallest(
            COMPARED_MAX, matches, key=lambda text: (self._catalog.changed_at(text), text)
        )
        records = sorted(
            (record for _, record in self._records(oldest)), key=lambda own: own.delivery == "latest"
        )
        if not records:
            return None
        revoked = self._book.policy.revoked
        chosen = next((own for own in records if self._directory.by_name(own.author, revoked)), records[0])
        # One device must not weaken the secrecy with which the others are read.
        if chosen.secrecy == "group" or any(record.secrecy != chosen.secrecy for record in records):
            chosen = structs.replace(chosen, secrecy="sealed")
        return _declared(address.text, chosen, is_listed=False)

    def _records(self, addresses: Iterable[str]) -> Iterable[tuple[str, RouteRecord]]:
        return ((text, record) for text in addresses if (record := self._catalog.declaration(text)))

    async def page(self, sender: Identity, query: ListDeclarations) -> DeclarationPage:
        """Handle `declaration_list`. It omits the checkpoints of consumers."""
        index = self._catalog.declared
        matches = index.matching(query.pattern) & set[str]().union(
            *map(index.matching, visible_patterns(self._book, sender))
        )
        matches -= index.matching("state.internal.consumers.>")
        following = heapq.nsmallest(PAGE_ROUTES_MAX + 1, (text for text in matches if text > query.after))
        self._request_work.add(sender, len(matches) // 4 + LIST_WORK * len(following))
        listed: list[DeclaredRoute] = []
        size_bytes = 0
        for text, record in self._records(following):
            if len(listed) == PAGE_ROUTES_MAX or size_bytes > PAGE_BYTES:
                return DeclarationPage(listed, more=True)
            listed.append(_declared(text, record, is_listed=True))
            size_bytes += len(record.outline or record.schemas[-1])
        return DeclarationPage(listed, more=False)


def _declared(address: str, record: RouteRecord, *, is_listed: bool) -> DeclaredRoute:
    is_outline = bool(record.outline if is_listed else record.large_schema_id)
    is_live = record.delivery == LIVE
    return DeclaredRoute(
        address=address,
        storage="live" if is_live else _STORAGE.get(record.delivery, "history"),
        retention=None if is_live else record.retention,
        secrecy=record.secrecy,
        schema=parse_description(record.outline if is_outline else record.schemas[-1]),
        is_outline=is_outline,
        is_pinned=record.pinned,
        declared_by=record.author,
        lazy_bytes=record.lazy_bytes,
    )
