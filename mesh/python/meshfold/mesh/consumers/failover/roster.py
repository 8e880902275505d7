"""What the candidates of a work know about each other. They exchange their reports through the voters."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Final

import msgspec

from meshfold.core.errors import TransportTimeout
from meshfold.mesh.consumers.failover.placement import place
from meshfold.mesh.member.work_names import TaskName
from meshfold.mesh.protocol.elections import WORK_ROSTER, CandidateReport
from meshfold.mesh.rpc.voter_client import VoterClient

__all__ = ("Roster", "TaskReport")

#: Timeout of a report, in seconds. It doubles while the voters are too slow for it.
ASK_S: Final = WORK_ROSTER.timeout_s
ASK_S_MAX: Final = 8.0
#: Equal answers in a row before tasks are handed over. A new leader of the voters does not know all candidates at first.
STABLE_ROUNDS: Final = 3


class TaskReport(msgspec.Struct, array_like=True, frozen=True):
    """What a candidate says about one task."""

    #: of the lease under which it runs the task; 0 if it does not
    token: int
    #: number of the last commit that it has in memory
    commit: int
    #: whether it found that the journal has lost commits
    behind: bool
    #: as of that commit
    counters: dict[str, int]
    #: whether it waits before an event that only another version of the program can use
    outdated: bool = False
    #: whether it runs the task with a state so large that standbys should follow the journal
    is_large: bool = False


class Roster:
    """The last reports of all candidates that declare the same tasks."""

    def __init__(self, voters: VoterClient, node: str, tasks: Sequence[TaskName]) -> None:
        self._voters = voters
        self._node = node
        self._tasks = tasks
        self._reports: dict[str, dict[str, TaskReport]] = {}
        self._placed: dict[str, str] = {}
        self._rounds = 0
        self._ask_s = ASK_S
        #: the highest commit of each task that a candidate has reported, even one that is gone
        self.highest = {name.task: 0 for name in tasks}
        #: whether a candidate has reported other tasks than ours
        self.has_strangers = False

    def extend(self, tasks: Sequence[TaskName]) -> None:
        """Replace the list of tasks by a longer one."""
        self._tasks = tasks
        self._reports = {}
        self.highest = {name.task: self.highest.get(name.task, 0) for name in tasks}

    async def exchange(self, own: dict[str, TaskReport], ttl_s: float) -> None:
        """Send our report, and take those of the others. Raises as `VoterClient.ask_once`."""
        request = CandidateReport(self._tasks[0].work, int(ttl_s * 1000), msgspec.msgpack.encode(own))
        try:
            answer = await self._voters.ask_once(WORK_ROSTER, request, self._ask_s)
        except TransportTimeout:
            waited_s = self._ask_s
            self._ask_s = min(2 * self._ask_s, ASK_S_MAX)
            raise TransportTimeout(
                f"no voter answered within {round(waited_s, 1):g} s",
                fix="check that the voters run, and that neither they nor this node are overloaded",
                timeout_s=waited_s,
            ) from None
        self._ask_s = max(ASK_S, self._ask_s / 2)
        reports: dict[str, dict[str, TaskReport]] = {}
        for node, raw in answer.reports.items():
            # A candidate whose report does not fit gets no tasks from us.
            with contextlib.suppress(msgspec.MsgspecError):
                report = msgspec.msgpack.decode(raw, type=dict[str, TaskReport])
                if report.keys() == own.keys():
                    reports[node] = report
        self.has_strangers = len(reports) < len(answer.reports)
        self._rounds += 1
        if reports.keys() != self._reports.keys():
            self._placed = place([name.election for name in self._tasks], reports)
            self._rounds = 1
        self._reports = reports
        for report in reports.values():
            for task, reported in report.items():
                self.highest[task] = max(self.highest[task], reported.commit)

    @property
    def stable(self) -> bool:
        """Whether the candidates have been the same for a while."""
        return self._rounds >= STABLE_ROUNDS

    def is_ours(self, name: TaskName) -> bool:
        """Whether this node should campaign for a task. All do for an only task, so that it never moves without need."""
        if len(self._tasks) == 1 or self._placed.get(name.election) == self._node:
            return True
        reports = {node: report[name.task] for node, report in self._reports.items()}
        if (placed := reports.get(self._placed.get(name.election, ""))) is not None and placed.outdated:
            return True
        # A journal that has lost commits is repaired by the node that has them in memory.
        behind = any(reported.behind for reported in reports.values())
        return behind and max(reports, key=lambda node: (reports[node].commit, node)) == self._node

    def holder(self, task: str) -> tuple[str, TaskReport] | None:
        """The node that runs a task, with its report."""
        reports = ((node, report.get(task)) for node, report in self._reports.items())
        running = [(node, reported) for node, reported in reports if reported and reported.token]
        return max(running, key=lambda row: row[1].token, default=None)
