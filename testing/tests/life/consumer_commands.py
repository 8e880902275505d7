"""`ConsumerCommands`: what the operator asks about consumers, and does to them.

It records both in the history.
"""

import re
from collections import Counter
from datetime import UTC, datetime
from typing import Final

from meshfold.testing import SimulatedMesh
from testing.tests.life.model.audits import disagreements
from testing.tests.life.model.history import Audit, Command, ConsumerAction, DeadLetter, TaskSeen
from testing.tests.life.world import OWN_ERROR, World

#: The commands of an audit run one after the other, so they are repeated if they disagree.
AUDITS_MAX: Final = 4
AUDIT_PAUSE_S: Final = 3.0
_IN_STATUS: Final = re.compile(r"the consumer (\S+?)(?:/\d+)? has dead letters: (\d+)")
_IN_REASON: Final = re.compile(rf"{OWN_ERROR} for reading (\d+)")


class ConsumerCommands:
    def __init__(self, mesh: SimulatedMesh, world: World) -> None:
        self._mesh = mesh
        self._world = world
        self._history = world.history
        #: The consumers that read a bad neighbour, and therefore always have dead letters.
        self.ignored: set[str] = set()

    def is_expected(self, problem: str) -> bool:
        """Return whether a line of `status` only counts the dead letters of an ignored consumer."""
        match = _IN_STATUS.search(problem)
        return match is not None and match[1] in self.ignored and "is full" not in problem

    async def run(self, action: ConsumerAction, consumer: str, *, check: bool = True) -> None:
        """:param check: False if other troubles may make it fail"""
        command = Command(self._mesh.elapsed_s, consumer, action)
        self._history.commands.append(command)
        options = "" if action == "redrive" else " --yes"
        verb = "rewind" if action == "seek" else action
        result = await self._mesh.command(f"consumer {verb} {consumer}{options}", check=check)
        command.is_confirmed = result.code == 0

    async def rewind(self, consumer: str, time_ns: int) -> None:
        """Seek back to the second of an event time."""
        seconds = time_ns // 10**9
        command = Command(self._mesh.elapsed_s, consumer, "rewind", time_ns=seconds * 10**9)
        self._history.commands.append(command)
        to = datetime.fromtimestamp(seconds, UTC).isoformat()
        result = await self._mesh.command(f"consumer rewind {consumer} --since {to} --yes", check=False)
        command.is_confirmed = result.code == 0

    async def look_at_dead_letters(self, consumer: str) -> int:
        """Record those of a consumer, and return how many it has."""
        asked_at = self._mesh.elapsed_s
        shown = await self._mesh.command(f"consumer show {consumer} --json", check=False)
        tasks = shown.json["consumers"] if shown.code == 0 else ()
        letters = [letter for task in tasks for letter in task["dead_letters"]]
        for letter in letters:
            # A result has no event, and the port of an actor has events of its own.
            named = _IN_REASON.search(letter["reason"])
            number = self._world.numbers.get(letter["event"]) or (named and int(named[1]))
            assert number, f"no reading belongs to {letter}"
            is_result = letter["event"].startswith("result-")
            self._history.dead_letters.append(
                DeadLetter(asked_at, consumer, number, letter["reason"], is_result)
            )
        return len(letters)

    async def audit(self, *, is_idle: bool) -> None:
        """Record what the commands say about all consumers."""
        audit = await self._audit(is_idle)
        for _ in range(AUDITS_MAX - 1):
            if not any(disagreements(self._history, audit)):
                break
            await self._mesh.advance(AUDIT_PAUSE_S)
            audit = await self._audit(is_idle)
        self._history.audits.append(audit)

    async def _audit(self, is_idle: bool) -> Audit:
        mesh = self._mesh
        rows = (await mesh.command("consumer ls --json")).json["consumers"]
        rows = [row for row in rows if row["name"] not in self.ignored]
        tasks = tuple(
            TaskSeen(row["name"], row["running"], row["lag"], row["dead"], row["missed"]) for row in rows
        )
        in_status = Counter[str]()
        for consumer, count in _IN_STATUS.findall("\n".join((await mesh.status()).problems)):
            if consumer not in self.ignored:
                in_status[consumer] += int(count)
        with_letters = dict.fromkeys(task.consumer for task in tasks if task.dead)
        shown = {consumer: await self.look_at_dead_letters(consumer) for consumer in with_letters}
        flow = (await mesh.command("status --flow --json", check=False)).json
        pending = sum(row["pending"] for row in flow["routes"])
        in_flow = Counter[str]()
        for row in flow["routes"]:
            in_flow[(row.get("task") or "").rpartition("/")[0]] += row["dead_letters"]
        return Audit(mesh.elapsed_s, is_idle, tasks, in_status, shown, pending, flow["unexplained"], in_flow)
