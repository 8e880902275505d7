"""The control log of a mesh, leader election and fencing.

The control log is a durable, linearizable key-value store that is replicated with Raft and supports watches.
Each voter runs a `RaftLog`, which implements `meshfold.core.ports.ControlLog`. Elections store their leases
in the log and give each leader a fencing `Token`, which a `Fence` checks to keep former leaders away from a
resource.
"""

from meshfold_consensus import Fence, Token, election_address
from meshfold_consensus import FencedSink as FencedSink
from meshfold_consensus import LeaderContext as LeaderContext
from meshfold_consensus import Leadership as Leadership
from meshfold_consensus import Lease as Lease
from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import ConsensusError as ConsensusError
from meshfold_core.errors import Fenced as Fenced
from meshfold_core.errors import NoQuorum as NoQuorum
from meshfold_core.errors import NotLeader as NotLeader

__all__ = ("Fence", "RaftLog", "Token", "election_address")
