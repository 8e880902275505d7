"""The identity of a running node."""

from typing import Final
from weakref import WeakSet

from meshfold_core.graph import Graph
from meshfold_core.model.clocks import SystemClock
from meshfold_core.record_codec import RUNNING_LEVEL_MIN
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.base.shutdown import Shutdown
from meshfold_mesh.member.budgets import Budgets
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import Enrolment
from meshfold_mesh.member.reporting_rate import ReportingRate
from meshfold_native import set_format_level
from meshfold_security import (
    Identity,
    StartRecord,
)
from meshfold_security.voucher import sign_membership

__all__ = ("ThisNode",)


class ThisNode:
    """The node that a component belongs to: its name, keys, grants, graph, clock and budgets.

    Components refer to it as `me`. The identity, the grants and the two records are replaced while the node
    runs, so always read them from here and never keep a copy.
    """

    def __init__(
        self, name: str, context: Context, enrolment: Enrolment, graph: Graph, *, quiet: bool
    ) -> None:
        self.name: Final = name
        #: whether the node only queries and reads, as commands do. It then sends no heartbeats, and does not
        #: count as a member
        self.quiet: Final = quiet
        self.context: Final = context
        self.graph: Final = graph
        #: timestamps the node's messages
        self.clock: Final = HybridClock(SystemClock())
        #: wall clock at the start, ms
        self.started_ms: Final = self.clock.now_ms()
        self.started_mono_ms: Final = self.clock.mono_ms()
        self.budgets: Final = Budgets(name, self.clock)
        self.reporting: Final = ReportingRate()
        self.shutdown: Final = Shutdown(context.shutdown_timeout_s)
        self.keys: Final = enrolment.keys
        #: identifies its mesh to other sites
        self.mesh_fingerprint: Final = enrolment.trust.fingerprint
        #: proves to them that it belongs to that mesh
        self.membership: Final = sign_membership(self.keys, self.mesh_fingerprint)
        self.predecessors: Final = enrolment.predecessors
        #: where it keeps its enrolment, and what it needs for a restart
        self.store: Final = enrolment.store
        #: renewed by `Credentials`, as are the grants
        self.identity = enrolment.identity
        #: its own grants, by hash
        self.grants = {grant.hash: grant for grant in enrolment.grants}
        #: start record of this incarnation; None if it keeps no state on disk
        self.start_record: StartRecord | None = None
        #: record of the newest wrapping key; empty until the first key is replaced
        self.wrap_record = b""
        self._format_level: int = RUNNING_LEVEL_MIN
        self._graphs: WeakSet[Graph] = WeakSet()
        self.apply_format_level(graph)

    @property
    def format_level(self) -> int:
        """The mesh's format level, at which this node writes. `PolicySync` takes it from the policy."""
        return self._format_level

    @format_level.setter
    def format_level(self, level: int) -> None:
        if level != self._format_level:
            self._format_level = level
            for graph in self._graphs:
                set_format_level(graph, level)

    @property
    def earlier_runs_end_ns(self) -> int:
        """When this run began, by the present wall clock, which may have been corrected since."""
        # Two of the readings are rounded down, and the result must not be too early.
        return (self.clock.now_ms() - self.clock.mono_ms() + self.started_mono_ms + 2) * 10**6

    def apply_format_level(self, graph: Graph) -> None:
        """Let a graph encode its batches and states at this node's format level, also after that changes."""
        self._graphs.add(graph)
        set_format_level(graph, self._format_level)

    def is_ours(self, identity: Identity) -> bool:
        """Whether an identity is that of this node."""
        return identity.tag == self.identity.tag
