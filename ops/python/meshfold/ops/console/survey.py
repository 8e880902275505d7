"""The latest answers of all nodes, shared by all open pages.

A new node is asked everything at once. After that the schedule chooses the queries of each step. Without an open page there are no steps.
"""

from __future__ import annotations

import asyncio
import heapq
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from functools import partial
from typing import Any, Final

from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import ConfigError, MeshfoldError
from meshfold.mesh.base.clock_offset import WARN_MS, ahead_ms, offset_text
from meshfold.mesh.member.authorization import administers
from meshfold.mesh.node import Node
from meshfold.mesh.protocol.flow_totals import totals_of
from meshfold.ops.cli.checks import DISK_BYTES_MIN
from meshfold.ops.cli.groups import groups_of, problems_of
from meshfold.ops.console.schedule import PERIODS_S, STEP_S, Part, Schedule, pause_after
from meshfold.ops.console.sites import site_of, site_problems
from meshfold.security import Identity

__all__ = ("Document", "Survey")

Document = dict[str, Any]

ASK_S: Final = 5.0
#: How often the member list is read, and the voters are asked for the leaders.
VOTERS_S: Final = 2.0
#: After such a pause, all answers are too old to be shown.
PAUSE_S: Final = 10.0
#: A page repeats what it shows, and the survey forgets it after this time.
WATCH_S: Final = 5.0
WATCHED_MAX: Final = 256
#: The period of what is expensive to answer and changes slowly, while a page shows it.
SLOW_S: Final = 1.0


class Survey:
    """Keeps `parts` up to date: `mesh`, and `KIND/NODE` for each answer, with its time `at`. A part is replaced, never changed."""

    def __init__(self, node: Node, scope: Scope) -> None:
        self._scope = scope
        self.parts: dict[str, Any] = {}
        self._runtime = node.session.runtime
        self._requester = node.session.requester
        self._discovery = node.session.discovery
        self._members: dict[str, Identity] = {}
        self._kinds = {
            "totals": self._totals,
            "status": self._status,
            "flow": self._flow,
            "watched": self._watched_flow,
            "catalog": self._catalog,
            "link": self._link,
        }
        self._schedule = Schedule()
        self._shown: dict[str, float] = {}
        self._reads: dict[str, frozenset[str]] = {}
        self._jobs: dict[Part, asyncio.Task[None]] = {}
        self._errors: dict[Part, str] = {}
        self._silent: list[str] = []
        self._stepped = self._listed = float("-inf")

    def step(self) -> None:
        """Send the queries that are due. More than one call in `STEP_S` has no effect."""
        now = time.monotonic()
        if now // STEP_S == self._stepped // STEP_S:
            return
        if now - self._stepped > PAUSE_S:
            self._keep_members({})
            self.parts.clear()
        self._stepped = now
        if now - self._listed >= VOTERS_S:
            self._listed = now
            self._start(("members", ""), self._list_members)
        self._shown = {subject: at for subject, at in self._shown.items() if now - at < WATCH_S}
        for part in self._schedule.due(now, dict(self._watched()), self._jobs):
            self._ask(*part)

    def watch(self, subjects: Sequence[str]) -> None:
        """Prefer what a page shows for the next `WATCH_S` seconds: `map`, `health`, or routes."""
        shown = self._shown | dict.fromkeys(subjects, time.monotonic())
        self._shown = dict(heapq.nlargest(WATCHED_MAX, shown.items(), key=lambda item: item[1]))

    def _watched(self) -> Iterator[tuple[Part, float]]:
        for name, routes in self._reads.items():
            if routes and "map" in self._shown:
                yield ("totals", name), pause_after(len(routes))
            if not routes.isdisjoint(self._shown):
                yield ("watched", name), STEP_S
            if "health" in self._shown:
                yield ("status", name), SLOW_S
            if "map" in self._shown and f"link/{name}" in self.parts:
                yield ("link", name), SLOW_S

    def _start(self, key: Part, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if key not in self._jobs:
            self._jobs[key] = self._scope.isolate(f"asking for {key[0]}", self._run(key, work))
            self._jobs[key].add_done_callback(lambda _: self._jobs.pop(key))

    async def _run(self, key: Part, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        before = self._errors.get(key)
        first = "/".join(key) not in self.parts
        try:
            await work()
            if self._errors.pop(key, None):  # the node is back
                for other in self._errors.keys() & {(kind, key[1]) for kind in PERIODS_S}:
                    self._ask(*other)
        except MeshfoldError as error:
            if key[0] != "watched":  # nobody may ask for that again, so its error would stay
                self._errors[key] = str(error)
            self.parts.pop("/".join(key), None)
        changed = key[0] == "status" and (first or self.parts.get("/".join(key), {}).get("groups"))
        if key[0] == "members" or changed or before != self._errors.get(key):
            self._summarize()

    async def _list_members(self) -> None:
        self._discovery.member_list.subscribe()
        everyone = await self._discovery.everyone()
        voters = self._runtime.voters
        members = {one.name: one for one in (*voters, *everyone.living)}
        if everyone.complete:
            self._keep_members(members)
            self._silent = list(everyone.silent)
        else:
            self._members |= members
        for name in self._members:
            for kind in PERIODS_S:
                if (kind, name) not in self._schedule.asked and (kind != "link" or name.startswith("link-")):
                    self._ask(kind, name)
        for voter in voters:
            self._ask("status", voter.name)

    def _keep_members(self, members: dict[str, Identity]) -> None:
        self._members = members
        for key in [key for key in self._schedule.asked if key[1] not in members]:
            del self._schedule.asked[key]
            self._reads.pop(key[1], None)
            self._errors.pop(key, None)
            self.parts.pop("/".join(key), None)
            if key in self._jobs:
                self._jobs[key].cancel()

    def _ask(self, kind: str, name: str) -> None:
        self._schedule.asked[kind, name] = time.monotonic()
        self._start((kind, name), partial(self._query, kind, self._members[name]))

    async def _query(self, kind: str, member: Identity) -> None:
        key = f"{kind}/{member.name}"
        begun = time.monotonic()
        if answer := await self._kinds[kind](member):
            self.parts[key] = answer | {"at": begun}
        else:
            self.parts.pop(key, None)

    async def _status(self, member: Identity) -> Document:
        begun_ms = time.time_ns() // 1_000_000
        answer = await self._requester.ask(member, "status", {}, ASK_S)
        answer.pop("members", None)
        return answer | {"ahead_ms": -ahead_ms(begun_ms, answer["now_ms"], time.time_ns() // 1_000_000)}

    async def _catalog(self, member: Identity) -> Document:
        answer = await self._requester.ask(member, "catalog", {}, ASK_S)
        return {"routes": [row for row in answer["routes"] if row["direction"] == "share"]}

    async def _flow(self, member: Identity) -> Document:
        answer = await self._requester.ask(member, "flow", {}, ASK_S)
        self._reads[member.name] = frozenset(row["route"] for row in answer["routes"])
        return answer

    async def _watched_flow(self, member: Identity) -> Document:
        only = " ".join(self._reads[member.name].intersection(self._shown))
        return await self._requester.ask(member, "flow", {"only": only}, ASK_S)

    async def _totals(self, member: Identity) -> Document:
        answer = await self._requester.ask(member, "flow", {"totals": True}, ASK_S)
        # Earlier versions answer with all rows.
        totals = answer.get("totals") or totals_of(answer["routes"])
        totals |= {"shared": answer.get("shared"), "outboxes": answer.get("outboxes", [])}
        if _shape(totals) != _shape(self.parts.get(f"totals/{member.name}", totals)):
            for kind in ("flow", "catalog"):
                self._schedule.expire((kind, member.name))
        return totals

    async def _link(self, member: Identity) -> Document:
        try:
            answer = await self._requester.ask(member, "link", {}, ASK_S)
        except ConfigError:
            return {}  # the node has such a name, but runs no link
        return site_of(answer, self.parts.get(f"link/{member.name}"), time.monotonic())

    def _summarize(self) -> None:
        runtime = self._runtime
        voters = [voter.name for voter in runtime.voters]
        answers = {name: found for name in self._members if (found := self.parts.get(f"status/{name}"))}
        unheard = [("status", name) for name in voters if name not in answers]
        if any(key in self._schedule.asked and key not in self._errors for key in unheard):
            return  # a voter that has not answered yet is no problem yet
        groups, problems = groups_of(answers, voters)
        errors = {name: error for (_, name), error in self._errors.items()}
        problems += [f"no answer from {name or 'the voters'}: {error}" for name, error in errors.items()]
        problems += [line for name, status in answers.items() for line in _machine_problems(name, status)]
        sites = filter(None, (self.parts.get(f"link/{name}") for name in self._members))
        problems += [line for site in sites for line in site_problems(site)]
        self.parts["mesh"] = {
            "name": runtime.context.mesh,
            "user": runtime.name,
            "administers": administers(runtime.book, runtime.identity),
            "nodes": sorted({*self._members, *self._silent}),
            "silent": sorted({*self._silent, *errors} - {""}),
            "voters": voters,
            "groups": groups,
            "problems": sorted({*problems, *problems_of(answers, voters)}),
        }


def _shape(totals: Document) -> object:
    """What changes when a node begins or ends to share or read a route."""
    return (
        totals["shared"],
        totals["routes"],
        {name: one["routes"] for name, one in totals["producers"].items()},
    )


def _machine_problems(name: str, status: dict[str, Any]) -> list[str]:
    problems: list[str] = []
    if abs(status["ahead_ms"]) >= WARN_MS:
        offset = offset_text(status["ahead_ms"])
        problems.append(f"the clock of {name} is {offset} that of the console; set both by NTP")
    if (disk := status.get("disk")) and disk["free"] < DISK_BYTES_MIN:
        problems.append(f"{name} has {disk['free'] // 2**20} MiB left for its state; free some space")
    return problems
