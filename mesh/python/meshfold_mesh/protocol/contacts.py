"""The calls with which the owners and the users of routes find each other."""

from typing import Final

from meshfold_mesh.protocol.access import Access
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
    """Requests the users of the routes that the sender owns, and the owners of the routes that it uses."""

    owns: Page[RouteName]
    #: as `FORM ADDRESS`
    uses: Page[RouteName]
    #: skip the contacts up to this tag
    after: bytes = b""


class Contact(Record, frozen=True):
    """A contact that a voter introduces. Its identity and grants are verified on every use."""

    identity: bytes
    grants: list[bytes]
    #: which of the requested routes it owns, and how it uses the others, as `FORM ADDRESS`
    owns: list[str]
    uses: list[str]


class ContactPage(Record, frozen=True):
    """As many contacts as fit in one response, ordered by tag."""

    contacts: list[Contact]
    #: the `after` of the next page; empty on the last one
    next: bytes
    #: False if routes were omitted, because the sender has no grant for them or named too many new ones at
    #: once
    complete: bool
    #: whether the voter's clock is wrong, in which case it may reject all heartbeats and another voter knows
    #: more
    wrong_clock: bool


class FollowOwner(Record, frozen=True):
    """Requests an owner's heartbeat. The sender uses the owner's routes, but sends no heartbeats itself."""

    uses: Page[RouteName]
    #: the sender's incarnation
    incarnation: bytes


class FollowOwnerResponse(Record, frozen=True):
    """An owner's last heartbeat, restricted to the requested routes."""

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
    access=Access(scope="Only members that share or read routes which the sender may use"),
)
HEARTBEAT: Final = Call(
    "heartbeat",
    FollowOwner,
    FollowOwnerResponse,
    answered_by="node",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="Only the counters of routes that the sender may read"),
)
