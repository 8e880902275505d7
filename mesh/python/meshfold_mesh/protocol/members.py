"""Calls that list, approve, retire and remove members, and manage the tokens by which nodes join.

Ids are in hex.
"""

from collections.abc import Awaitable, Callable
from operator import attrgetter
from typing import Final, Literal

from meshfold_core.model.registry import Action
from meshfold_core.record_codec import FIRST_LEVEL, EarlierShape
from meshfold_mesh.protocol.access import Access, Administers, Either, Holds, HoldsAnyGrant, Voter
from meshfold_mesh.protocol.call import Call, ChangeRequest, Empty, Record
from meshfold_mesh.protocol.creations import CreationSummary
from meshfold_mesh.protocol.gateways import RolloutState
from meshfold_mesh.protocol.paging import PAGE_RECORDS_MAX, PageQuery, fetch_pages
from meshfold_mesh.protocol.policy import KEY_CHANGE_S, SignedChange
from meshfold_security.capacity import MESH_MEMBERS_MAX

__all__ = (
    "INVITE_LIST",
    "INVITE_PUT",
    "INVITE_WITHDRAW",
    "MEMBER",
    "MEMBER_APPROVE",
    "MEMBER_LIST",
    "MEMBER_REMOVE",
    "MEMBER_RETIRE",
    "NODE_DECIDE",
    "ROUTES_LISTED_MAX",
    "ChooseCopy",
    "InviteList",
    "InviteRow",
    "MemberIdentity",
    "MemberName",
    "MemberSelector",
    "PutInvite",
    "RecordedMember",
    "RecordedMembers",
    "RejectedCopies",
    "RetireMember",
    "RetiredMember",
    "RetirementGaps",
    "WithdrawInvite",
    "list_members",
)

#: The routes in each list of `RetirementGaps`.
ROUTES_LISTED_MAX: Final = 64


class MemberName(Record, frozen=True):
    """Names a member."""

    name: str


class MemberIdentity(Record, frozen=True):
    """A member's identity record, which the requester must verify. It is empty for an unknown member."""

    identity: bytes


class RecordedMember(Record, frozen=True):
    """A member as the control log and the responding voter know it."""

    name: str
    id: str
    roles: list[str]
    alive: bool
    retired: bool
    #: whether it was offline for so long that it needs approval
    dormant: bool
    voter: bool
    incarnation: str | None
    #: when its identity expires
    not_after_ms: int
    #: whether it is not alive, and the `offline_max` of its roles has not passed
    may_be_offline: bool
    #: how far the gateway file of the current rules has got at this member
    gateway: RolloutState = "unassigned"
    #: the revision of the rules whose gateway file it runs, as it last reported
    revision: int | None = None
    #: why it rejects the current revision. Only administrators get it
    rejected: str = ""
    #: the roles that the rules give it now. Only the list of members has them, and only for administrators
    assigned_roles: list[str] = []
    #: when it was last online, unless it is alive. If that was before the responding voter started, it is
    #: the time in the control log, which can be up to a day earlier
    last_seen_ms: int | None = None


class RecordedMembers(Record, frozen=True):
    """A page of the members in the control log."""

    nodes: list[RecordedMember]
    #: see `PageQuery`; empty on the last page
    next: str = ""


async def list_members(ask: Callable[..., Awaitable[RecordedMembers]]) -> list[RecordedMember]:
    """Return the members from all pages, by name. Errors of `ask(call, request)` propagate."""
    pages_max = 2 * MESH_MEMBERS_MAX // PAGE_RECORDS_MAX
    pages = await fetch_pages(lambda after: ask(MEMBER_LIST, PageQuery(after)), pages_max)
    return sorted((member for page in pages for member in page.nodes), key=attrgetter("name", "id"))


class MemberSelector(ChangeRequest, frozen=True):
    """Identifies a member by its name, its id, or a prefix of its id."""

    node: str


class _RetireMemberV4(MemberSelector, frozen=True):
    #: `stolen` also ends its tokens and grants. `replaced` is for a voter that has failed: its creations are
    #: kept without a warning
    reason: Literal["unneeded", "stolen", "replaced"] = "unneeded"
    #: the operator confirms that it has no events that the broker lacks
    nothing_unsent: bool = False


class RetireMember(_RetireMemberV4, frozen=True):
    """Retires a member, unless it is retired."""

    #: the same, but only if its last entries are those of a clean stop
    nothing_unsent_if_stopped: bool = False


class RetirementGaps(Record, frozen=True):
    """The routes on which a retirement leaves a gap. Each list has only the first ones."""

    #: whether an operator has confirmed that the member has no unsent events
    is_confirmed: bool
    #: when its last entry was stored; 0 if it has never had events on a route with a history
    last_entry_ms: int
    #: those for which it may have unsent events
    unsent: list[str]
    #: those for which its pipelines may have had unfinished results. A confirmation does not remove these
    unfinished: list[str]


class RetiredMember(RecordedMember, frozen=True, kw_only=True):
    """A member that is revoked from this policy epoch on."""

    policy_epoch: int
    #: ids of the open tokens that admitted it, or would admit a node of its name
    tokens: list[str]
    #: the tokens and grants that were ended, because it was stolen
    ended: CreationSummary
    #: None if they are not known
    gaps: RetirementGaps | None = None


class ChooseCopy(ChangeRequest, frozen=True):
    """Selects the incarnation that may continue, after several copies of a member were detected."""

    node: str
    incarnation: str


class RejectedCopies(Record, frozen=True):
    """The incarnations that are rejected from this policy epoch on."""

    refused: list[str]
    policy_epoch: int


class PutInvite(ChangeRequest, frozen=True):
    """A token that was created or withdrawn in a voter's folder."""

    #: an encoded `Invite`
    invite: bytes
    withdrawn: bool = False
    #: proves that the request comes from such a folder; a voter needs no proof
    proof: bytes = b""


class InviteRow(Record, frozen=True):
    """A token without its secret."""

    id: str
    mesh: str
    cluster: str
    name: str
    roles: list[str]
    expires_ms: int
    state: Literal["open", "used", "expired"]
    uses: int
    used: int


class InviteList(Record, frozen=True):
    """The tokens that are not withdrawn, in the order of expiry."""

    invites: list[InviteRow]


class WithdrawInvite(ChangeRequest, frozen=True):
    """Identifies a token by its id or a prefix of the id."""

    id: str


MEMBER: Final = Call(
    "member",
    MemberName,
    MemberIdentity,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Holds(Action.KEY_ADMIN, "change grants")),
)
MEMBER_LIST: Final = Call(
    "members",
    PageQuery,
    RecordedMembers,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    work=2000,
    access=Access(HoldsAnyGrant("list members")),
)
MEMBER_APPROVE: Final = Call(
    "member_approve",
    MemberSelector,
    RecordedMember,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("approve a member")),
)
MEMBER_RETIRE: Final = Call(
    "member_retire",
    RetireMember,
    SignedChange[RetiredMember],
    answered_by="leader",
    timeout_s=KEY_CHANGE_S,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("retire a member")),
    request_since=5,
    earlier_requests=[EarlierShape(FIRST_LEVEL, _RetireMemberV4)],
)
MEMBER_REMOVE: Final = Call(
    "member_rm",
    MemberSelector,
    RecordedMember,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=False,
    changes_mesh=True,
    access=Access(Administers("remove a member")),
)
NODE_DECIDE: Final = Call(
    "node_decide",
    ChooseCopy,
    SignedChange[RejectedCopies],
    answered_by="leader",
    timeout_s=10.0,
    repeatable=False,
    changes_mesh=True,
    access=Access(Administers("decide between two copies of a node")),
)
INVITE_PUT: Final = Call(
    "invite_put",
    PutInvite,
    Empty,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(
        Either(Voter(), Administers("invite nodes")),
        scope="Unless the sender is a voter, the issuer of one must have signed a new token",
    ),
)
INVITE_LIST: Final = Call(
    "invite_ls",
    Empty,
    InviteList,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Administers("list tokens")),
)
INVITE_WITHDRAW: Final = Call(
    "invite_withdraw",
    WithdrawInvite,
    InviteRow,
    answered_by="leader",
    timeout_s=10.0,
    repeatable=False,
    changes_mesh=True,
    access=Access(Administers("withdraw tokens")),
)
