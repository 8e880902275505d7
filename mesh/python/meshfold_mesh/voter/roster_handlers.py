"""Serves `consumer_roster`: which nodes are candidates for a consumer, and what each last reported.

The roster exists only in the memory of the leading voter. Candidates report several times a second, so a new
leader rebuilds it quickly.
"""

from typing import Final, NamedTuple

from meshfold_consensus.elections import Elections
from meshfold_core.errors import QueueFull
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.member.budgets import Budgets
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.elections import (
    CONSUMER_ROSTER,
    CandidateReport,
    CandidateReports,
)
from meshfold_mesh.protocol.limits import FAILOVER_CONSUMERS
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity

__all__ = ("RosterHandlers",)

CONSUMERS_MAX: Final = 1024
CANDIDATES_MAX: Final = 64


class _Entry(NamedTuple):
    until_ms: int
    report: bytes


class RosterHandlers:
    """Keeps the candidates of each consumer."""

    def __init__(
        self,
        clock: HybridClock,
        responder: Responder,
        elections: Elections,
        budgets: Budgets,
    ) -> None:
        self._clock = clock
        self._budget = budgets.create(FAILOVER_CONSUMERS)
        self._elections = elections
        self._rosters: dict[str, dict[str, _Entry]] = {}
        responder.serve(CONSUMER_ROSTER, self._handle)

    async def _handle(self, sender: Identity, request: CandidateReport) -> CandidateReports:
        # This raises on a voter that does not lead, so all candidates end up at the same one.
        await self._elections.current(TaskName(request.consumer, "main").election)
        now_ms = self._clock.mono_ms()
        if request.consumer not in self._rosters:
            self._rosters = {
                consumer: living for consumer in self._rosters if (living := self._living(consumer, now_ms))
            }
        if sender.name not in self._living(request.consumer, now_ms):
            self._require_place(sender.name, request.consumer, now_ms)
        roster = self._living(request.consumer, now_ms) | {
            sender.name: _Entry(now_ms + request.ttl_ms, request.report)
        }
        if (
            len(roster) > CANDIDATES_MAX
            or len(self._rosters) + (request.consumer not in self._rosters) > CONSUMERS_MAX
        ):
            raise QueueFull(
                f"a mesh has at most {CONSUMERS_MAX} consumers with {CANDIDATES_MAX} candidates each",
                route=request.consumer,
                capacity=CANDIDATES_MAX,
            )
        self._rosters[request.consumer] = roster
        return CandidateReports({name: entry.report for name, entry in roster.items()})

    def _require_place(self, node: str, consumer: str, now_ms: int) -> None:
        member = member_of(node)
        others = (self._living(other, now_ms) for other in self._rosters if other != consumer)
        self._budget.require(member, 1 + sum(member in map(member_of, roster) for roster in others))

    def _living(self, consumer: str, now_ms: int) -> dict[str, _Entry]:
        return {
            name: entry for name, entry in self._rosters.get(consumer, {}).items() if entry.until_ms > now_ms
        }
