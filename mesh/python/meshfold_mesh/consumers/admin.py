"""Serves an operator's commands for the tasks that this node runs, for all kinds of consumers."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Final

from msgspec import structs

from meshfold_core.errors import NotLeader
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.dead_letters import DeadLetterRecord
from meshfold_mesh.consumers.runner import TaskRunner
from meshfold_mesh.consumers.task_consumer import ConsumerHost, TaskConsumer
from meshfold_mesh.member.authorization import administers
from meshfold_mesh.member.consumer_names import may_list_consumer, require_consumer_control
from meshfold_mesh.protocol.access import StoredObject
from meshfold_mesh.protocol.closed_periods import CONSUMER_DIFFERENCES, DifferencePage, ListDifferences
from meshfold_mesh.protocol.consumers import (
    CONSUMER_ACCEPT,
    CONSUMER_LETTERS,
    CONSUMER_SHOW,
    CONSUMER_SYNC,
    RETRYING,
    AcceptedGaps,
    AcceptGaps,
    ChangedDeadLetters,
    ChangeDeadLetters,
    CommandResult,
    DeadLetterRow,
    RunningTask,
    RunningTasks,
    ShowTasks,
    SyncTask,
    task_label,
)
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity

__all__ = ("ConsumerAdmin",)

#: Seconds that a response waits for a task that is being restored, and for the checkpoint that contains a
#: command.
RESTORE_S: Final = 1.0
APPLY_S: Final = 7.0


class ConsumerAdmin:
    """Checks grants, and confirms a change only after it is in a checkpoint.

    :param find: returns the open consumer with a given name
    """

    def __init__(
        self, host: ConsumerHost, responder: Responder, find: Callable[[str], TaskConsumer | None]
    ) -> None:
        self._node = host.me.name
        self._book = host.trust.book
        self._audit = host.diagnostics.audit
        self._waiting = host.waiting
        self._find = find
        self._clock = host.me.clock
        responder.serve(CONSUMER_ACCEPT, self._accept, lookup=self._lookup)
        responder.serve(CONSUMER_DIFFERENCES, self._differences, lookup=self._lookup)
        responder.serve(CONSUMER_SHOW, self._show)
        responder.serve(CONSUMER_SYNC, self._sync, lookup=self._lookup)
        responder.serve(CONSUMER_LETTERS, self._change_letters, lookup=self._lookup)

    def _runner(self, name: str, task: str) -> TaskRunner | None:
        consumer = self._find(name)
        return None if consumer is None else consumer.runner(task)

    async def _wait_for(self, tasks: list[tuple[str, str]]) -> list[TaskRunner]:
        """Return the runners of those of the given tasks that run on this node.

        :raises NotLeader: if none does
        """

        def is_decided(name: str, task: str) -> bool:
            consumer = self._find(name)
            return consumer is None or not consumer.is_restoring(task)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RESTORE_S):
                await poll_until(lambda: all(is_decided(*task) for task in tasks))
        runners = [runner for task in tasks if (runner := self._runner(*task)) is not None]
        if tasks and not runners:
            raise NotLeader(
                f"{self._node} does not run {task_label(*tasks[0])}", group=tasks[0][0], leader=None
            )
        return runners

    async def _lookup(
        self, asked: AcceptGaps | SyncTask | ChangeDeadLetters | ListDifferences
    ) -> StoredObject:
        (runner,) = await self._wait_for([(asked.name, asked.task)])
        inputs = [route.address for route in runner.definition.inputs]
        return StoredObject(inputs, has_failover=not runner.checkpoints.is_local)

    async def _show(self, sender: Identity, asked: ShowTasks) -> RunningTasks:
        runners = await self._wait_for(asked.tasks)
        tasks = [self._shown(sender, runner, asked, is_first=runner is runners[0]) for runner in runners]
        # A list of many tasks has no details.
        if asked.letters and self._may_see_keys(sender, runner := runners[0]):
            gaps = runner.gaps(self._clock.now_ms() * 10**6)
            waiting_for = [] if runner.graph is None else await self._waiting.of([runner.graph])
            tasks[0] = structs.replace(tasks[0], waiting_for=waiting_for, gaps=gaps)
        return RunningTasks(tasks)

    def _may_see_keys(self, sender: Identity, runner: TaskRunner) -> bool:
        inputs = runner.definition.inputs
        return administers(self._book, sender, [route.address for route in inputs]) or all(
            self._book.probe(sender.tag, Action.META_READ, route.addr).allowed for route in inputs
        )

    def _shown(
        self, sender: Identity, runner: TaskRunner, asked: ShowTasks, *, is_first: bool
    ) -> RunningTask:
        task = runner.definition
        if not may_list_consumer(
            self._book, sender, task.name.consumer, [route.address for route in task.inputs]
        ):
            for route in task.inputs:
                self._book.require(sender.tag, Action.META_READ, route.addr)
        letters: list[DeadLetterRecord] = []
        if is_first and (asked.letters or asked.event):
            # The workers of a queue see its jobs anyway.
            if task.kind != "queue" or asked.event:
                inputs = [route.address for route in task.inputs]
                require_consumer_control(
                    self._book,
                    sender,
                    task.name.consumer,
                    inputs,
                    "see the dead letters of",
                    failover=not runner.checkpoints.is_local,
                )
            letters = runner.dead.find([asked.event] if asked.event else None)
            if runner.totals.hidden_letters(runner.dead.shared_events) == runner.dead.shared_events:
                letters = [letter for letter in letters if not letter.is_shared]
            letters = letters[-(asked.letters or 1) :]
        return RunningTask(
            name=task.name.consumer,
            task=task.name.task,
            node=self._node,
            failover=not runner.checkpoints.is_local,
            progress=runner.progress(runner.offset()),
            counters=runner.totals.counters(runner.counters)
            | runner.repair_state()
            | ({RETRYING: 1} if runner.is_retrying() else {}),
            letters=[self._row(sender, runner, letter, with_value=bool(asked.event)) for letter in letters],
            queue=runner.queue_details(),
        )

    def _may_open(self, sender: Identity, address: Address) -> bool:
        """Return whether a member may read all values of a route, also those from before its grant."""
        book = self._book
        decision = book.probe(sender.tag, Action.PAYLOAD_OPEN, address)
        return (decision.allowed and not decision.limits) and (
            not book.opens_since(sender.tag, Action.PAYLOAD_OPEN, address)
            or administers(book, sender, (address.text,))
        )

    async def _differences(self, sender: Identity, asked: ListDifferences) -> DifferencePage:
        (runner,) = await self._wait_for([(asked.name, asked.task)])
        outputs = runner.definition.outputs
        for route in () if self._may_see_keys(sender, runner) else outputs:
            self._book.require(sender.tag, Action.META_READ, route.addr)
        page = await runner.differences(asked)
        readable = {route.text for route in outputs if self._may_open(sender, route.addr)}
        hidden = {"stored": None, "recomputed": None, "omitted": "permission"}
        rows = [row if row.route in readable else structs.replace(row, **hidden) for row in page.differences]
        return structs.replace(page, differences=rows)

    def _row(
        self, sender: Identity, runner: TaskRunner, letter: DeadLetterRecord, *, with_value: bool
    ) -> DeadLetterRow:
        """Return the row of a dead letter.

        An exception message often contains parts of the value, so the reason and the value need the same
        grant.
        """
        address = Address.parse(letter.address)
        may_open = self._may_open(sender, address)
        return DeadLetterRow(
            event=letter.id,
            route=address.short,
            events=letter.events,
            at_ms=letter.at_ms,
            attempts=letter.attempts,
            reason=letter.reason if may_open else "",
            group=letter.group,
            value=runner.dead.value_text(letter) if may_open and with_value else "",
        )

    async def _sync(self, sender: Identity, asked: SyncTask) -> CommandResult:
        (runner,) = await self._wait_for([(asked.name, asked.task)])
        consumer = self._find(asked.name)
        assert consumer is not None
        registration = consumer.registration(asked.task)

        def last_result() -> CommandResult:
            current = self._runner(asked.name, asked.task) or runner
            return AppliedCommands.of(current.checkpoints.state.parts).seek

        await registration.report()
        if (command := registration.command) is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(APPLY_S):
                    await poll_until(lambda: last_result().id == command.id)
                    await registration.report()
        return last_result()

    async def _accept(self, sender: Identity, asked: AcceptGaps) -> AcceptedGaps:
        (runner,) = await self._wait_for([(asked.name, asked.task)])
        route = Address.parse(asked.route) if asked.route else None
        async with runner.changing():
            had_gaps = runner.accept_gaps(route, self._clock.now_ms() * 10**6)
        if had_gaps:
            self._audit.record(sender.name, "accept", asked.route, True, f"the gaps of {asked.name}")
        return AcceptedGaps(had_gaps)

    async def _change_letters(self, sender: Identity, asked: ChangeDeadLetters) -> ChangedDeadLetters:
        (runner,) = await self._wait_for([(asked.name, asked.task)])
        async with runner.changing():
            commands = runner.commands
            if commands.request != asked.request:
                letters = runner.dead.find(asked.events)
                changed = runner.redrive(letters) if asked.action == "redrive" else runner.discard(letters)
                events = sum(letter.events for letter in changed)
                commands.request = asked.request
                commands.letters = _changed_letters(letters, changed)
                route = next((source.addr.short for source in runner.definition.inputs), "")
                self._audit.record(sender.name, asked.action, route, True, f"{events} events of {asked.name}")
            answer = commands.letters
        return answer


def _changed_letters(
    selected: Sequence[DeadLetterRecord], changed: Sequence[DeadLetterRecord]
) -> ChangedDeadLetters:
    def count(*, is_shared: bool) -> tuple[int, int, int]:
        done = [letter for letter in changed if letter.is_shared == is_shared]
        unusable = sum(letter.is_shared == is_shared for letter in selected) - len(done)
        return len(done), sum(letter.events for letter in done), unusable

    return ChangedDeadLetters(*count(is_shared=False), shared=count(is_shared=True))
