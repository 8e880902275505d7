"""Logs a warning when a node loses contact with a majority of the voters, and another when it returns.

While the node runs on its grace period, it reports that as a problem, which `meshfold status` shows.
"""

import asyncio
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.logs import get_logger
from meshfold_core.model.problems import Problems
from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.transport import NatsTransport
from meshfold_security import Identity

__all__ = ("VoterWatch",)

CHECK_S: Final = 1.0
#: The seconds without a heartbeat after which a voter counts as offline. A voter that has closed counts as
#: offline immediately.
OFFLINE_S: Final = 5.0
#: If bytes arrived within this many seconds, heartbeats may still be queued behind them.
RECEIVING_S: Final = 3.0

_log = get_logger("meshfold.mesh")


class VoterWatch:
    """Watches the heartbeats of the voters."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        transport: NatsTransport,
        problems: Problems,
        policy_sync: PolicySync,
    ) -> None:
        self._policy_sync = policy_sync
        self._me = me
        self._trust = trust
        self._transport = transport
        self._problems = problems
        #: when the connection was last seen down; after that, the voters' heartbeats need some time to resume
        self._disconnected_s = -OFFLINE_S
        #: since when the voters are offline; None if they are reachable
        self._offline_s: float | None = None
        #: the result of a ping that was sent after their heartbeats became overdue
        self._pong: asyncio.Future[bool] | None = None

    def start(self, scope: Scope) -> None:
        """Check every `CHECK_S` from now on."""
        scope.every("watching the voters", lambda: self._me.reporting.check_s(CHECK_S), self._watch)

    def _watch(self) -> None:
        self._check(asyncio.get_running_loop().time())
        self._report_grace()

    def _report_grace(self) -> None:
        age_ms = self._trust.policy.age_ms(self._me.clock.mono_ms())
        late_ms = self._policy_sync.late_ms
        if age_ms is None or not self._me.grants or (age_ms < late_ms and self._offline_s is None):
            self._problems.clear("grace")
            return
        left_ms = self._trust.policy.record.grace_ms - age_ms
        effect = (
            f"its grace period ends in {duration_text(left_ms)}; until then a revoked reader may still"
            " read its routes"
            if left_ms > 0
            else "its grace period has ended, so it sends nothing"
        )
        cause = (
            f"no voter has confirmed the policy for {duration_text(age_ms)}"
            if age_ms >= late_ms
            else "it hears no majority of the voters"
        )
        self._problems.report("grace", f"{cause}: {effect}")

    def _check(self, now_s: float) -> None:
        trust = self._trust
        if not self._transport.connected:
            # No voter can be heard. The transport logs that itself.
            self._disconnected_s = now_s
            return
        offline = [voter.name for voter in trust.voters if self._is_offline(voter)]
        majority = 2 * len(offline) < len(trust.voters)
        if majority:
            self._pong = None
        elif self._offline_s is None and self._may_be_queued():
            return
        if self._offline_s is not None and majority:
            _log.warning("%s hears the voters again after %.0f s", self._me.name, now_s - self._offline_s)
            self._offline_s = None
        elif self._offline_s is None and not majority and now_s - self._disconnected_s >= OFFLINE_S:
            _log.warning(
                "%s does not hear %s, so nothing is granted or revoked; its routes stop after the grace"
                " period of %s",
                self._me.name,
                f"the voter{'s' * (len(offline) > 1)} {', '.join(offline)}",
                duration_text(trust.policy.record.grace_ms),
            )
            self._offline_s = now_s

    def _may_be_queued(self) -> bool:
        """Return whether heartbeats may still be queued behind bulk data, in which case a ping is too."""
        if self._pong is None:
            self._pong = self._transport.ping()
            self._pong.add_done_callback(lambda _: self._watch())
        return not self._pong.done() and self._transport.silent_s < RECEIVING_S

    def _is_offline(self, voter: Identity) -> bool:
        """Return whether another voter was seen before but is silent now."""
        directory = self._trust.directory
        return (
            not self._me.is_ours(voter)
            and directory.last(voter.tag) is not None
            and directory.gone(voter.tag, OFFLINE_S)
        )
