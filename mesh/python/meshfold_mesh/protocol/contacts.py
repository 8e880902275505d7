"""The calls with which the owners and the users of routes find each other."""

from __future__ import annotations

from typing import Final

from meshfold_mesh.protocol.call import Call, Record
from meshfold_mesh.protocol.paging import Page, RouteName
from meshfold_mesh.protocol.records import Heartbeat

__all__ = (
    "CONTACTS",
    "HEARTBEAT",
    "Contact",
    "ContactPage",
    "FindContacts",
    "FollowOwner",
    "FollowOwnerResponse",
)


class FindContacts(Record, frozen=True):
    """Asks for the users of routes that the sender owns, and the owners of routes that it uses."""

    owns: Page[RouteName]
    #: as `FORM ADDRESS`
    uses: Page[RouteName]
    #: leave out the contacts up to this tag
    after: bytes = b""


class Contact(Record, frozen=True):
    """A contact as a voter introduces it. Identity and grants are verified at each use."""

    identity: bytes
    grants: list[bytes]
    #: which of the routes it owns, and how it uses the others, as `FORM ADDRESS`
    owns: list[str]
    uses: list[str]


class ContactPage(Record, frozen=True):
    """As many contacts as fit into an answer, in the order of their tags."""

    contacts: list[Contact]
    #: the `after` of the next page; empty on the last one
    next: bytes
    #: False if routes were left out, because the sender has no grant for them or names too many
    #: new ones at once
    complete: bool
    #: whether the voter's clock is wrong. Then it may refuse all heartbeats, and another voter knows more.
    wrong_clock: bool


class FollowOwner(Record, frozen=True):
    """Asks an owner for its heartbeat. The sender uses its routes, and sends no heartbeats itself."""

    uses: Page[RouteName]
    #: of the sender
    incarnation: bytes


class FollowOwnerResponse(Record, frozen=True):
    """The last heartbeat of an owner, as far as it concerns the routes that were named."""

    heartbeat: Heartbeat
    incarnation: bytes


CONTACTS: Final = Call(
    "contacts",
    FindContacts,
    ContactPage,
    answered_by="voter",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=False,
)
HEARTBEAT: Final = Call(
    "heartbeat",
    FollowOwner,
    FollowOwnerResponse,
    answered_by="node",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=False,
)
