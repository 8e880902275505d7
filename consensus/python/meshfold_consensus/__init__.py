"""The control log of a mesh, and elections.

The other packages import these names. The public ones are in `meshfold.consensus`.
"""

from meshfold_consensus.candidate import Candidate, Electorate, Granted, Lease
from meshfold_consensus.commands import Command, Op
from meshfold_consensus.elections import Elections
from meshfold_consensus.fence import Fence, FencedSink
from meshfold_consensus.leading import Leading
from meshfold_consensus.lease_table import Busy, Holder, Leadership
from meshfold_consensus.raft_log import RaftLog, Wire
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
    "Elections",
    "Electorate",
    "Fence",
    "Fenced",
    "FencedSink",
    "Granted",
    "Holder",
    "Leadership",
    "Leading",
    "Lease",
    "LeaseTiming",
    "NoQuorum",
    "NotLeader",
    "Op",
    "RaftLog",
    "RaftTiming",
    "Token",
    "Wire",
    "check_lease",
    "check_name",
    "election_address",
)
