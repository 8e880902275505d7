"""Answers the query `work_roster`: which nodes are candidates for a work, and what each reported last.

The roster is in the memory of the leader of the voters. Candidates report several times a second, so a new leader soon has it.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, NamedTuple

import msgspec

from meshfold.consensus import Elections
from meshfold.core.errors import QueueFull
from meshfold.core.model.registry import Action
from meshfold.mesh.member.authorization import require_action
from meshfold.mesh.member.runtime import Runtime
from meshfold.mesh.member.work_names import TaskName, require_work
from meshfold.mesh.protocol.records import convert
from meshfold.mesh.rpc.responder import Responder
from meshfold.security import Identity

__all__ = ("RosterHandlers",)

WORKS_MAX: Final = 1024
WORKS_PER_NODE_MAX: Final = 256
CANDIDATES_MAX: Final = 64
REPORT_BYTES_MAX: Final = 10 * 1024


class _Query(msgspec.Struct, forbid_unknown_fields=True):
    work: str
    #: how long the sender counts as a candidate; 0 when it leaves
    ttl_ms: Annotated[int, msgspec.Meta(ge=0, le=60_000)]
    report: Annotated[bytes, msgspec.Meta(max_length=REPORT_BYTES_MAX)]


class _Entry(NamedTuple):
    until_ms: int
    report: bytes


class RosterHandlers:
    """Keeps the candidates of each work."""

    def __init__(self, runtime: Runtime, responder: Responder, elections: Elections) -> None:
        self._runtime = runtime
        self._elections = elections
        self._works: dict[str, dict[str, _Entry]] = {}
        responder.answers("work_roster", self._answer)
        responder.answers("work_ls", self._list)

    async def _list(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `work_ls`: the works in which a task with this name runs."""
        require_action(self._runtime.book, sender, Action.META_READ, "list work")
        names = [TaskName.of_election(one.token.election) for one in await self._elections.all()]
        return {"works": [name.work for name in names if name is not None and name.task == args.get("task")]}

    async def _answer(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        query = convert(args, _Query)
        require_work(self._runtime.book, sender, query.work, Action.OWN)
        # This raises on a voter that does not lead, so all candidates end up at the same one.
        await self._elections.current(TaskName(query.work, "main").election)
        now_ms = self._runtime.clock.mono_ms()
        if query.work not in self._works:
            self._works = {work: found for work in self._works if (found := self._living(work, now_ms))}
        if sender.name not in self._living(query.work, now_ms):
            self._require_place(sender.name, query.work, now_ms)
        roster = self._living(query.work, now_ms) | {sender.name: _Entry(now_ms + query.ttl_ms, query.report)}
        if len(roster) > CANDIDATES_MAX or len(self._works) + (query.work not in self._works) > WORKS_MAX:
            raise QueueFull(
                f"a mesh has at most {WORKS_MAX} works with {CANDIDATES_MAX} candidates each",
                route=query.work,
                capacity=CANDIDATES_MAX,
            )
        self._works[query.work] = roster
        return {"reports": {name: entry.report for name, entry in roster.items()}}

    def _require_place(self, node: str, work: str, now_ms: int) -> None:
        taken = sum(node in roster and roster[node].until_ms > now_ms for roster in self._works.values())
        if taken >= WORKS_PER_NODE_MAX:
            raise QueueFull(
                f"{node} can be a candidate for at most {WORKS_PER_NODE_MAX} works",
                fix="declare this one on other nodes",
                route=work,
                capacity=WORKS_PER_NODE_MAX,
            )

    def _living(self, work: str, now_ms: int) -> dict[str, _Entry]:
        return {name: entry for name, entry in self._works.get(work, {}).items() if entry.until_ms > now_ms}
