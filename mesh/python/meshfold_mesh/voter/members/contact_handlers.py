"""Serves the queries about who is alive and who uses whose routes.

A voter knows this because it receives all heartbeats. The users of a route learn its owner, and the owner
learns its users. Any member with a grant may see which members are alive. Counters, unrelated grants and
unrelated uses are never disclosed.
"""

import asyncio
import re
from itertools import islice, product
from operator import attrgetter
from typing import Final

from msgspec.json import encode

from meshfold_core.errors import WiringError
from meshfold_core.model.registry import Action
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.member.authorization import grants_about, missing_grant
from meshfold_mesh.member.directory import HEARTBEAT_S
from meshfold_mesh.member.member_list import ListedMember
from meshfold_mesh.member.pattern_uses import PATTERNS_MAX, is_pattern, uses_among
from meshfold_mesh.member.route_claims import USES, RouteUse, parse_address
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.contacts import CONTACTS, Contact, ContactPage, FindContacts
from meshfold_mesh.protocol.discovery import (
    ALIVE,
    FIND_MEMBER,
    FIND_ROUTE,
    SIMILAR_MAX,
    FindMember,
    FindRoute,
    FoundMember,
    FoundRoute,
    MemberChanges,
    MemberListVersion,
)
from meshfold_mesh.protocol.limits import WATCHES
from meshfold_mesh.protocol.paging import PAGE_ROUTES_MAX
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_mesh.rpc.request_work import RequestWork
from meshfold_mesh.rpc.responder import Responder
from meshfold_mesh.voter.members.expected_members import ExpectedMembers
from meshfold_mesh.voter.members.member_publisher import MemberPublisher
from meshfold_mesh.voter.state.dormancy import DormancyTracker
from meshfold_mesh.voter.state.member_registry import MemberRegistry
from meshfold_security import Identity, Opener
from meshfold_security.capability import pattern_covers

__all__ = ("ContactHandlers",)

#: After this time, a newly started voter has received a heartbeat from every live node.
WARM_UP_S: Final = 2.5 * HEARTBEAT_S
#: No further contact is added to a response once it has this many bytes.
CONTACTS_BYTES: Final = 128 * 1024
#: The work units for each shared route that matches a use with placeholders.
MATCH_WORK: Final = 2

_MEMBER_ID = re.compile("[0-9a-f]{16}")


class ContactHandlers:
    """Serves the queries `contacts`, `alive`, `find_member` and `find_route` on one voter."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        opener: Opener,
        responder: Responder,
        bridges: Bridges,
        members: MemberRegistry,
        expected: ExpectedMembers,
        dormancy: DormancyTracker,
        clock_check: ClockCheck,
    ) -> None:
        self._me = me
        self._trust = trust
        self._opener = opener
        self._bridges = bridges
        self._members = members
        self._expected = expected
        self._dormancy = dormancy
        self._request_work = RequestWork(me, trust)
        self._clock_check = clock_check
        self._publisher = MemberPublisher(me.context, me.keys, self._entries, me.budgets.shared(WATCHES))
        self._warm_ms = me.clock.mono_ms() + int(WARM_UP_S * 1000)
        responder.serve(CONTACTS, self.contacts)
        responder.serve(ALIVE, self.alive)
        responder.serve(FIND_MEMBER, self.find)
        responder.serve(FIND_ROUTE, self.find_route)

    def _living(self) -> list[Identity]:
        """Every live node, this one first."""
        return [self._me.identity, *self._trust.directory.present()]

    async def _matches(self, sender: Identity, uses: list[RouteUse]) -> set[str]:
        """Return the shared routes that match the uses with placeholders, and charge the sender for them."""
        matches: set[str] = set()
        for use in islice(filter(is_pattern, uses), PATTERNS_MAX):
            candidates = self._trust.directory.shared_addresses(parse_address(use.address).pattern)
            await self._request_work.throttle(sender, MATCH_WORK * len(candidates))
            matches.update(match.address for match in uses_among([use], candidates - matches))
        return matches

    def _concerned(
        self, owns: list[str], uses: list[RouteUse], matches: set[str]
    ) -> dict[bytes, list[RouteUse]]:
        """The live users of some routes and the owners of others, with these routes.

        The form of an owner is empty.
        """
        directory = self._trust.directory
        ours = list(uses_among(self._bridges.uses(), dict.fromkeys(owns)))
        ours += [RouteUse("", use.address) for use in uses_among(uses, self._bridges.outgoing)]
        concerned = {self._me.identity.tag: ours[: 2 * PAGE_ROUTES_MAX]} if ours else {}
        for address in sorted(matches.union(use.address for use in uses)):
            for tag in directory.owners(address):
                if len(concerned.setdefault(tag, [])) < PAGE_ROUTES_MAX:
                    concerned[tag].append(RouteUse("", address))
        for address, form in product(sorted(set(owns)), USES):
            for tag in directory.users(form, address):
                concerned.setdefault(tag, []).append(RouteUse(form, address))
        for tag, routes in concerned.items():
            # This makes the owner send its counters immediately, even if the user's heartbeats do not name
            # the routes yet.
            read = [use.address for use in routes if use.form]
            routes += [use for use in directory.pattern_uses.of(tag) if any(uses_among([use], read))]
        return concerned

    async def contacts(self, sender: Identity, query: FindContacts) -> ContactPage:
        """Handle `contacts`: return the sender's contacts, with the grants for their routes.

        They are the owners of what the sender uses, and the users of what it owns.

        :raises FrameRejected: with reason `route` if the query names something that is not a route
        """
        trust = self._trust
        owns = trust.claims.owned(sender, query.owns)
        uses = trust.claims.used(sender, query.uses)
        complete = len(owns) == len(query.owns) and len(uses) == len(query.uses)
        concerned = self._concerned(owns, uses, await self._matches(sender, uses))
        rows: list[Contact] = []
        size = 0
        last = b""
        for tag in sorted(tag for tag in concerned if tag > query.after and tag != sender.tag):
            if (identity := trust.directory.lookup(tag)) is None:
                continue
            rows.append(self._contact(identity, concerned[tag]))
            size += len(encode(rows[-1]))
            if size >= CONTACTS_BYTES:
                last = tag
                break
        return ContactPage(rows, last, complete, wrong_clock=bool(self._clock_check.problem()))

    def _contact(self, identity: Identity, routes: list[RouteUse]) -> Contact:
        addresses = [parse_address(use.address) for use in routes]
        return Contact(
            identity.raw,
            grants=grants_about(self._trust.book.grants_of(identity.tag), addresses),
            owns=sorted(use.address for use in routes if not use.form),
            uses=[str(use) for use in routes if use.form],
        )

    async def alive(self, sender: Identity, request: MemberListVersion) -> MemberChanges:
        """Handle `alive`: the changes since a version of the member list."""
        await self._warm_up()
        if request.wait and not self._clock_check.problem():
            await self._publisher.changed(sender.name, request.list_id, request.version)
            # It may have been retired while it waited.
            if not (self._me.is_ours(sender) or self._trust.book.grants_of(sender.tag)):
                raise missing_grant(sender, Action.META_READ, "", "see who is here")
        changes = self._publisher.changes(request.list_id, request.version)
        return MemberChanges(changes, wrong_clock=bool(self._clock_check.problem()))

    async def find(self, sender: Identity, request: FindMember) -> FoundMember:
        """Handle `find_member`: the member with a name, or the live one with an id."""
        member = self._find(request)
        if member is None:
            await self._warm_up()
            member = self._find(request)
        return FoundMember(
            b"" if member is None else member.raw, wrong_clock=bool(self._clock_check.problem())
        )

    async def find_route(self, sender: Identity, request: FindRoute) -> FoundRoute:
        """Handle `find_route`. It reveals nothing about a route whose metadata the sender may not read."""
        directory = self._trust.directory

        def may_read(address: str) -> bool:
            try:
                return self._trust.book.probe(sender.tag, Action.META_READ, parse_address(address)).allowed
            except WiringError:
                return False

        if not may_read(request.address):
            return FoundRoute(False, [])
        if directory.owners(request.address) or self._bridges.shared(request.address):
            return FoundRoute(True, [])
        parts = request.address.split(".")
        shared = list(self._bridges.outgoing)
        if (wanted := parse_address(request.address)).placeholders:
            shared += directory.shared_addresses(wanted.pattern)
            return FoundRoute(any(pattern_covers(wanted.pattern, other) for other in shared), [])
        for at in range(len(parts)):
            shared += sorted(directory.shared_addresses(".".join((*parts[:at], "*", *parts[at + 1 :]))))
        near = (other for other in shared if sum(map(str.__ne__, parts, other.split("."), strict=False)) == 1)
        return FoundRoute(False, list(filter(may_read, islice(near, SIMILAR_MAX))))

    def _entries(self) -> dict[str, ListedMember]:
        offline_max_ms = self._dormancy.offline_max_ms
        return {
            **{node.tag.hex(): ListedMember("offline", node.name) for node in self.offline()},
            **{node.tag.hex(): ListedMember("silent", node.name) for node in self.silent()},
            **{
                node.tag.hex(): ListedMember(
                    "alive", "", node.raw, bool(offline_max_ms(node)), self._trust.directory.healthy(node.tag)
                )
                for node in self._living()
            },
        }

    def offline(self) -> list[Identity]:
        """Return the members that are not alive, and whose `offline_max` has not passed."""
        return list(filter(self._may_be_offline, self._absent(with_stopped=True)))

    def _may_be_offline(self, member: Identity) -> bool:
        return self._dormancy.may_be_offline(member, self._expected.listened_s)

    def silent(self) -> list[Identity]:
        """Return the members that have gone silent without closing or being retired.

        A node with a wrong clock does not count, because it responds although its heartbeats are rejected.
        Neither does a node with two copies, or one that may be offline.
        """
        return [node for node in self._absent(with_stopped=False) if not self._may_be_offline(node)]

    def _absent(self, *, with_stopped: bool) -> list[Identity]:
        trust = self._trust
        fenced = self._opener.starts.fenced
        heard = [
            node
            for node in sorted(trust.directory.absent(), key=attrgetter("name", "tag"))
            if with_stopped or not ((last := trust.directory.last(node.tag)) and last.closing)
        ]
        return [
            node
            for node in (*heard, *self._expected.unheard())
            if not trust.is_retired(node)
            if not self._clock_check.answered(node.tag) and node.tag not in fenced
        ]

    def _find(self, request: FindMember) -> Identity | None:
        for member in self._living():
            # A retired member counts as alive until its next heartbeat is overdue.
            has_name = member.name == request.name and not self._trust.is_retired(member)
            if has_name or member.tag.hex() == request.id:
                return member
        if request.include_offline and _MEMBER_ID.fullmatch(request.id):
            return self._members.by_tag(bytes.fromhex(request.id))
        # A member may be silent, or send no heartbeats. The sender finds out by sending it a query.
        return self._members.by_name(request.name) if request.name else None

    async def _warm_up(self) -> None:
        """Return when every live node has had time for a heartbeat since this voter started."""
        await asyncio.sleep(max(0.0, (self._warm_ms - self._me.clock.mono_ms()) / 1000))
