"""The roster: the reports that the candidates of a consumer exchange through the voters.

`place` decides which candidate should run which task, by rendezvous hashing with bounded loads.
"""

import contextlib
import hashlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import product
from typing import Final

import msgspec

from meshfold_core.errors import FrameRejected, TransportTimeout
from meshfold_core.record_codec import NEWEST_LEVEL, EarlierShape, VersionedCodec
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.elections import CONSUMER_ROSTER, CandidateReport
from meshfold_mesh.rpc.voter_client import VoterClient

__all__ = ("Roster", "TaskReport", "place")


def place(tasks: Collection[str], nodes: Collection[str]) -> dict[str, str]:
    """Return the node of each task.

    Loads differ by at most one, and most tasks stay when a node comes or goes.
    """
    if not nodes:
        return {}
    share, spare = divmod(len(tasks), len(nodes))
    placed: dict[str, str] = {}
    load: Counter[str] = Counter()
    for task, node in sorted(product(tasks, nodes), key=_rank):
        if task not in placed and load[node] < share + (spare > 0):
            spare -= load[node] == share
            placed[task] = node
            load[node] += 1
    return placed


def _rank(pair: tuple[str, str]) -> bytes:
    return hashlib.sha256("\0".join(pair).encode()).digest()


#: Timeout of a report, in seconds. It doubles while the voters are too slow for it.
ASK_S: Final = CONSUMER_ROSTER.timeout_s
ASK_S_MAX: Final = 8.0
#: Number of consecutive identical responses before tasks are rebalanced. A newly elected leader of the voters
#: does not know all candidates at first.
STABLE_ROUNDS: Final = 3


class _TaskReportV3(msgspec.Struct, array_like=True, frozen=True):
    """The fields of `TaskReport` at level 3."""

    #: The token of the lease under which the candidate runs the task, or 0 if it does not.
    token: int
    #: number of the last commit that it has in memory
    commit: int
    #: whether it found that the changelog has lost commits
    lagging: bool
    #: as of that commit
    counters: dict[str, int]
    #: Whether the task is paused before an event that only another version of the program can read.
    outdated: bool = False
    #: whether it runs the task with a state so large that standbys should follow the changelog
    is_large: bool = False
    #: The epoch of the assignment under which the candidate runs the task.
    epoch: int = 0
    #: whether it runs no task, because it cannot use their assignment
    waits: bool = False
    #: in the report of the first task: `KeySamples.checks`
    key_checks: dict[str, int] = {}


class TaskReport(_TaskReportV3, frozen=True):
    """What a candidate reports about one task."""

    #: in the report of the first task: `TaskDefinition.version`
    version: bytes = b""


_REPORTS: Final = VersionedCodec(
    "consumer.candidate_report",
    dict[str, TaskReport],
    since=4,
    earlier=[EarlierShape(3, dict[str, _TaskReportV3])],
)


def _active(reports: Mapping[str, Mapping[str, TaskReport]]) -> set[str]:
    return {node for node, report in reports.items() if not any(task.waits for task in report.values())}


class Roster:
    """The latest reports of the candidates.

    Only candidates that declare the same tasks as this node share those tasks with it.
    """

    def __init__(self, voters: VoterClient, node: str, tasks: Sequence[TaskName]) -> None:
        self._voters = voters
        self._node = node
        self._tasks = tasks
        self._reports: dict[str, dict[str, TaskReport]] = {}
        self._placed: dict[str, str] = {}
        self._rounds = 0
        self._ask_s = ASK_S
        #: The reports of the candidates that declare different tasks.
        self._strangers: dict[str, dict[str, TaskReport]] = {}
        #: the highest commit of each task that a candidate has reported, even one that is gone;
        #: and the highest token of all
        self.highest = Counter[str]()
        self._highest_token = 0
        #: The counters of each task, from the last node that ran it.
        self.last_counters: dict[str, Mapping[str, int]] = {}

    async def exchange(self, own: dict[str, TaskReport], ttl_s: float) -> None:
        """Send this node's report, and receive those of the others.

        It raises the errors of `VoterClient.ask_once`.
        """
        request = CandidateReport(
            self._tasks[0].consumer, int(ttl_s * 1000), _REPORTS.encode(own, level=NEWEST_LEVEL)
        )
        try:
            answer = await self._voters.ask_once(CONSUMER_ROSTER, request, self._ask_s)
        except TransportTimeout:
            waited_s = self._ask_s
            self._ask_s = min(2 * self._ask_s, ASK_S_MAX)
            raise TransportTimeout(
                f"no voter responded within {round(waited_s, 1):g} s",
                fix="check that the voters are running, and that neither they nor this node are overloaded",
                timeout_s=waited_s,
            ) from None
        self._ask_s = max(ASK_S, self._ask_s / 2)
        reports: dict[str, dict[str, TaskReport]] = {}
        self._strangers = {}
        for node, raw in answer.reports.items():
            # A candidate whose report is malformed is assigned no tasks by this node.
            with contextlib.suppress(FrameRejected):
                report = _REPORTS.decode_untrusted(raw)
                (reports if report.keys() == own.keys() else self._strangers)[node] = report
        self._rounds += 1
        if (active := _active(reports)) != _active(self._reports):
            self._placed = place([name.election for name in self._tasks], active)
            self._rounds = 1
        self._reports = reports
        for task in own:
            self.highest[task] = max(
                [self.highest[task], *(report[task].commit for report in reports.values())]
            )
            if (holder := self.holder(task)) is not None:
                self._highest_token = max(self._highest_token, holder[1].token)
                self.last_counters[task] = holder[1].counters

    @property
    def epochs(self) -> set[int]:
        """The epochs under which this node's declared tasks are running."""
        return {task.epoch for report in self._reports.values() for task in report.values() if task.token}

    @property
    def other_partitions(self) -> int | None:
        """The number of partitions of a version with different tasks, if it ran more recently than this
        version.

        The value is 0 if that version is not partitioned.
        """
        for report in self._strangers.values():
            if "queue" not in report and any(task.token > self._highest_token for task in report.values()):
                return sum(map(str.isdigit, report))
        return None

    @property
    def active_nodes(self) -> list[str]:
        """The candidates of any version that are not waiting."""
        return sorted(_active(self._reports | self._strangers))

    @property
    def running_token(self) -> int:
        """The highest token under which a task runs, of whichever version; 0 if none runs."""
        reports = (self._reports | self._strangers).values()
        return max((task.token for report in reports for task in report.values()), default=0)

    @property
    def is_first_of_all_waiting(self) -> bool:
        """Whether all candidates wait, and this node has the lowest name."""
        return not self.active_nodes and min(self._reports | self._strangers, default="") == self._node

    def has_other_version(self, version: bytes) -> bool:
        """Return whether a candidate that is not waiting has another version."""
        first = self._tasks[0].task
        return any(self._reports[node][first].version != version for node in _active(self._reports))

    def disagreeing_nodes(self, key_checks: Mapping[str, int]) -> list[str]:
        """Return the candidates that have found another key for one of these events."""
        first = self._tasks[0].task
        return [
            node
            for node, report in self._reports.items()
            if any(key_checks.get(event, key) != key for event, key in report[first].key_checks.items())
        ]

    @property
    def stable(self) -> bool:
        """Whether the candidates have been the same for a while."""
        return self._rounds >= STABLE_ROUNDS

    def is_ours(self, name: TaskName) -> bool:
        """Return whether this node should campaign for a task.

        If there is only one task, all nodes campaign, so that it never moves unnecessarily.
        """
        if len(self._tasks) == 1 or self._placed.get(name.election) == self._node:
            return True
        reports = {node: self._reports[node][name.task] for node in _active(self._reports)}
        if (placed := reports.get(self._placed.get(name.election, ""))) is not None and placed.outdated:
            return True
        # A changelog that has lost commits is repaired by the node that has them in memory.
        lagging = any(reported.lagging for reported in reports.values())
        return lagging and max(reports, key=lambda node: (reports[node].commit, node)) == self._node

    def holder(self, task: str) -> tuple[str, TaskReport] | None:
        """The node that runs a task, with its report."""
        reports = ((node, report.get(task)) for node, report in self._reports.items())
        running = [(node, reported) for node, reported in reports if reported and reported.token]
        return max(running, key=lambda row: row[1].token, default=None)
