"""Calls about elections, about who leads a group, and about the candidates of a consumer."""

from typing import Annotated, Final, Literal

import msgspec

from meshfold_consensus import election_address
from meshfold_mesh.protocol.access import Access, Administers, Derived, HoldsAnyGrant, Leads, OnConsumer
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record
from meshfold_mesh.protocol.stream_position import StreamPosition
from meshfold_mesh.protocol.streams import STREAMS_MAX
from meshfold_mesh.protocol.subjects import GROUP

__all__ = (
    "CONSUMER_ROSTER",
    "ELECTION_CAMPAIGN",
    "ELECTION_CURRENT",
    "ELECTION_KEEP",
    "ELECTION_RESIGN",
    "GROUP_LEADER",
    "GROUP_STEP_DOWN",
    "REPORT_BYTES_MAX",
    "Campaign",
    "CampaignResult",
    "CandidateReport",
    "CandidateReports",
    "GroupName",
    "GroupRow",
    "HeldLease",
    "Leader",
    "ResignResponse",
    "StepDown",
    "WonLease",
)


REPORT_BYTES_MAX: Final = 10 * 1024

_Token = Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
_Ms = Annotated[int, msgspec.Meta(ge=0, le=2**32)]


class Campaign(ChangeRequest, frozen=True):
    """Requests the lease of an election."""

    name: str
    #: the same in every request of one candidate, so that a retry wins the same lease
    claim: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]
    lease_s: float


class WonLease(Record, frozen=True):
    """A lease, with the times of a `LeaseTiming`."""

    token: _Token
    #: the voter's signature, which proves that the candidate won this token
    proof: bytes
    lease_ms: _Ms
    keep_alive_ms: _Ms
    election_ms: _Ms


class CampaignResult(Record, frozen=True):
    """The lease that the candidate won, or else the current leader and when to retry."""

    lease: WonLease | None = None
    leader: str = ""
    retry_ms: _Ms = 0


class HeldLease(ChangeRequest, frozen=True):
    """Names a lease of the sender."""

    name: str
    token: _Token
    #: the tag of the voter that signed the token; if that voter was removed, the lease is not extended
    signer: bytes = b""


class ResignResponse(Record, frozen=True):
    """Whether the lease was still held."""

    held: bool


class GroupName(Record, frozen=True):
    """Names an election. `GROUP_LEADER` also accepts `control`, the voters' Raft group."""

    name: str


class StepDown(ChangeRequest, frozen=True):
    """Names an election, or `control`."""

    name: str


class Leader(Record, frozen=True):
    """The leader of an election, with its id in hex. The name is None if there is no leader."""

    name: str | None = None
    id: str = ""
    token: Count = 0


class GroupRow(Record, frozen=True, omit_defaults=True):
    """The leader of the control log or of an election."""

    group: str
    kind: Literal["log", "election"]
    leader: str | None
    term: Count
    commit: Count
    token: str | None
    voters: tuple[str, ...] = ()
    #: for the control log, in the heartbeats of its leader
    streams: Annotated[tuple[StreamPosition, ...], msgspec.Meta(max_length=STREAMS_MAX)] = ()
    #: for the control log: changes with the generation of a stream, and with the quotas
    generation_version: Count = 0
    #: in the heartbeats of a single voter: `PolicyRecord.confirmation` of the current policy
    policy: bytes = b""


class CandidateReport(ChangeRequest, frozen=True):
    """Reports that the sender is a candidate for a consumer."""

    consumer: str
    #: how long the sender counts as a candidate; 0 when it leaves
    ttl_ms: Annotated[int, msgspec.Meta(ge=0, le=60_000)]
    report: Annotated[bytes, msgspec.Meta(max_length=REPORT_BYTES_MAX)]


class CandidateReports(Record, frozen=True):
    """The last report of each candidate for a consumer, by node name."""

    reports: dict[str, bytes]


def _patterns_of_group(request: StepDown) -> list[str]:
    return [">" if request.name == GROUP else election_address(request.name).text]


ELECTION_CAMPAIGN: Final = Call(
    "election_campaign",
    Campaign,
    CampaignResult,
    answered_by="leader",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Leads("name")),
)
ELECTION_KEEP: Final = Call(
    "election_keep",
    HeldLease,
    Empty,
    answered_by="leader",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Leads("name"), scope="Only the sender's own lease"),
)
ELECTION_RESIGN: Final = Call(
    "election_resign",
    HeldLease,
    ResignResponse,
    answered_by="leader",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(scope="Only the sender's own lease"),
)
ELECTION_CURRENT: Final = Call(
    "election_current",
    GroupName,
    Leader,
    answered_by="leader",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(HoldsAnyGrant("see who leads")),
)
GROUP_LEADER: Final = Call(
    "group_leader",
    GroupName,
    GroupRow,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(HoldsAnyGrant("see who leads")),
)
#: The response names the leader that stepped down. A retry would make its successor step down, too.
GROUP_STEP_DOWN: Final = Call(
    "group_step_down",
    StepDown,
    GroupRow,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=False,
    changes_mesh=True,
    access=Access(
        Administers(
            "make a leader step down",
            Derived("the election `name`, or all routes for the voters", _patterns_of_group),
        )
    ),
)
CONSUMER_ROSTER: Final = Call(
    "consumer_roster",
    CandidateReport,
    CandidateReports,
    answered_by="leader",
    timeout_s=1.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(OnConsumer("consumer")),
)
