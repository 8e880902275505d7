"""The control log of a mesh, and elections.

The control log is a durable, linearizable key-value log that can be watched. Each voter keeps a `RaftLog`, which
implements `meshfold.core.ports.ControlLog`. Elections store their leases in the log and give each leader
a fencing token.

Applications need only the names in `__all__`. The others are for `meshfold.mesh`, and may change in any version.
"""

from meshfold.consensus.candidate import Candidate as Candidate
from meshfold.consensus.candidate import Electorate as Electorate
from meshfold.consensus.candidate import Granted as Granted
from meshfold.consensus.candidate import Lease as Lease
from meshfold.consensus.commands import Command as Command
from meshfold.consensus.commands import Op as Op
from meshfold.consensus.elections import Elections as Elections
from meshfold.consensus.fence import Fence
from meshfold.consensus.fence import FencedSink as FencedSink
from meshfold.consensus.leading import Leading as Leading
from meshfold.consensus.lease_table import Busy as Busy
from meshfold.consensus.lease_table import Holder as Holder
from meshfold.consensus.lease_table import Leadership as Leadership
from meshfold.consensus.raft_log import RaftLog
from meshfold.consensus.raft_log import Wire as Wire
from meshfold.consensus.timing import LAN as LAN
from meshfold.consensus.timing import LEASE_S as LEASE_S
from meshfold.consensus.timing import LeaseTiming as LeaseTiming
from meshfold.consensus.timing import RaftTiming as RaftTiming
from meshfold.consensus.timing import check_lease as check_lease
from meshfold.consensus.token import Token, election_address
from meshfold.consensus.token import check_name as check_name
from meshfold.core.errors import ConsensusError as ConsensusError
from meshfold.core.errors import Fenced as Fenced
from meshfold.core.errors import NoQuorum as NoQuorum
from meshfold.core.errors import NotLeader as NotLeader

__all__ = (
    "Fence",
    "RaftLog",
    "Token",
    "election_address",
)
