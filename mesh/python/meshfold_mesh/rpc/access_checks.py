"""Enforces the `Access` that each call declares."""

from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeAlias, assert_never

from meshfold_consensus import Op, election_address
from meshfold_consensus.storage_quota import APP_PREFIX, owner_of
from meshfold_core.errors import GrantDenied, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.member.authorization import (
    EVERYTHING,
    administers,
    missing_grant,
    require_action,
    require_admin,
)
from meshfold_mesh.member.consumer_names import (
    TaskName,
    may_list_consumer,
    require_consumer_control,
    require_consumer_grant,
)
from meshfold_mesh.member.enrolment.link_grants import carried, carries, selects
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.access import (
    Access,
    Administers,
    Carries,
    ChangesKey,
    ControlsConsumer,
    Either,
    Holds,
    HoldsAnyGrant,
    Itself,
    Leads,
    OnConsumer,
    OnRoutes,
    Owns,
    ReadsKeys,
    Rule,
    RunsLinks,
    SeesRoutes,
    Stored,
    StoredObject,
    UsesStore,
    Voter,
    When,
    names_in,
)
from meshfold_mesh.protocol.site_names import LINK_PREFIX, LINKS_ELECTION
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_security import GrantStore, Identity
from meshfold_security.capability import matches, pattern_covers

__all__ = ("AccessChecks", "Lookup", "visible_patterns")

#: Returns what the serving node knows of the object that a request names.
Lookup: TypeAlias = Callable[[Any], Awaitable[StoredObject]]
_NOT_STORED: Final = StoredObject()
#: Each of these actions allows a member to see the declaration of a route.
_USING: Final = Action.META_READ | Action.OWN | Action.DECLARE | Action.WRITE_REQUEST


def visible_patterns(book: GrantStore, member: Identity) -> set[str]:
    """Return the patterns of the routes whose declarations a member may see."""
    grants = book.grants_of(member.tag)
    held = (capability for grant in grants for capability in grant.capabilities)
    return {capability.pattern for capability in held if capability.actions & _USING} | {*carried(grants)}


def _keys_address(owner: str) -> Address:
    """Return the address that a grant names to allow access to the keys of an owner in the control log."""
    return Address("state", "internal", owner, "control", "log", "state")


def _owner_of(key: str) -> str | None:
    """Return the owner of an application's key, or None if a key or a prefix is not within one owner."""
    owner = owner_of(key)
    return None if key == f"{APP_PREFIX}{owner}" else owner


class AccessChecks:
    """Checks the requests that one node serves."""

    def __init__(self, me: ThisNode, trust: MeshTrust) -> None:
        self._me = me
        self._trust = trust
        self._book = trust.book

    async def require(self, access: Access, sender: Identity, request: object, lookup: Lookup | None) -> None:
        """Check that a member may make a request. It also raises the errors of `lookup`.

        :raises GrantDenied: if it may not
        :raises WiringError: if the request has an invalid name
        """
        stored = _NOT_STORED if lookup is None else await lookup(request)
        for rule in access.rules:
            self._require(rule, sender, request, stored)

    def _require(self, rule: Rule, sender: Identity, request: object, stored: StoredObject) -> None:  # noqa: C901, PLR0912 - one case for each rule
        book = self._book
        match rule:
            case Itself():
                if not self._me.is_ours(sender):
                    what = f"only {self._me.name} itself may make this call"
                    raise GrantDenied(what, principal=sender.name, action="", route="")
            case Voter():
                self._trust.require_voter(sender)
            case RunsLinks():
                self._require_link_node(sender)
            case HoldsAnyGrant():
                if not (self._me.is_ours(sender) or book.grants_of(sender.tag)):
                    raise missing_grant(sender, Action.META_READ, "", rule.to)
            case Holds():
                require_action(book, sender, rule.actions, rule.to)
            case Administers():
                self._require_admin(rule, sender, request, stored)
            case OnRoutes():
                for route in names_in(request, rule.routes):
                    book.require(sender.tag, rule.action, Address.parse(route))
            case Owns():
                for address in map(Address.parse, names_in(request, rule.routes)):
                    if not book.probe(sender.tag, Action.OWN, address).allowed:
                        raise missing_grant(sender, Action.OWN, address.pattern, "use this route")
            case UsesStore():
                for route in names_in(request, rule.routes):
                    self._require_reader(sender, Address.parse(route))
            case SeesRoutes():
                for route in names_in(request, rule.routes):
                    self._require_visible(sender, Address.parse(route))
            case Carries():
                self._require_carrier(sender, names_in(request, rule.patterns))
            case OnConsumer():
                for name in names_in(request, rule.consumer):
                    require_consumer_grant(book, sender, name, *rule.actions)
            case ControlsConsumer():
                self._require_control(rule, sender, request, stored)
            case Leads():
                self._require_lead(sender, *names_in(request, rule.election))
            case ReadsKeys():
                self._require_key_reader(sender, *names_in(request, rule.key))
            case ChangesKey():
                is_deletion = names_in(request, rule.operation) == [Op.DELETE.name]
                self._require_key_owner(sender, *names_in(request, rule.key), is_deletion=is_deletion)
            case Either():
                self._require_either(rule, sender, request, stored)
            case When():
                if any(names_in(request, rule.field)):
                    self._require(rule.rule, sender, request, stored)
            case _:
                assert_never(rule)

    def _require_either(self, rule: Either, sender: Identity, request: object, stored: StoredObject) -> None:
        try:
            self._require(rule.first, sender, request, stored)
        except GrantDenied as first:
            try:
                self._require(rule.second, sender, request, stored)
            except GrantDenied as second:
                raise (first if rule.reports_first else second) from None

    def _require_link_node(self, sender: Identity) -> None:
        if not sender.name.startswith(LINK_PREFIX):
            raise GrantDenied(
                f"{sender.name} may not run the links",
                fix=f"use a node whose name begins with {LINK_PREFIX}",
                principal=sender.name,
                action="LEAD",
                route="",
            )
        self._book.require(sender.tag, Action.LEAD, election_address(LINKS_ELECTION))

    def _require_admin(
        self, rule: Administers, sender: Identity, request: object, stored: StoredObject
    ) -> None:
        if rule.routes is None:
            patterns = list(EVERYTHING)
        elif isinstance(rule.routes, Stored):
            patterns = list(stored.routes)
        elif isinstance(rule.routes, str):
            patterns = [Address.parse(route).text for route in names_in(request, rule.routes)]
        else:
            patterns = names_in(request, rule.routes)
        require_admin(self._book, sender, rule.to, patterns)
        # There are no patterns if the object does not exist.
        require_action(self._book, sender, Action.KEY_ADMIN, rule.to)

    def _require_reader(self, sender: Identity, address: Address) -> None:
        """A link node reads without keys."""
        grants = self._book.grants_of(sender.tag)
        held = (capability for grant in grants for capability in grant.capabilities)
        if any(own.actions & Action.OWN and matches(own.pattern, address) for own in held):
            action = Action.OWN
        else:
            action = Action.REPLAY_READ if carries(grants, address.text) else Action.META_READ
        self._book.require(sender.tag, action, address)

    def _require_visible(self, sender: Identity, address: Address) -> None:
        visible = visible_patterns(self._book, sender)
        if not any(pattern_covers(pattern, address.pattern) for pattern in visible):
            action = Action.META_READ if address.plane == "read" else Action.WRITE_REQUEST
            self._book.require(sender.tag, action, address)

    def _require_carrier(self, sender: Identity, patterns: list[str]) -> None:
        granted = carried(self._book.grants_of(sender.tag))
        denied = [pattern for pattern in patterns if not selects(granted, pattern)]
        if denied or not granted:
            route = denied[0][:200] if denied else ">"
            raise GrantDenied(
                f"{sender.name} may not carry {route} to another site",
                fix="add it to `sends` of a link in rules.toml",
                principal=sender.name,
                action="REPLAY_READ",
                route=route,
            )

    def _require_control(
        self, rule: ControlsConsumer, sender: Identity, request: object, stored: StoredObject
    ) -> None:
        (name,) = names_in(request, rule.consumer)
        to = rule.to.format(action=getattr(request, "action", ""))
        try:
            require_consumer_control(
                self._book, sender, name, stored.routes, to, failover=stored.has_failover
            )
        except GrantDenied:
            if stored.unknown is None or may_list_consumer(self._book, sender, name, stored.routes):
                raise
            raise stored.unknown from None

    def _require_lead(self, sender: Identity, election: str) -> None:
        if election == GROUP:
            raise WiringError(
                f"{GROUP} is the group of the voters, and not an election",
                fix="choose another name",
                item="election",
            )
        if (task := TaskName.of_election(election)) is not None:
            require_consumer_grant(self._book, sender, task.consumer, Action.OWN)
        else:
            self._book.require(sender.tag, Action.LEAD, election_address(election), election)

    def _require_key_reader(self, sender: Identity, key: str) -> None:
        if (owner := _owner_of(key)) is not None:
            self._book.require(sender.tag, Action.PAYLOAD_OPEN, _keys_address(owner))
        elif not administers(self._book, sender):
            raise GrantDenied(
                f"{sender.name} may not read keys beginning with {key[:60]!r}:"
                " it holds no grant with KEY_ADMIN on >",
                fix=f"a node may read and write its own keys, which begin with {APP_PREFIX}{sender.name}/",
                principal=sender.name,
                action="KEY_ADMIN",
                route=">",
            )

    def _require_key_owner(self, sender: Identity, key: str, *, is_deletion: bool) -> None:
        if (owner := _owner_of(key)) is None:
            raise WiringError(
                f"{key[:60]!r} is not a key of an application",
                fix=f"begin it with {APP_PREFIX}OWNER/",
                item="key",
            )
        address = _keys_address(owner)
        if not (is_deletion and self._book.probe(sender.tag, Action.KEY_ADMIN, address).allowed):
            self._book.require(sender.tag, Action.OWN, address)
