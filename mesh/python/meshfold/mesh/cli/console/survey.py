"""The latest answers of all nodes, shared by all open pages.

A new node is asked everything at once. After that each step sends one query, the one that has waited longest. So the cost does not grow
with the number of nodes; the age of the answers does. Without an open page there are no steps.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from meshfold.core.concurrency.tasks import end_jobs
from meshfold.core.errors import MeshfoldError
from meshfold.mesh.cli.checks import DISK_BYTES_MIN
from meshfold.mesh.cli.groups import groups_of, problems_of
from meshfold.mesh.clock_offset import WARN_MS, ahead_ms, offset_text
from meshfold.mesh.node import Node
from meshfold.mesh.runtime.authorization import administers
from meshfold.security import Identity

__all__ = ("STEP_S", "Survey")

STEP_S: Final = 0.2
ASK_S: Final = 5.0
#: How often the voters are asked for the members and the leaders.
VOTERS_S: Final = 2.0
#: After such a pause, all answers are too old to be shown.
PAUSE_S: Final = 10.0
#: How many times longer than `flow` each query waits.
PERIODS: Final = {"flow": 1, "status": 4, "catalog": 4}


class Survey:
    """Keeps `parts` up to date: `mesh`, and `COMMAND/NODE` for each answer. A part is replaced, never changed."""

    def __init__(self, node: Node) -> None:
        self.parts: dict[str, Any] = {}
        self._runtime = node.session.runtime
        self._requester = node.session.requester
        self._discovery = node.session.discovery
        self._members: dict[str, Identity] = {}
        self._asked: dict[tuple[str, str], float] = {}
        self._jobs: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._errors: dict[tuple[str, str], str] = {}
        self._silent: list[str] = []
        self._stepped = self._listed = float("-inf")

    def step(self) -> None:
        """Send the queries that are due. More than one call in `STEP_S` has no effect."""
        now = time.monotonic()
        if now - self._stepped < STEP_S * 0.9:
            return
        if now - self._stepped > PAUSE_S:
            self._keep_members({})
            self.parts.clear()
        self._stepped = now
        if now - self._listed >= VOTERS_S:
            self._listed = now
            self._start(("members", ""), self._list_members)
        elif idle := self._asked.keys() - self._jobs.keys():
            self._ask(*max(idle, key=lambda key: (now - self._asked[key]) / PERIODS[key[0]]))

    async def close(self) -> None:
        """Cancel the open queries."""
        await end_jobs(list(self._jobs.values()))

    def _start(self, key: tuple[str, str], work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if key not in self._jobs:
            self._jobs[key] = asyncio.create_task(self._run(key, work))
            self._jobs[key].add_done_callback(lambda _: self._jobs.pop(key))

    async def _run(self, key: tuple[str, str], work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        before = self._errors.get(key)
        try:
            await work()
            self._errors.pop(key, None)
        except MeshfoldError as error:
            self._errors[key] = str(error)
            self.parts.pop("/".join(key), None)
        if key[0] in ("members", "status") or before != self._errors.get(key):
            self._summarize()

    async def _list_members(self) -> None:
        everyone, voters = await self._discovery.everyone(), self._runtime.voters
        members = {one.name: one for one in (*voters, *everyone.living)}
        if everyone.complete:
            self._keep_members(members)
            self._silent = list(everyone.silent)
        else:
            self._members |= members
        for name in self._members:
            for command in PERIODS:
                if (command, name) not in self._asked:
                    self._ask(command, name)
        for voter in voters:
            self._ask("status", voter.name)

    def _keep_members(self, members: dict[str, Identity]) -> None:
        self._members = members
        for key in [key for key in self._asked if key[1] not in members]:
            del self._asked[key]
            self._errors.pop(key, None)
            self.parts.pop("/".join(key), None)
            if key in self._jobs:
                self._jobs[key].cancel()

    def _ask(self, command: str, name: str) -> None:
        self._asked[command, name] = time.monotonic()
        self._start((command, name), partial(self._query, command, self._members[name]))

    async def _query(self, command: str, member: Identity) -> None:
        begun_ms = time.time_ns() // 1_000_000
        answer = await self._requester.ask(member, command, {}, ASK_S)
        if command == "status":
            answer["ahead_ms"] = -ahead_ms(begun_ms, answer["now_ms"], time.time_ns() // 1_000_000)
        elif command == "catalog":
            answer = {"routes": [row for row in answer["routes"] if row["direction"] == "share"]}
        self.parts[f"{command}/{member.name}"] = answer

    def _summarize(self) -> None:
        runtime = self._runtime
        voters = [voter.name for voter in runtime.voters]
        answers = {name: found for name in self._members if (found := self.parts.get(f"status/{name}"))}
        unheard = [("status", name) for name in voters if name not in answers]
        if any(key in self._asked and key not in self._errors for key in unheard):
            return  # a voter that has not answered yet is no problem yet
        groups, problems = groups_of(answers, voters)
        errors = {name: error for (_, name), error in self._errors.items()}
        problems += [f"no answer from {name or 'the voters'}: {error}" for name, error in errors.items()]
        problems += [line for name, status in answers.items() for line in _machine_problems(name, status)]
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


def _machine_problems(name: str, status: dict[str, Any]) -> list[str]:
    problems: list[str] = []
    if abs(status["ahead_ms"]) >= WARN_MS:
        offset = offset_text(status["ahead_ms"])
        problems.append(f"the clock of {name} is {offset} that of the console; set both by NTP")
    if (disk := status.get("disk")) and disk["free"] < DISK_BYTES_MIN:
        problems.append(f"{name} has {disk['free'] // 2**20} MiB left for its state; free some space")
    return problems
