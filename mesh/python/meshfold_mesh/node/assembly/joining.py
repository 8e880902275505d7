"""`Joining`: the order in which a node starts its components.

The node restores its state from disk, connects, opens the control log if it is a voter, starts serving
queries, fetches keys, and starts sending heartbeats. A node that has joined before does not wait for the
steps that need the mesh (see `startup.py`).
"""

import math
from functools import partial

from meshfold_core.errors import ConfigError
from meshfold_core.record_codec import NEWEST_LEVEL
from meshfold_mesh.base.state_version import upgrade_state_version
from meshfold_mesh.durable.lazy_log import LazyLog
from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
from meshfold_mesh.node.assembly.base import BaseParts
from meshfold_mesh.node.assembly.presence import Presence
from meshfold_mesh.node.dead_letter_log import DeadLetterLog
from meshfold_mesh.node.failure_log import FailureLog
from meshfold_mesh.node.introspection.summarizer import Summarizer
from meshfold_mesh.node.startup import StartupStep, start_in_background, start_within
from meshfold_mesh.presence.voter_watch import VoterWatch
from meshfold_mesh.transport.connect import connect_within
from meshfold_mesh.voter.voter_role import VoterRole

__all__ = ("Joining",)


class Joining:
    """The startup of one node."""

    def __init__(
        self,
        base: BaseParts,
        presence: Presence,
        voter: VoterRole,
        store: LazyLog,
        summarizer: Summarizer,
        dead_letters: DeadLetterLog,
    ) -> None:
        self._base = base
        self._presence = presence
        self._voter = voter
        self._store = store
        self._summarizer = summarizer
        self._dead_letters = dead_letters

    async def run(self, wait_s: float | None, *, needs_keys: bool, is_command: bool) -> None:
        """See `Session.start`."""
        me = self._base.me
        diagnostics = self._base.diagnostics
        stages = self._base.stages
        persistent = self._is_persistent()
        await self._base.policy_sync.restore(persistent=persistent)
        if persistent:
            upgrade_state_version(me.context.state_dir)
            diagnostics.audit.open(me.store.restart_state.folder)
            diagnostics.audit.record(me.name, "start", "", True, f"life {me.graph.incarnation.hex()}")
            diagnostics.audit.start(stages.state.child("audit log"))
        diagnostics.recorder.start()
        for number, warning in enumerate(diagnostics.recorder.warnings):
            diagnostics.problems.report(f"trace setting {number}", warning, severity="warning")
        if not me.quiet:
            FailureLog(me.name, me.graph, self._dead_letters.check).start(stages.services, me.reporting)
        if me.context.standalone:
            me.reporting.is_low = True
            me.format_level = NEWEST_LEVEL
        elif not is_command and self._can_start_alone():
            await start_in_background(me.name, stages.arrival, self._steps(0.0, needs_keys))
        else:
            if wait_s is None:
                wait_s = math.inf if self._base.trust.is_voter else 0.0
            await start_within(me.name, self._steps(wait_s, needs_keys), wait_s)
        if persistent:
            self._store.resume()

    def _can_start_alone(self) -> bool:
        """Return whether this node can start offline, because it has joined its mesh or has run in it before.

        A voter cannot, because it is part of the mesh that the other nodes wait for.
        """
        me = self._base.me
        has_joined = bool(me.context.member or self._base.trust.policy.record.signatures)
        return has_joined and me.identity.tag not in self._base.trust.known_voters.replicas

    def _steps(self, wait_s: float, needs_keys: bool) -> list[StartupStep]:
        """Return the startup steps that need the mesh."""
        return [
            partial(self._connect, wait_s),
            self._trace_hops,
            self._voter.open,
            self._base.policy_sync.voter_list.start,
            self._answer,
            partial(self._presence.credentials.begin, needs_keys=needs_keys),
            self._base.policy_sync.start,
            self._start_services,
            self._start_voter,
        ]

    async def _trace_hops(self) -> None:
        connection = self._base.connection
        recorder = self._base.diagnostics.recorder
        if recorder.is_exporting:
            await recorder.hops.start(
                connection.transport, connection.subjects.inbox(self._base.me.identity.tag)
            )

    async def _answer(self) -> None:
        # Another process may run under a quiet node's name, and that process serves its queries.
        if not self._base.me.quiet:
            await self._base.responder.start()

    async def _start_services(self) -> None:
        me = self._base.me
        services = self._base.stages.services
        self._presence.credentials.start()
        if not me.quiet:
            self._presence.clock_check.start(services)
            transport = self._base.connection.transport
            VoterWatch(
                me, self._base.trust, transport, self._base.diagnostics.problems, self._base.policy_sync
            ).start(services)
            self._presence.key_relay.start(services)
            self._summarizer.start(services)

    async def _start_voter(self) -> None:
        await self._voter.start()
        self._presence.hints.look_soon()

    def _is_persistent(self) -> bool:
        """Return whether this node keeps state on disk. Of concurrent operator processes, only one does."""
        me = self._base.me
        if me.quiet or me.identity.name != OPERATOR:
            return not me.quiet
        try:
            me.store.restart_state.acquire()
        except ConfigError:
            return False
        return True

    async def _connect(self, wait_s: float) -> None:
        await connect_within(
            self._base.connection.transport, self._base.me.name, wait_s, self._base.stages.connection
        )
        self._base.stages.connection.defer(self._base.connection.transport.close)
