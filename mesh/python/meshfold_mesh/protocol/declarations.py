"""The messages about the declaration of a route: its schema, storage, secrecy and lazy payloads.

The voters keep one declaration for each route. A writer of a durable route sends its own with
`durable_declare`, and a writer of live routes with `declare_live`.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from itertools import islice
from typing import Annotated, Any, Final, Literal

import msgspec

from meshfold_core.errors import SchemaMismatch, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.route import RETENTION_S_MAX, Route, Secrecy
from meshfold_core.schema import Schema
from meshfold_mesh.base.converters import DESCRIPTION_BYTES_MAX, outline_of, sent_description
from meshfold_mesh.protocol.access import Access, SeesRoutes
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Record
from meshfold_mesh.protocol.paging import PAGE_ROUTES_MAX, ROUTES_MAX, Page, RouteName
from meshfold_mesh.protocol.store import LazyBytes, Retention

__all__ = (
    "DECLARATION_FIND",
    "DECLARATION_LIST",
    "DECLARE_LIVE",
    "PAGE_BYTES",
    "DeclarationPage",
    "DeclareLive",
    "DeclaredRoute",
    "FindDeclaration",
    "FoundDeclaration",
    "ListDeclarations",
    "LiveRejections",
    "LiveRoute",
    "LookedUpRoute",
    "SchemaNotation",
    "Storage",
    "list_declarations",
)

#: A page of declarations ends with the one that exceeds this size.
PAGE_BYTES: Final = 64 * 1024
#: The maximum declarations of one listing.
LISTED_MAX: Final = 16 * ROUTES_MAX

#: Whether the mesh stores no events of a route, the latest of each key, all within the retention, or both.
Storage = Literal["live", "latest", "history", "history_and_latest"]


class LookedUpRoute(Route[Any]):
    """A route that was built from its declaration. Publishing on it never changes the declaration."""


class DeclaredRoute(Record, frozen=True, kw_only=True):
    """The declaration of a route."""

    address: str
    storage: Storage
    #: None for a live route
    retention: Retention | None
    secrecy: Secrecy
    #: the descriptor of the current schema
    schema: dict[str, Any]
    #: whether `schema` has only the kind, the name and the version, because the rest is too large
    is_outline: bool = False
    #: whether an operator has set the retention
    is_pinned: bool = False
    #: the member that has created it, or changed it last
    declared_by: str
    lazy_bytes: LazyBytes | None = None

    def route(self, build: Callable[[dict[str, Any]], Schema[Any]] = Schema.from_descriptor) -> Route[Any]:
        """Return the route with the declared schema, storage and secrecy.

        :param build: makes a schema of a descriptor
        :raises SchemaMismatch: if the voters have only the outline of the schema
        """
        address = Address.parse(self.address)
        if self.is_outline:
            raise SchemaMismatch(
                f"the schema of {address.short} is too large to be looked up",
                fix=f"use a program that imports it, or shorten it to {DESCRIPTION_BYTES_MAX} bytes",
                route=address.short,
            )
        route = Route(address, build(self.schema), self.secrecy).with_options(lazy_bytes=self.lazy_bytes)
        if (limits := self.retention) is not None and self.storage == "latest":
            route = route.with_options(latest=True, retention_bytes=limits.size_bytes)
        elif limits is not None:
            route = route.with_options(
                retention="forever"
                if limits.age_s is None or limits.age_s > RETENTION_S_MAX
                else limits.age_s,
                retention_bytes=limits.size_bytes,
                retention_events=limits.events,
                latest=self.storage == "history_and_latest",
            )
        return LookedUpRoute(address, route.schema, route.secrecy, route._declared)  # pyright: ignore[reportPrivateUsage]


class LiveRoute(ChangeRequest, frozen=True):
    """A live route as its writer declares it. The fields are those of `DeclareRoute`."""

    route: RouteName
    #: an index of `DeclareLive.descriptions`
    description: Count
    secrecy: Secrecy
    large_schema_id: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)] | None = None
    must_match: bool = False
    lazy_bytes: LazyBytes | None = None


class DeclareLive(ChangeRequest, frozen=True):
    """The query `declare_live`: the sender publishes these routes without storing them."""

    routes: Page[LiveRoute]
    #: stored separately, because many routes share a schema
    descriptions: Page[Annotated[bytes, msgspec.Meta(max_length=DESCRIPTION_BYTES_MAX)]]

    @classmethod
    def of(cls, routes: Iterable[tuple[Route[Any], bool]]) -> DeclareLive:
        """Return the query for as many routes as fit into a page, each given with its `must_match`."""
        page: list[LiveRoute] = []
        places: dict[bytes, int] = {}
        for route, must_match in islice(routes, PAGE_ROUTES_MAX):
            whole = sent_description(route.schema)
            description = whole or outline_of(route.schema.descriptor())
            if description not in places and sum(map(len, places)) > PAGE_BYTES:
                break
            place = places.setdefault(description, len(places))
            large_id = None if whole else route.schema.id
            page.append(
                LiveRoute(route.address, place, route.secrecy, large_id, must_match, route.lazy_bytes)
            )
        return cls(page, list(places))


class LiveRejections(Record, frozen=True):
    """The routes of a `DeclareLive` that the voters have not accepted."""

    #: why they have rejected a route, by address
    reasons: dict[str, str]
    #: the routes that they have not looked at, because the sender's `request_work` was used up
    postponed: list[str]


class SchemaNotation(Record, frozen=True):
    """The keys of a route in a gateway file that make up its schema."""

    schema: str | dict[str, Any] | list[Any]
    nullable: bool = False
    unit: str | None = None
    version: int = 1


class FindDeclaration(Record, frozen=True):
    """The query `declaration_find`.

    With placeholders, the response has the declaration that has been unchanged for the longest time. It
    prefers a durable one, and one of a node that is not retired.
    """

    route: RouteName
    #: whether to compute `is_expected`
    with_rules: bool = False
    #: whether to return only `in_gateway_files`
    of_gateway_files: bool = False


class FoundDeclaration(Record, frozen=True):
    """The declaration of a route; None if it has none."""

    declared: DeclaredRoute | None
    #: a consumer that reads the route from the store, although the route is not declared as durable
    waiting_consumer: str = ""
    #: whether the rules name a role or a link that provides the route, although it has no declaration
    is_expected: bool = False
    #: the schemas with which the gateway files of the rules publish on the route, each with its file's path
    in_gateway_files: list[tuple[str, SchemaNotation]] = []

    def require_no_waiting_consumer(self, route: str) -> None:
        """Raise `WiringError` if a consumer would miss an event that is published live on the route."""
        if self.waiting_consumer:
            declared = "no declaration" if self.declared is None else "a live declaration"
            raise WiringError(
                f"{route} has {declared}, so the durable consumer {self.waiting_consumer} would not get"
                " this event",
                fix="have a producer declare the route with a retention, or remove the consumer with"
                " `meshfold consumer unregister`",
                item=route,
                because="conflict",
            )


class ListDeclarations(Record, frozen=True):
    """The query `declaration_list`: the declarations that the sender may use, after an address."""

    after: RouteName = ""
    #: list only the routes that match this grant pattern
    pattern: RouteName = ">"


class DeclarationPage(Record, frozen=True):
    """Declarations in the order of their addresses. A schema of more than 4 KiB is listed by its outline."""

    routes: Page[DeclaredRoute]
    #: whether more pages follow
    more: bool


async def list_declarations(
    ask: Callable[[ListDeclarations], Awaitable[DeclarationPage]], after: str = ""
) -> AsyncGenerator[DeclaredRoute]:
    """Yield the declarations from all pages of `declaration_list`. Errors of `ask` propagate."""
    listed = 0
    while listed < LISTED_MAX:
        page = await ask(ListDeclarations(after))
        for declared in page.routes:
            yield declared
        if not page.more or not page.routes:
            return
        listed += len(page.routes)
        after = page.routes[-1].address


DECLARE_LIVE: Final = Call(
    "declare_live",
    DeclareLive,
    LiveRejections,
    answered_by="leader",
    timeout_s=15.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(scope="Each route on which the sender lacks `OWN` is rejected separately"),
)
DECLARATION_FIND: Final = Call(
    "declaration_find",
    FindDeclaration,
    FoundDeclaration,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(SeesRoutes("route")),
)
DECLARATION_LIST: Final = Call(
    "declaration_list",
    ListDeclarations,
    DeclarationPage,
    answered_by="voter",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="Only routes that the sender may use"),
)
