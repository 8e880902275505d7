"""The Raft control log, leader election and fencing.

This module exports what every node needs. Voters also import `raft_log` and `elections`.
The public API is `meshfold.consensus`.
"""

from meshfold_consensus.candidate import Candidate, ElectionClient, Granted, Lease
from meshfold_consensus.commands import Command, Op
from meshfold_consensus.fence import Fence, FencedSink
from meshfold_consensus.leader_context import LeaderContext
from meshfold_consensus.lease_table import Busy, Leadership, LeaseHolder
from meshfold_consensus.timing import LAN, LEASE_S, LeaseTiming, RaftTiming, check_lease
from meshfold_consensus.token import Token, check_name, election_address
from meshfold_core.errors import ConsensusError, Fenced, NoQuorum, NotLeader

__all__ = (
    "LAN",
    "LEASE_S",
    "Busy",
    "Candidate",
    "Command",
    "ConsensusError",
    "ElectionClient",
    "Fence",
    "Fenced",
    "FencedSink",
    "Granted",
    "LeaderContext",
    "Leadership",
    "Lease",
    "LeaseHolder",
    "LeaseTiming",
    "NoQuorum",
    "NotLeader",
    "Op",
    "RaftTiming",
    "Token",
    "check_lease",
    "check_name",
    "election_address",
)
