"""The calls about links: those of operators and of a link's node to the voters,
and those that the link's node answers.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeVar

import msgspec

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
    "LINK_PLAN",
    "LINK_REMOVE",
    "LINK_REVOCATIONS",
    "LINK_REVOKED",
    "LINK_SHOW",
    "LINK_SITES",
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
    "SignedRevocations",
    "SiteChunk",
    "SiteList",
    "SiteQuery",
    "SiteRow",
    "SiteWrite",
    "SiteWritten",
    "WithdrawTokens",
    "WithdrawnTokens",
)

RequestT = TypeVar("RequestT")
ResponseT = TypeVar("ResponseT")

#: The other sites of one mesh.
SITES_MAX: Final = 512

_Seconds = Annotated[float, msgspec.Meta(ge=0, le=TIMEOUT_S_MAX)]


class InviteSites(ChangeRequest, frozen=True):
    """Asks for a token with which other sites can join a link."""

    link: Name
    #: what they call this site
    name: Name
    uses: Annotated[int, msgspec.Meta(ge=1, le=SITES_MAX)] = 1
    valid_s: Annotated[float, msgspec.Meta(gt=0, le=10 * 366 * 86_400)] = 86_400.0


class LinkToken(Record, frozen=True):
    """A secret token, and when it ends."""

    token: str
    until_ms: int

    def __repr__(self) -> str:
        return "LinkToken(REDACTED)"


class JoinSite(ChangeRequest, frozen=True):
    """Makes the site that has written a token one of this mesh's."""

    token: Annotated[str, msgspec.Meta(max_length=8192)]
    #: what that site is to call this one
    name: Name

    def __repr__(self) -> str:
        return "JoinSite(REDACTED)"


class RemoveSite(ChangeRequest, frozen=True):
    """Ends the link to a site."""

    site: Name


class WithdrawTokens(ChangeRequest, frozen=True):
    """Ends the tokens of a link. The sites that have used them stay."""

    link: Name


class WithdrawnTokens(Record, frozen=True):
    """How many were valid."""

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
    """What the control log has of another site. Nothing in it is secret."""

    name: str
    #: the table of the rules that holds for it
    link: str
    card: Card
    #: the key of its voters, and what they call this site
    voters_pub: bytes
    our_name: str
    #: the enrol key from which the key of this site's end is derived
    key_id: int
    #: if this site has joined that one: what it shows there to be admitted,
    #: and the relay that the token named
    application: bytes = b""
    relay: str = ""
    #: of the meshes that have had this name before. What they have sent stays readable
    earlier_fingerprints: tuple[str, ...] = ()
    #: the index of the control log at which it was removed; 0 while it is linked
    removed_at: int = 0


class PlannedLink(Record, frozen=True):
    """A table of the rules, with the secret from which the keys of its ends are made, and their card.

    A plan has a table once for each enrol key that its sites and tokens use.
    """

    table: LinkTable
    key_id: int
    seed: bytes
    card: Card
    #: whether a token of it is valid
    invites: bool

    def __repr__(self) -> str:
        return "PlannedLink(REDACTED)"


class LinkPlanQuery(Record, frozen=True):
    """Asks which links are to run."""

    #: that of the plan which the asker has
    version: str = ""


class LinkPlan(Record, frozen=True):
    """The links and their sites. Both are empty if the version is the asker's."""

    version: str
    #: whether more than one node may run them
    has_standby: bool
    links: list[PlannedLink] = []
    sites: list[LinkedSite] = []


class AdmitSite(ChangeRequest, frozen=True):
    """Passes on the first message of a site that is not known."""

    link: Name
    message: Annotated[bytes, msgspec.Meta(max_length=8192)]
    #: of the `PlannedLink` at which it has arrived
    key_id: int = 0


class SiteQuery(Record, frozen=True):
    """Names another site."""

    site: Name


class SignedRevocations(Record, frozen=True):
    """A record of `meshfold_security.revocations`; empty if nothing is revoked."""

    statement: bytes


class ReportRevocations(ChangeRequest, frozen=True):
    """Passes on what another site has revoked. All that its former producers had sent before is stored."""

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
    #: the name of the owner there, if there are several
    node: Name | None = None
    #: how long the asker still waits, and until when by its wall clock
    left_s: _Seconds
    deadline_ms: Annotated[int, msgspec.Meta(ge=-(2**62), le=2**62)]


class SiteWritten(Record, frozen=True):
    """The answer of the owner, and its name."""

    outcome: WriteOutcome
    owner: Name


class SiteChunk(Record, frozen=True):
    """Asks for a part of a lazy payload whose producer is at another site."""

    query: ChunkQuery
    producer: Annotated[bytes, msgspec.Meta(max_length=8)]
    timeout_s: _Seconds


def _call(
    name: str,
    request: type[RequestT],
    answer: type[ResponseT],
    answered_by: Literal["leader", "node"] = "leader",
    *,
    repeatable: bool = True,
) -> Call[RequestT, ResponseT]:
    return Call(
        name,
        request,
        answer,
        answered_by=answered_by,
        timeout_s=10.0,
        repeatable=repeatable,
        changes_mesh=issubclass(request, ChangeRequest),
    )


LINK_INVITE: Final = _call("link_invite", InviteSites, LinkToken)
LINK_JOIN: Final = _call("link_join", JoinSite, SiteRow)
LINK_REMOVE: Final = _call("link_remove", RemoveSite, SiteRow)
LINK_WITHDRAW: Final = _call("link_withdraw", WithdrawTokens, WithdrawnTokens)
LINK_SITES: Final = _call("link_sites", Empty, SiteList)
LINK_PLAN: Final = _call("link_plan", LinkPlanQuery, LinkPlan)
LINK_ADMIT: Final = _call("link_admit", AdmitSite, SiteRow)
LINK_REVOCATIONS: Final = _call("link_revocations", SiteQuery, SignedRevocations)
LINK_REVOKED: Final = _call("link_revoked", ReportRevocations, Empty)

LINK_SHOW: Final = _call("link_show", SiteQuery, LinkReport, "node")
SITE_WRITE: Final = _call("site_write", SiteWrite, SiteWritten, "node", repeatable=False)
SITE_PAYLOAD: Final = _call("site_payload", SiteChunk, ChunkPart, "node")
