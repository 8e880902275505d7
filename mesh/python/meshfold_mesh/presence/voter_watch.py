"""Logs a warning when a node hears no majority of the voters, and another one when they are back.

While the node runs on its grace period, that is one of its problems, so `meshfold status` shows it.
"""

from __future__ import annotations

import asyncio
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.logs import get_logger
from meshfold_core.model.problems import Problems
from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.member.policy_sync import POLICY_LATE_MS
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.transport import NatsTransport
from meshfold_security import Identity

__all__ = ("VoterWatch",)

CHECK_S: Final = 1.0
#: Seconds without a heartbeat after which a voter counts as away. One that has closed does at once.
OFFLINE_S: Final = 5.0
#: While bytes have arrived within so many seconds, heartbeats may be queued behind them.
RECEIVING_S: Final = 3.0

_log = get_logger("meshfold.mesh")


class VoterWatch:
    """Watches the heartbeats of the voters."""

    def __init__(self, me: ThisNode, trust: MeshTrust, transport: NatsTransport, problems: Problems) -> None:
        self._me = me
        self._trust = trust
        self._transport = transport
        self._problems = problems
        #: when the server was last found disconnected; the voters need some time after that to be heard again
        self._disconnected_s = -OFFLINE_S
        #: since when they are away; None if they are heard
        self._offline_s: float | None = None
        #: the answer to a ping that was sent since their heartbeats are overdue
        self._pong: asyncio.Future[bool] | None = None

    def start(self, scope: Scope) -> None:
        """Check every `CHECK_S` from now on."""
        scope.every("watching the voters", CHECK_S, self._watch)

    def _watch(self) -> None:
        self._check(asyncio.get_running_loop().time())
        self._report_grace()

    def _report_grace(self) -> None:
        age_ms = self._trust.policy.age_ms(self._me.clock.mono_ms())
        if age_ms is None or not self._me.grants or (age_ms < POLICY_LATE_MS and self._offline_s is None):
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
            if age_ms >= POLICY_LATE_MS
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
        """Whether heartbeats may still be in transit behind bulk data. Then a ping is, too."""
        if self._pong is None:
            self._pong = self._transport.ping()
            self._pong.add_done_callback(lambda _: self._watch())
        return not self._pong.done() and self._transport.silent_s < RECEIVING_S

    def _is_offline(self, voter: Identity) -> bool:
        """Whether another voter was heard once, and is not heard now."""
        directory = self._trust.directory
        return (
            not self._me.is_ours(voter)
            and directory.last(voter.tag) is not None
            and directory.gone(voter.tag, OFFLINE_S)
        )
