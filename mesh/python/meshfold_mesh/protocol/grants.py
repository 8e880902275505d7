"""Calls that list, show, issue and revoke grants. The id of a grant is its hash in hex."""

from collections.abc import Awaitable, Callable
from typing import Annotated, Final, Literal

import msgspec

from meshfold_mesh.protocol.access import Access, Administers, Derived, Stored
from meshfold_mesh.protocol.call import Call, ChangeRequest, Record
from meshfold_mesh.protocol.paging import PAGE_RECORDS_MAX, PageQuery, fetch_pages
from meshfold_mesh.protocol.policy import KEY_CHANGE_S, SignedChange
from meshfold_security import Grant
from meshfold_security.capacity import MESH_MEMBERS_MAX

__all__ = (
    "GRANTS_MAX",
    "GRANT_ISSUE",
    "GRANT_LIST",
    "GRANT_REVOKE",
    "GRANT_SHOW",
    "CapabilityRow",
    "GrantDetails",
    "GrantIssued",
    "GrantLink",
    "GrantList",
    "GrantRevocation",
    "GrantRow",
    "GrantSource",
    "IssueGrant",
    "KeyAccess",
    "LinkCapability",
    "RevokeGrant",
    "ShowGrant",
    "list_grants",
    "patterns_of",
)

#: The reason why a node has a grant.
GrantSource = Literal["invitation", "rules", "temporary"]

#: The maximum grants in the control log. Further ones are rejected as `limit`.
GRANTS_MAX: Final = 8 * MESH_MEMBERS_MAX


class CapabilityRow(Record, frozen=True):
    """Actions on the routes that match a pattern."""

    #: joined by `|`
    actions: str
    pattern: str


class GrantRow(Record, frozen=True):
    """A grant in a listing."""

    id: str
    #: the holder's name, or a prefix of its key
    subject: str
    capabilities: Annotated[list[CapabilityRow], msgspec.Meta(min_length=1)]
    not_before_ms: int
    not_after_ms: int
    revoked: bool
    source: GrantSource
    #: when the permission expires, or None if it never does. The voters renew the grant until then
    ends_ms: int | None


class GrantList(Record, frozen=True):
    """A page of the grants that the requester holds or administers."""

    grants: list[GrantRow]
    #: see `PageQuery`; empty on the last page
    next: str = ""


async def list_grants(ask: Callable[..., Awaitable[GrantList]]) -> list[GrantRow]:
    """Return the grants from all pages, by id. Errors of `ask(call, request)` propagate."""
    pages_max = GRANTS_MAX // PAGE_RECORDS_MAX + 1
    pages = await fetch_pages(lambda after: ask(GRANT_LIST, PageQuery(after)), pages_max)
    return [grant for page in pages for grant in page.grants]


class ShowGrant(Record, frozen=True):
    """Identifies a grant by its id or a prefix of the id."""

    id: str


class LinkCapability(CapabilityRow, frozen=True):
    """A capability with its limits, such as `EVENTS_PER_S 100`."""

    caveats: list[str]


class GrantLink(Record, frozen=True):
    """One signature in the chain of a grant."""

    issuer: str
    subject: str
    not_before_ms: int
    not_after_ms: int
    policy_epoch: int
    #: the number of further delegations that are allowed
    depth_left: int
    capabilities: list[LinkCapability]


class GrantDetails(Record, frozen=True):
    """A grant with every link of its delegation chain."""

    id: str
    revoked: bool
    links: list[GrantLink]


class IssueGrant(ChangeRequest, frozen=True):
    """A grant that an issuer has signed."""

    grant: bytes
    #: rotate the key first, so that the grant decrypts nothing that was published earlier
    fresh: bool = False


class KeyAccess(Record, frozen=True):
    """The time from which the keys of a pattern decrypt events; 0 means all events."""

    pattern: str
    since_ms: int
    epochs: list[int]


class GrantIssued(Record, frozen=True):
    """A grant that is in the control log."""

    id: str
    policy_epoch: int
    opens: list[KeyAccess]
    not_after_ms: int


class RevokeGrant(ChangeRequest, frozen=True):
    """Identifies a grant by its full id."""

    id: str


class GrantRevocation(Record, frozen=True):
    """A grant that is revoked from this policy epoch on."""

    id: str
    policy_epoch: int


def patterns_of(grant: Grant) -> tuple[str, ...]:
    """Return every pattern that a grant names. Whoever administers all of them may change the grant."""
    return tuple(capability.pattern for capability in grant.capabilities) or (">",)


GRANT_LIST: Final = Call(
    "grants",
    PageQuery,
    GrantList,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    work=2000,
    access=Access(scope="Only grants that the sender holds or administers"),
)
GRANT_SHOW: Final = Call(
    "grant_show",
    ShowGrant,
    GrantDetails,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(scope="Only grants that the sender holds or administers"),
)
GRANT_ISSUE: Final = Call(
    "grant_issue",
    IssueGrant,
    SignedChange[GrantIssued],
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=True,
    work=5000,
    access=Access(
        Administers(
            "change grants",
            Derived("the routes of `grant`", lambda issue: patterns_of(Grant.parse(issue.grant))),
        )
    ),
)
GRANT_REVOKE: Final = Call(
    "grant_revoke",
    RevokeGrant,
    SignedChange[GrantRevocation],
    answered_by="leader",
    timeout_s=KEY_CHANGE_S,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("change grants", Stored("the routes of the grant `id`"))),
)
