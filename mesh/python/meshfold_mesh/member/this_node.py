"""`ThisNode`: who a running node is."""

from __future__ import annotations

from typing import Final

from meshfold_core.graph import Graph
from meshfold_core.model.clocks import SystemClock
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import Enrolment
from meshfold_security import (
    Identity,
    StartRecord,
)

__all__ = ("ThisNode",)


class ThisNode:
    """The node that a part belongs to: its name, keys and grants, its graph and its clock.

    Parts call it `me`.

    Identity, grants and the two records are replaced while the node runs,
    so read them here each time and keep no copy.
    """

    def __init__(
        self, name: str, context: Context, enrolment: Enrolment, graph: Graph, *, quiet: bool
    ) -> None:
        self.name: Final = name
        #: whether it only asks and reads, as commands do:
        #: it sends no heartbeats, so it does not count as a member
        self.quiet: Final = quiet
        self.context: Final = context
        self.graph: Final = graph
        #: stamps its messages
        self.clock: Final = HybridClock(SystemClock())
        #: wall clock at the start, ms
        self.started_ms: Final = self.clock.now_ms()
        self.keys: Final = enrolment.keys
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

    def is_ours(self, identity: Identity) -> bool:
        """Whether an identity is that of this node."""
        return identity.tag == self.identity.tag
