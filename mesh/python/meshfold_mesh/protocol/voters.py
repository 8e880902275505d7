"""Calls that change the voters and their grace period.

A `voter_state` is an encoded `VoterState`: signed voter lists, proposals and certificates,
which the recipient verifies.
"""

from typing import Annotated, Final, Literal

import msgspec

from meshfold_mesh.protocol.access import Access, Administers, HoldsAnyGrant, Voter
from meshfold_mesh.protocol.call import Call, ChangeRequest, Count, Empty, Record
from meshfold_mesh.protocol.policy import SignedChange
from meshfold_security.root_chain import CHAIN_BYTES_MAX

__all__ = (
    "RAFT_CHANNEL",
    "VOTER_APPOINT",
    "VOTER_CHANGE",
    "VOTER_GRACE",
    "VOTER_READY",
    "VOTER_SIGN",
    "VOTER_STATE",
    "AppointIssuer",
    "ChangeVoters",
    "GracePeriod",
    "LeaderIndex",
    "ListSignature",
    "SetGrace",
    "VoterListing",
    "VoterProgress",
    "VoterRow",
    "VoterStatus",
)


class VoterStatus(Record, frozen=True):
    """A node's own report of its role as a voter or learner."""

    #: the certificate of its issuer; empty if it has none
    certificate: bytes
    voter_state: bytes
    #: the last entry of the control log that it has applied; None if it keeps no log
    applied: Count | None
    leads: bool
    trouble: str
    #: the version of its signing keys for the NATS server
    broker_keys: Count = 0


class VoterRow(Record, frozen=True):
    """A voter or learner, with its self-reported status."""

    name: str
    id: str
    role: Literal["leader", "follower", "learner"]
    responds: bool
    #: the last entry of the control log that it has applied
    applied: int | None
    trouble: str


class VoterListing(Record, frozen=True):
    """The voters of a mesh."""

    #: the number of the signed voter list
    number: int
    leader: str | None
    #: None if this node has no policy
    grace_s: float | None
    #: when their issuers expire, unless a majority of the voters renews them
    issuers_until_ms: int
    voters: list[VoterRow]


class AppointIssuer(ChangeRequest, frozen=True):
    """Gives a member the issuer that a proposed voter list names for it."""

    voter_state: bytes
    proposal: bytes
    #: the files of the authority's folder, by path
    files: dict[str, bytes]


class ChangeVoters(ChangeRequest, frozen=True):
    """Finishes any committed change, and then advances the proposal, if there is one, as far as possible."""

    proposal: bytes = b""
    #: the first `RootChain` of a mesh that has no recovery key yet
    roots: Annotated[bytes, msgspec.Meta(max_length=CHAIN_BYTES_MAX)] = b""


class VoterProgress(Record, frozen=True):
    """The progress of a change of the voters."""

    #: why the proposal is not in force yet
    waiting: str
    voter_state: bytes


class LeaderIndex(ChangeRequest, frozen=True):
    """The leader's log index and voter lists, which a voter must have before it takes part in a change."""

    index: Count
    voter_state: bytes


class ListSignature(Record, frozen=True):
    """A voter's signature of the next voter list in its log."""

    signature: bytes


class SetGrace(ChangeRequest, frozen=True):
    """How long routes keep working without a voter."""

    seconds: float


class GracePeriod(Record, frozen=True):
    """The grace period in seconds."""

    grace_s: float


VOTER_STATE: Final = Call(
    "voter_state",
    Empty,
    VoterStatus,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(HoldsAnyGrant("see the voters")),
)
VOTER_APPOINT: Final = Call(
    "voter_appoint",
    AppointIssuer,
    Empty,
    answered_by="node",
    timeout_s=5.0,
    repeatable=False,
    changes_mesh=True,
    access=Access(Administers("change the voters"), scope="The root key must have signed the proposal"),
)
VOTER_CHANGE: Final = Call(
    "voter_change",
    ChangeVoters,
    VoterProgress,
    answered_by="leader",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("change the voters")),
)
VOTER_READY: Final = Call(
    "voter_ready",
    LeaderIndex,
    Empty,
    answered_by="voter",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Voter()),
)
VOTER_SIGN: Final = Call(
    "voter_sign",
    LeaderIndex,
    ListSignature,
    answered_by="voter",
    timeout_s=2.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Voter()),
)
VOTER_GRACE: Final = Call(
    "voter_grace",
    SetGrace,
    SignedChange[GracePeriod],
    answered_by="leader",
    timeout_s=10.0,
    repeatable=True,
    changes_mesh=True,
    access=Access(Administers("set the grace period")),
)
#: The voter accepts Raft messages on the secure channel that this request has set up.
RAFT_CHANNEL: Final = Call(
    "raft_channel",
    Empty,
    Empty,
    answered_by="voter",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(Voter()),
)
