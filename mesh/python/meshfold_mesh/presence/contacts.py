"""A node's contacts: the owners of the routes that it reads or writes, and the users of those it owns.

The voters receive the heartbeats of all nodes, and introduce contacts to each other (`Discovery`). After
that, two contacts exchange heartbeats directly. Each receives only the counters and grants that concern it,
so traffic grows with the use of routes, not with the number of nodes.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from msgspec import structs

from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.live.audience import Audience
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.member.authorization import grants_about
from meshfold_mesh.member.pattern_uses import is_pattern, uses_among
from meshfold_mesh.member.route_claims import RouteUse, parse_address
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.records import Heartbeat, Tally
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_security.capability import pattern_overlap

__all__ = ("AddressedHeartbeat", "Contacts", "brief_of")

#: Heartbeats are still sent to a silent contact for this long, because it may only be a network outage.
SILENT_S: Final = 60.0
#: The maximum contacts that share one encrypted heartbeat, if they use the same routes.
RECIPIENTS_MAX: Final = 32
#: The recipients are recomputed after this time, because grants expire and contacts go silent.
PLAN_MS: Final = 30_000


class AddressedHeartbeat(NamedTuple):
    """A heartbeat and the subjects on which it is sent."""

    heartbeat: Heartbeat
    subjects: tuple[str, ...]


class _Part(NamedTuple):
    """The part of the heartbeat that concerns a group of contacts."""

    #: the indexes of their routes in the full heartbeat
    places: list[int]
    routes: list[Tally]
    reads: list[str]
    grants: list[bytes]
    heard: dict[str, bytes]
    subjects: tuple[str, ...]


def brief_of(heartbeat: Heartbeat) -> Heartbeat:
    """Return the part of a voter's heartbeat that all nodes receive."""
    return structs.replace(heartbeat, grants=[], routes=[], reads=[], brief=True)


class Contacts:
    """The contacts of one node."""

    def __init__(self, me: ThisNode, trust: MeshTrust, subjects: Subjects, bridges: Bridges) -> None:
        self._me = me
        self._trust = trust
        self._subjects = subjects
        self._bridges = bridges
        self.audience = Audience(trust.directory, me.clock)
        #: the routes of our last heartbeat, and their addresses
        self._routes: list[Tally] = []
        self._addresses: list[str] = []
        #: recipients of the last heartbeat
        self._addressed: set[bytes] = set()
        self._parts: list[_Part] = []
        #: everything that the parts depend on, and when they were computed
        self._planned_for: tuple[object, ...] = ()
        self._planned_ms = 0

    def tags(self) -> frozenset[bytes]:
        """The contacts that received the last heartbeat, excluding voters."""
        return frozenset(self._addressed)

    def address(self, heartbeat: Heartbeat) -> Iterator[AddressedHeartbeat]:
        """Yield this node's heartbeat, filtered to what concerns each group of recipients."""
        own = self._me.identity.tag
        voters = [voter.tag for voter in self._trust.voters]
        for _, routes, reads, grants, heard, subjects in self._current_parts(heartbeat, voters):
            part = structs.replace(heartbeat, routes=routes, reads=reads, grants=grants, heard=heard)
            yield AddressedHeartbeat(part, subjects)
        whole = structs.replace(heartbeat, heard=self._trust.directory.heard_incarnations(voters))
        yield AddressedHeartbeat(whole, (self._subjects.node("h", own),))
        if own in voters:
            yield AddressedHeartbeat(brief_of(heartbeat), (self._subjects.voter_beat(own),))

    def _current_parts(self, heartbeat: Heartbeat, voters: list[bytes]) -> list[_Part]:
        trust = self._trust
        now_ms = self._me.clock.mono_ms()
        counted = heartbeat.routes is not self._routes
        if counted:
            self._routes = heartbeat.routes
            self._addresses = [route.address for route in heartbeat.routes]
        ours = self._addresses, heartbeat.reads, heartbeat.grants
        theirs = trust.directory.revision, dict(self.audience.introduced), voters
        basis = ours, theirs, trust.book.verifications, trust.policy_epoch
        if basis == self._planned_for and now_ms - self._planned_ms < PLAN_MS:
            self._planned_for = basis
            if counted:
                self._parts = [
                    part._replace(routes=[heartbeat.routes[place] for place in part.places])
                    for part in self._parts
                ]
            return self._parts
        before = self._addressed
        self._parts = self._plan(heartbeat, voters)
        self._planned_for = basis
        self._planned_ms = now_ms
        former = sorted(before - self._addressed - set(voters))
        # Without this last heartbeat, former contacts would count us as silent.
        return [*self._parts, *self._split([], self._cut(heartbeat, [], []), former)]

    def _plan(self, heartbeat: Heartbeat, voters: list[bytes]) -> list[_Part]:
        """Compute which recipients get which part of the heartbeat."""
        places = {tally.address: place for place, tally in enumerate(heartbeat.routes)}
        uses = [(text, parse_address(RouteUse.parse(text).address)) for text in heartbeat.reads]
        groups: dict[tuple[tuple[int, ...], tuple[str, ...]], list[bytes]] = {}
        for tag, their_uses in list(self._contacts(heartbeat)):
            if tag in voters:
                continue
            shared = sorted({places[use.address] for use in uses_among(their_uses, places)})
            used = [text for text, address in uses if self._may_own(tag, address)]
            if shared or used:
                groups.setdefault((tuple(shared), tuple(used)), []).append(tag)
            elif not self._trust.is_voter:
                # The node is no longer a contact. A voter retains the heartbeats of all nodes anyway.
                self._forget(tag)
        self._addressed = {tag for tags in groups.values() for tag in tags}
        parts: list[_Part] = []
        for (routes, reads), tags in groups.items():
            cut = self._cut(heartbeat, [heartbeat.routes[place] for place in routes], list(reads))
            parts += self._split(list(routes), cut, tags)
        return parts

    def _may_own(self, tag: bytes, address: Address) -> bool:
        """Whether a node may share a route, or one that matches it."""
        book = self._trust.book
        if not address.placeholders:
            return book.probe(tag, Action.OWN, address).allowed
        return any(
            capability.actions & Action.OWN and pattern_overlap(capability.pattern, address.pattern)
            for grant in book.grants_of(tag)
            for capability in grant.capabilities
        )

    def _forget(self, tag: bytes) -> None:
        """Discard the heartbeat of a former contact.

        If it is silent or retired, no final counters will ever arrive from it.
        """
        directory = self._trust.directory
        identity = directory.lookup(tag)
        incarnation = directory.incarnation(tag)
        last = directory.last(tag)
        if identity and incarnation and last and (directory.silent(tag) or self._trust.is_retired(identity)):
            self._bridges.producer_ended(tag, incarnation, clean=last.closing)
        directory.forget(tag)

    def _split(self, places: list[int], cut: Heartbeat, tags: list[bytes]) -> Iterator[_Part]:
        for at in range(0, len(tags), RECIPIENTS_MAX):
            some = tags[at : at + RECIPIENTS_MAX]
            subjects = tuple(self._subjects.beat(self._me.identity.tag, tag) for tag in some)
            heard = self._trust.directory.heard_incarnations(some)
            yield _Part(places, cut.routes, cut.reads, cut.grants, heard, subjects)

    def _cut(self, heartbeat: Heartbeat, routes: list[Tally], reads: list[str]) -> Heartbeat:
        """Return the heartbeat with only these routes and uses, and the grants for them."""
        addresses = [parse_address(tally.address) for tally in routes]
        addresses += [parse_address(RouteUse.parse(text).address) for text in reads]
        grants = grants_about(self._me.grants.values(), addresses)
        return structs.replace(heartbeat, routes=routes, reads=reads, grants=grants)

    def _contacts(self, own: Heartbeat) -> Iterator[tuple[bytes, list[RouteUse]]]:
        """Nodes that may be alive, with the routes they use."""
        directory = self._trust.directory
        # A voter has the heartbeats of all members, of which few use live routes.
        has_only_users = self._trust.is_voter and not own.reads
        users = dict.fromkeys([*directory.users_of_any(), *self.audience.introduced])
        for tag in users if has_only_users else directory.tags():
            last = directory.last(tag)
            if last is not None and not directory.gone(tag, SILENT_S):
                # Until the node has seen our grant, it does not know that its placeholders match our routes.
                patterns = sorted(filter(is_pattern, self.audience.introduced.get(tag, ())))
                yield tag, [*map(RouteUse.parse, last.reads), *patterns]
        for tag, uses in self.audience.introduced.items():
            if directory.last(tag) is None or directory.gone(tag, SILENT_S):
                yield tag, sorted(use for use in uses if use.form)

    def follow(self, uses: list[RouteUse], heartbeat: Heartbeat) -> Heartbeat:
        """Record that a node uses this node's routes without sending heartbeats.

        Return the part of this node's heartbeat that concerns it.
        """
        uses = list(uses_among(uses, self._bridges.outgoing))
        for use in uses:
            if use.form == "m":
                self.audience.metadata_asked(use.address)
        addresses = {use.address for use in uses}
        return self._cut(heartbeat, [tally for tally in heartbeat.routes if tally.address in addresses], [])
