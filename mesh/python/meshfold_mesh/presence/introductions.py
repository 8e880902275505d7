"""Queries the voters for a node's contacts, one page of routes at a time.

Each round covers the new routes, the used routes that have no owner, and the next page of all routes in
rotation. A node whose routes do not change therefore sends one query per round, however many routes it has.
"""

from collections.abc import Awaitable, Callable

from msgspec import structs

from meshfold_core.errors import FrameRejected, TransportTimeout
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.member.directory import MEMBERS_MAX
from meshfold_mesh.member.pattern_uses import is_pattern
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.route_claims import RouteUse
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.presence.contacts import Contacts
from meshfold_mesh.presence.saved_contacts import SavedContacts
from meshfold_mesh.protocol.contacts import Contact, ContactPage, FindContacts
from meshfold_mesh.protocol.paging import PAGE_ROUTES_MAX, pages

__all__ = ("Introductions",)


class Introductions:
    """Keeps `Contacts.introduced` up to date.

    A name is the address of a shared route, or a use as `FORM ADDRESS`.

    :param ask: sends a query to a voter
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        refusals: Refusals,
        bridges: Bridges,
        contacts: Contacts,
        saved: SavedContacts,
        ask: Callable[[FindContacts], Awaitable[ContactPage]],
    ) -> None:
        self._me = me
        self._trust = trust
        self._refusals = refusals
        self._bridges = bridges
        self._contacts = contacts
        self._saved = saved
        self._ask = ask
        #: the names for which a voter has listed all contacts
        self._answered: set[str] = set()
        #: the start of the next page in the rotation
        self._turn = 0
        #: whether a voter omitted routes in the last round
        self._incomplete = False

    def ask_again(self, name: str) -> None:
        """Include a name in the next round."""
        self._answered.discard(name)

    def ask_all_again(self) -> None:
        """Include all routes in the next round."""
        self._answered.clear()

    def unsettled(self) -> bool:
        """Whether the next round is due soon: a voter omitted routes, or a used route has no live owner."""
        return self._incomplete or bool(self._without_owner())

    def _without_owner(self) -> set[str]:
        """Return the used routes that have no owner.

        Routes with placeholders need none, because a new producer queries the voters itself.
        """
        owners = self._trust.directory.owners
        return {str(use) for use in self._bridges.uses() if not owners(use.address) and not is_pattern(use)}

    def _due(self) -> list[str]:
        names = [*self._bridges.outgoing, *self._bridges.reads()]
        self._answered.intersection_update(names)
        if self._turn >= len(names):
            self._turn = 0
        self._answered.difference_update(
            names[self._turn : self._turn + PAGE_ROUTES_MAX], self._without_owner()
        )
        self._turn += PAGE_ROUTES_MAX
        return [name for name in names if name not in self._answered]

    async def run_round(self) -> None:
        """Query the voters, and introduce the contacts that they return.

        If no voter responds, introduce the saved contacts.

        :raises MeshfoldError: the error that a voter responded with
        """
        asked: list[str] = []
        rows: list[Contact] = []
        self._incomplete = False
        try:
            for names in pages(self._due()):
                rows += await self._contacts_for(names)
                asked += names
        except TransportTimeout:
            rows += self._saved.rows.values()
        finally:
            self._introduce(asked, rows)

    async def _contacts_for(self, names: list[str]) -> list[Contact]:
        query = FindContacts(
            owns=[name for name in names if " " not in name], uses=[name for name in names if " " in name]
        )
        rows: list[Contact] = []
        while True:
            page = await self._ask(query)
            rows += page.contacts
            if not page.next:
                break
            if not page.contacts or len(rows) > MEMBERS_MAX:
                raise FrameRejected("format", "a voter's list of contacts does not end")
            query = structs.replace(query, after=page.next)
        if page.complete:
            self._answered.update(names)
        else:
            self._incomplete = True
        return rows

    def _introduce(self, asked: list[str], rows: list[Contact]) -> None:
        """Verify and save contacts.

        They replace the earlier contacts for the names that were queried.
        """
        introduced = self._still_introduced(set(asked))
        identities: dict[bytes, bytes] = {}
        for row in rows:
            try:
                identity = self._trust.directory.admit(row.identity)
            except FrameRejected as error:
                self._refusals.reject(error.reason, "a contact")
                continue
            if not self._me.is_ours(identity):
                self._trust.add_grants(identity, row.grants)
                identities[identity.tag] = row.identity
                routes = introduced.setdefault(identity.tag, set())
                routes.update(map(RouteUse.parse, row.uses), (RouteUse("", address) for address in row.owns))
        self._contacts.audience.introduced = introduced
        self._saved.add(
            {tag.hex(): self._to_save(tag, raw, introduced[tag]) for tag, raw in identities.items()}
        )

    def _still_introduced(self, asked: set[str]) -> dict[bytes, set[RouteUse]]:
        """Return the contacts for the routes that this node still has but did not query."""
        used = {RouteUse.parse(use).address for use in self._bridges.reads() if use not in asked}
        kept = {
            tag: {
                use
                for use in routes
                if (use.address not in asked and not is_pattern(use) if use.form else use.address in used)
            }
            for tag, routes in self._contacts.audience.introduced.items()
        }
        return {tag: routes for tag, routes in kept.items() if routes}

    def _to_save(self, tag: bytes, identity: bytes, routes: set[RouteUse]) -> Contact:
        return Contact(
            identity,
            grants=[grant.raw for grant in self._trust.book.grants_of(tag)],
            owns=sorted(use.address for use in routes if not use.form),
            uses=sorted(str(use) for use in routes if use.form),
        )
