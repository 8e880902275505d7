"""The calls about links.

Operators and the node that runs the links send most of them to the voters. That node serves the rest.
"""

from typing import Annotated, Final, Literal

import msgspec

from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.access import Access, Administers, Holds, OnRoutes, RunsLinks
from meshfold_mesh.protocol.call import Call, ChangeRequest, Empty, Record
from meshfold_mesh.protocol.field_types import Name
from meshfold_mesh.protocol.invocations import TIMEOUT_S_MAX, TypedValue
from meshfold_mesh.protocol.link_report import LinkReport
from meshfold_mesh.protocol.link_table import LinkTable
from meshfold_mesh.protocol.live import ChunkPart, ChunkQuery
from meshfold_mesh.protocol.paging import RouteName
from meshfold_mesh.protocol.records import TIME_NS_MAX, TIME_NS_MIN
from meshfold_mesh.protocol.writes import WriteOutcome
from meshfold_security.tunnel import Card

__all__ = (
    "LINK_ADMIT",
    "LINK_INVITE",
    "LINK_JOIN",
    "LINK_NEXT_KEY",
    "LINK_PLAN",
    "LINK_REMOVE",
    "LINK_REVOCATIONS",
    "LINK_REVOKED",
    "LINK_SHOW",
    "LINK_SITES",
    "LINK_VOTERS",
    "LINK_VOTERS_CHANGED",
    "LINK_WITHDRAW",
    "SITES_MAX",
    "SITE_PAYLOAD",
    "SITE_WRITE",
    "AdmitSite",
    "InviteSites",
    "JoinSite",
    "LinkPlan",
    "LinkPlanQuery",
    "LinkToken",
    "LinkedSite",
    "PlannedLink",
    "RemoveSite",
    "ReportRevocations",
    "ReportSiteKeys",
    "SignedRevocations",
    "SiteChunk",
    "SiteKeys",
    "SiteList",
    "SiteQuery",
    "SiteRow",
    "SiteWrite",
    "SiteWritten",
    "UseNextKey",
    "WithdrawTokens",
    "WithdrawnTokens",
)


#: The maximum remote sites of one mesh.
SITES_MAX: Final = 512

_Seconds = Annotated[float, msgspec.Meta(ge=0, le=TIMEOUT_S_MAX)]


class InviteSites(ChangeRequest, frozen=True):
    """Requests a token with which other sites can join a link."""

    link: Name
    #: the name that they will use for this site
    name: Name
    uses: Annotated[int, msgspec.Meta(ge=1, le=SITES_MAX)] = 1
    valid_s: Annotated[float, msgspec.Meta(gt=0, le=10 * 366 * 86_400)] = 86_400.0


class LinkToken(Record, frozen=True):
    """A secret token, and when it expires."""

    token: str
    until_ms: int

    def __repr__(self) -> str:
        return "LinkToken(REDACTED)"


class JoinSite(ChangeRequest, frozen=True):
    """Links this mesh to the site that issued a token."""

    token: Annotated[str, msgspec.Meta(max_length=8192)]
    #: the name that the other site will use for this one
    name: Name

    def __repr__(self) -> str:
        return "JoinSite(REDACTED)"


class RemoveSite(ChangeRequest, frozen=True):
    """Removes the link to a site."""

    site: Name


class WithdrawTokens(ChangeRequest, frozen=True):
    """Withdraws the tokens of a link. Sites that have already used them remain linked."""

    link: Name


class WithdrawnTokens(Record, frozen=True):
    """The number of tokens that were still valid."""

    tokens: int


class SiteRow(Record, frozen=True):
    """Another site, as the voters know it."""

    site: Name
    link: Name
    fingerprint: Name


class SiteList(Record, frozen=True):
    """The other sites, this one's fingerprint, and the node that runs the links if there is one."""

    sites: list[SiteRow]
    fingerprint: Name
    runner: Name | None


class LinkedSite(Record, frozen=True, kw_only=True, omit_defaults=True):
    """The control log's record of a remote site. It contains no secrets."""

    name: str
    #: the name of the table in the rules that applies to it
    link: str
    card: Card
    #: the public key of its voters, and their name for this site
    voters_pub: bytes
    our_name: str
    #: the enrol key from which the key of this site's end is derived
    key_id: int
    #: if this site joined that one: the application that it presents for admission, and the relay from the
    #: token
    application: bytes = b""
    relay: str = ""
    #: the fingerprints of the meshes that had this name before, whose events remain readable
    earlier_fingerprints: tuple[str, ...] = ()
    #: the index of the control log at which it was removed; 0 while it is linked
    removed_at: int = 0
    #: when that was, in ms by the clock of the leader
    removed_ms: int = 0


class PlannedLink(Record, frozen=True):
    """A table of the rules, with the seed from which the keys of its ends are derived, and their card.

    A plan lists a table once for each enrol key that its sites and tokens use.
    """

    table: LinkTable
    key_id: int
    seed: bytes
    card: Card
    #: whether the table has a valid token
    invites: bool
    #: the ids in hex of the tokens that can admit another site
    tokens: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return "PlannedLink(REDACTED)"


class LinkPlanQuery(Record, frozen=True):
    """Requests the plan of the links that should run."""

    #: the version of the plan that the requester already has
    version: str = ""


class LinkPlan(Record, frozen=True):
    """The links and their sites. Both are empty if the requester already has this version."""

    version: str
    #: whether more than one node may run them
    has_standby: bool
    links: list[PlannedLink] = []
    sites: list[LinkedSite] = []


class AdmitSite(ChangeRequest, frozen=True):
    """Forwards the first message of an unknown site to the voters."""

    link: Name
    message: Annotated[bytes, msgspec.Meta(max_length=8192)]
    #: the key id of the `PlannedLink` on which the message arrived
    key_id: int = 0


class SiteQuery(Record, frozen=True):
    """Names another site."""

    site: Name


class SignedRevocations(Record, frozen=True):
    """A record of `meshfold_security.revocations`; empty if nothing is revoked."""

    statement: bytes


class SiteKeys(Record, frozen=True):
    """What a mesh tells another site of its keys."""

    #: its `RootChain`
    roots: bytes
    #: a record of `meshfold_security.site_voters`; empty if its voters have never changed
    voters: bytes
    #: the card that its end uses after this message, and the endorsement, if its root keys were replaced
    next_card: tuple[Card, bytes] | None = None


class ReportSiteKeys(ChangeRequest, frozen=True):
    """Forwards the `SiteKeys` of a remote site, after all of its earlier events are stored."""

    site: Name
    roots: bytes
    voters: bytes
    next_card: tuple[Card, bytes] | None = None


class UseNextKey(ChangeRequest, frozen=True):
    """Says that a site has confirmed `SiteKeys.next_card`."""

    site: Name


class ReportRevocations(ChangeRequest, frozen=True):
    """Forwards a remote site's revocations, after all earlier events of those producers are stored."""

    site: Name
    statement: bytes


class SiteWrite(Record, frozen=True, kw_only=True, omit_defaults=True):
    """A write request for a route of another site. `Write` describes its value and its envelope."""

    address: RouteName
    value: TypedValue
    key: str | None = None
    time: Annotated[int, msgspec.Meta(ge=TIME_NS_MIN, le=TIME_NS_MAX)] | None = None
    correlation: str | None = None
    parents: list[str] = []
    #: what the event inherits from its parents
    taints: Annotated[list[str], msgspec.Meta(max_length=64)] = []
    labels: Annotated[list[str], msgspec.Meta(max_length=64)] = []
    #: the name of the remote owner, if the route has several
    node: Name | None = None
    #: the requester's remaining timeout, and its deadline on its wall clock
    left_s: _Seconds
    deadline_ms: Annotated[int, msgspec.Meta(ge=-(2**62), le=2**62)]


class SiteWritten(Record, frozen=True):
    """The owner's response, and the owner's name."""

    outcome: WriteOutcome
    owner: Name


class SiteChunk(Record, frozen=True):
    """Requests part of a lazy payload whose producer is at another site."""

    query: ChunkQuery
    producer: Annotated[bytes, msgspec.Meta(max_length=8)]
    timeout_s: _Seconds


def _call[RequestT, ResponseT](
    name: str,
    request: type[RequestT],
    answer: type[ResponseT],
    answered_by: Literal["leader", "node"] = "leader",
    *,
    access: Access,
    repeatable: bool = True,
) -> Call[RequestT, ResponseT]:
    return Call(
        name,
        request,
        answer,
        answered_by=answered_by,
        access=access,
        timeout_s=10.0,
        repeatable=repeatable,
        changes_mesh=issubclass(request, ChangeRequest),
    )


LINK_INVITE: Final = _call("link_invite", InviteSites, LinkToken, access=Access(Administers("invite a site")))
LINK_JOIN: Final = _call("link_join", JoinSite, SiteRow, access=Access(Administers("join another site")))
LINK_REMOVE: Final = _call("link_remove", RemoveSite, SiteRow, access=Access(Administers("remove a site")))
LINK_WITHDRAW: Final = _call(
    "link_withdraw",
    WithdrawTokens,
    WithdrawnTokens,
    access=Access(Administers("withdraw the tokens of a link")),
)
LINK_SITES: Final = _call(
    "link_sites", Empty, SiteList, access=Access(Holds(Action.META_READ, "see the other sites"))
)
LINK_PLAN: Final = _call("link_plan", LinkPlanQuery, LinkPlan, access=Access(RunsLinks()))
LINK_ADMIT: Final = _call(
    "link_admit", AdmitSite, SiteRow, access=Access(RunsLinks(), scope="The site must have a valid token")
)
LINK_REVOCATIONS: Final = _call("link_revocations", SiteQuery, SignedRevocations, access=Access(RunsLinks()))
LINK_REVOKED: Final = _call(
    "link_revoked",
    ReportRevocations,
    Empty,
    access=Access(RunsLinks(), scope="That site must have signed the statement"),
)
#: These two revoke former voters and root keys.
LINK_VOTERS: Final = _call("link_voters", SiteQuery, SiteKeys, access=Access(RunsLinks()))
LINK_VOTERS_CHANGED: Final = _call(
    "link_voters_changed",
    ReportSiteKeys,
    Empty,
    access=Access(RunsLinks(), scope="That site must have signed the statement"),
)
LINK_NEXT_KEY: Final = _call("link_next_key", UseNextKey, Empty, access=Access(RunsLinks()))

LINK_SHOW: Final = _call(
    "link_show",
    SiteQuery,
    LinkReport,
    "node",
    access=Access(
        Holds(Action.META_READ, "see a link"), scope="The response has only what the sender may read"
    ),
)
SITE_WRITE: Final = _call(
    "site_write",
    SiteWrite,
    SiteWritten,
    "node",
    repeatable=False,
    access=Access(OnRoutes(Action.WRITE_REQUEST, "address"), scope="The limits of the grant apply"),
)
SITE_PAYLOAD: Final = _call(
    "site_payload",
    SiteChunk,
    ChunkPart,
    "node",
    access=Access(OnRoutes(Action.PAYLOAD_OPEN, "query.route"), scope="A grant with limits is denied"),
)
