"""`AdviceFollower`: runs the commands that `status` suggests for gaps, losses and dead letters.

It records each with its effect in the history.
"""

import re
from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import Final

from meshfold.testing import CommandFailed, SimulatedMesh
from meshfold_mesh.protocol.problem import Problem, ProblemKind
from testing.tests.life.consumer_commands import ConsumerCommands
from testing.tests.life.model.advice import is_same
from testing.tests.life.model.history import Advice, Command, Finding, History, Loss, Rows
from testing.tests.life.model.violation import CLEAR_S

#: The operator gives up after so many commands.
COMMANDS_MAX: Final = 12
#: Seconds until the next look at `status`. Each further pause is twice as long.
PAUSE_S: Final = 2.0
#: A rewind may wait a minute for events that the store has lost, and so may those downstream.
REWIND_S: Final = 300.0
_COMMAND: Final = re.compile(r"`meshfold ((?:consumer|route) (rewind|redrive|discard|accept-loss)[^`]*)`")
_DEVICE: Final = re.compile(r"has gaps(?: of (\S+?):? )?")


class AdviceFollower:
    def __init__(self, mesh: SimulatedMesh, history: History, consumers: ConsumerCommands) -> None:
        self._mesh = mesh
        self._history = history
        self._consumers = consumers
        #: by consumer: reads the rows that its rewind may change
        self.readers: dict[str, Callable[[], Awaitable[Rows]]] = {}
        #: they do what a finding asks for before its command, such as fixing an error
        self.preparations: list[Callable[[Finding], Awaitable[None]]] = []

    async def findings(self) -> list[Finding]:
        """Return those of `status`, except for the dead letters that bad neighbours cause."""
        problems = (await self._mesh.status()).findings
        found = (_finding(own) for own in problems if not self._consumers.is_expected(own.line))
        return [finding for finding in found if finding is not None]

    async def follow_all(self) -> None:
        """Follow the advice until there is none, and record what is left."""
        self._history.unresolved = await self.follow(lambda _: True)

    async def follow(self, is_selected: Callable[[Finding], bool]) -> list[Finding]:
        """Follow the advice of some findings, one at a time. Return those that it has not got to."""
        findings = await self.findings()
        failed: list[Finding] = []
        for number in range(COMMANDS_MAX + 1):
            left = [own for own in findings if is_selected(own) and not any(is_same(f, own) for f in failed)]
            if not left or number == COMMANDS_MAX:
                break
            findings = await self._follow(left[0])
            failed += [own for own in findings if is_same(left[0], own)]
        return left

    async def _follow(self, finding: Finding) -> list[Finding]:
        mesh = self._mesh
        mesh.record(f"advice: {finding.text}; {finding.fix}")
        for prepare in self.preparations:
            await prepare(finding)
        read = self.readers.get(finding.subject)
        before = None if read is None else await read()
        is_acceptance = finding.verb == "accept-loss"
        gaps = await self._gaps() if is_acceptance else []
        output = await self._run(finding)
        if finding.verb == "rewind":
            await self.wait_for_rewinds()
        end_s = mesh.elapsed_s + CLEAR_S
        pause_s = PAUSE_S
        while True:
            await mesh.advance(pause_s)
            remaining = await self.findings()
            if mesh.elapsed_s > end_s or not any(is_same(finding, own) for own in remaining):
                break
            pause_s *= 2
        unaccepted = await self._gaps() if gaps else []
        accepted = tuple(gap for gap in gaps if gap not in unaccepted)
        after = None if read is None else await read()
        self._history.advice.append(Advice(finding, output, tuple(remaining), before, after, accepted))
        return remaining

    async def wait_for_rewinds(self) -> bool:
        """Wait until no consumer is rewinding, or is about to. Return False after `REWIND_S`."""
        end_s = self._mesh.elapsed_s + REWIND_S
        pause_s = PAUSE_S
        while self._mesh.elapsed_s < end_s:
            await self._mesh.advance(pause_s)
            pause_s = min(2 * pause_s, CLEAR_S / 2)
            if "rewind" not in (await self._mesh.command("consumer ls")).out:
                return True
        return False

    async def _run(self, finding: Finding) -> str:
        """Run the command of a finding, and return what it has printed."""
        command = Command(self._mesh.elapsed_s, finding.subject, "redrive", is_advised=True)
        if finding.verb == "discard":
            command.action = "discard"
        elif finding.verb == "rewind":
            since = re.search(r"--since (\S+)", finding.command)
            command.action = "rewind" if since else "seek"
            command.time_ns = int(datetime.fromisoformat(since[1]).timestamp()) * 10**9 if since else 0
        if finding.verb != "accept-loss":
            self._history.commands.append(command)
        try:
            result = await self._mesh.command(finding.command + " --yes" * (finding.verb != "redrive"))
        except CommandFailed as error:
            return str(error)
        command.is_confirmed = True
        return result.out.strip()

    async def _gaps(self) -> list[Loss]:
        """Return the gaps that `consumer show` lists, if the model has rows to compare them with."""
        billing = self._history.billing
        return [
            Loss(consumer, gap["device"], gap["since_ns"], gap["until_ns"])
            for consumer in (billing.consumers if billing else ())
            for task in (await self._mesh.command(f"consumer show {consumer} --json")).json["consumers"]
            for gap in (task["gaps"]["rows"] if task["gaps"] else ())
        ]


def _finding(problem: Problem) -> Finding | None:
    is_gap = problem.subject.endswith(" gaps")
    if not (is_gap or problem.kind in (ProblemKind.STORE, ProblemKind.DEAD_LETTERS)):
        return None
    commands = _COMMAND.findall(problem.fix)
    assert len(commands) == 1, f"a finding must have one command: {problem.line}"
    command, verb = commands[0]
    subject = problem.subject if problem.kind == ProblemKind.STORE else command.split()[2]
    named = _DEVICE.search(problem.text)
    return Finding(subject, problem.text, problem.fix, command, verb, named and (named[1] or ""))
