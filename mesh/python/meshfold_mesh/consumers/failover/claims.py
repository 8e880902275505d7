"""Acquires the leases and changelogs of all tasks of a consumer, so that one node can rewrite their
checkpoints.
"""

import contextlib
from collections.abc import AsyncGenerator, Sequence

from meshfold_consensus import Candidate
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import NotLeader
from meshfold_mesh.consumers.checkpoints.outputs import Outputs
from meshfold_mesh.consumers.failover.broker_checkpoints import BrokerCheckpoints
from meshfold_mesh.consumers.failover.failover_supervisor import FailoverSupervisor
from meshfold_mesh.consumers.failover.handover import ClaimedTask
from meshfold_mesh.consumers.failover.roster import Roster
from meshfold_mesh.consumers.options import PARTITIONS_MAX, ConsumerOptions
from meshfold_mesh.consumers.partitions.assignment import task_names
from meshfold_mesh.consumers.runner import RunContext, TaskDefinition
from meshfold_mesh.consumers.task_consumer import ConsumerHost
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.consumers import CONSUMER_TASKS, SetTasks

__all__ = ("TaskClaims",)


class TaskClaims:
    """The claims of one consumer on one node.

    :param tasks: the tasks that this version declares
    """

    def __init__(
        self,
        host: ConsumerHost,
        context: RunContext,
        options: ConsumerOptions,
        tasks: Sequence[TaskDefinition],
        outputs: Outputs,
    ) -> None:
        self.host = host
        self.context = context
        self.options = options
        self.first = tasks[0]
        self.outputs = outputs
        self.roster = Roster(host.voters, host.me.name, [task.name for task in tasks])
        #: By task, including tasks that only another version declares.
        self.candidacies: dict[str, FailoverSupervisor] = {}

    def candidate(self, task: TaskDefinition) -> Candidate:
        """Return the election candidate for a task."""
        host = self.host
        return Candidate(task.name.election, host.electorate, host.me.clock.physical, self.options.lease_s)

    async def has_changelog(self, task: str) -> bool:
        """Return whether any version has declared a task. It raises the errors of `VoterClient.ask`."""
        return await self.context.log.state(TaskName(self.options.name, task).changelog) is not None

    async def _task_names(self, *, with_main: bool) -> list[str]:
        partitions = self.options.partitions or 0
        names = task_names(partitions)
        if partitions and (with_main or await self.has_changelog("main")):
            names.append("main")
        for number in range(partitions, PARTITIONS_MAX):
            if not await self.has_changelog(str(number)):
                break
            names.append(str(number))
        return names

    @contextlib.asynccontextmanager
    async def _claimed(self, task: str) -> AsyncGenerator[BrokerCheckpoints]:
        if (supervisor := self.candidacies.get(task)) is None:
            other = self.first.renamed(task)
            supervisor = FailoverSupervisor(
                host=self.host,
                context=self.context,
                definition=other,
                candidate=self.candidate(other),
                roster=self.roster,
                outputs=self.outputs,
            )
            await supervisor.prepare()
            self.candidacies[task] = supervisor
        async with supervisor.claimed() as checkpoints:
            yield checkpoints

    @contextlib.asynccontextmanager
    async def all_tasks(self, *, with_main: bool = False) -> AsyncGenerator[dict[str, ClaimedTask]]:
        """Hold the declared tasks, and all others that have a changelog.

        It waits while one of them runs. It raises the errors of `TaskChangelog.claim`.

        :param with_main: also the task of a version without partitions
        :raises NotLeader: if another version has declared further tasks meanwhile
        """
        names = await self._task_names(with_main=with_main)
        async with contextlib.AsyncExitStack() as stack:
            claimed: dict[str, BrokerCheckpoints] = {}
            # Acquire one lease before the others, so that two nodes cannot deadlock.
            for group in ([name for name in names if name == "main"], list(filter(str.isdigit, names))):
                entered = await all_of(stack.enter_async_context(self._claimed(name)) for name in group)
                claimed.update(zip(group, entered, strict=True))
            if await self._task_names(with_main=with_main) != names:
                raise NotLeader(
                    "another version has declared further tasks", group=self.options.name, leader=None
                )
            yield {name: ClaimedTask(self.first.renamed(name), claimed[name]) for name in names}

    async def announce(self, tasks: Sequence[str], epoch: int) -> None:
        """Report the consumer's new set of tasks to the voters. It raises the errors of `VoterClient.ask`."""
        await self.context.voters.ask(CONSUMER_TASKS, SetTasks(self.options.name, list(tasks), epoch))
