"""Answers the commands of an operator for the tasks that this node runs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from meshfold.core import Route, Schema
from meshfold.core.errors import NotLeader, WiringError
from meshfold.core.model.registry import Action
from meshfold.core.model.route_finder import RouteFinder
from meshfold.mesh.consumers.dead_letters import Letter
from meshfold.mesh.consumers.pipelines.graph_runner import GraphRunner
from meshfold.mesh.consumers.pipelines.packed import converted_pieces
from meshfold.mesh.consumers.runner import TaskRunner
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.work_names import TaskName, require_work
from meshfold.mesh.protocol.queues import TASK as QUEUE
from meshfold.mesh.protocol.work import (
    TASK_LETTERS,
    TASK_MOVE,
    TASK_SHOW,
    ChangeTaskLetters,
    DeadEvent,
    MoveTask,
    ShowTask,
    TaskChanged,
    TaskSnapshot,
)
from meshfold.mesh.rpc.responder import Responder
from meshfold.security import GrantBook, Identity

__all__ = ("TaskServer",)

SHOWN_MAX: Final = 20


class TaskServer:
    """Checks grants, changes tasks between two steps, and answers after the commit.

    :param runners: returns the runners that this node runs
    """

    def __init__(
        self, me: ThisNode, book: GrantBook, responder: Responder, runners: Callable[[], list[TaskRunner]]
    ) -> None:
        self._me = me
        self._book = book
        self._runners = runners
        responder.serve(TASK_SHOW, self._show)
        responder.serve(TASK_LETTERS, self._change_letters)
        responder.serve(TASK_MOVE, self._move)

    def _running(self, sender: Identity, work: str, task: str) -> GraphRunner:
        require_work(self._book, sender, work, Action.OWN, Action.KEY_ADMIN)
        name = TaskName(work, task)
        for runner in self._runners():
            if isinstance(runner, GraphRunner) and runner.spec.name == name:
                return runner
        raise NotLeader(f"{self._me.name} does not run {name.text[:100]}", group=work, leader=None)

    async def _show(self, sender: Identity, asked: ShowTask) -> TaskSnapshot:
        runner = self._running(sender, asked.work, asked.task)
        behind = runner.inputs.behind(await runner.inputs.stored())
        letters = runner.state.dead.find(None if asked.event is None else [asked.event])[-SHOWN_MAX:]
        return TaskSnapshot(
            work=asked.work,
            task=asked.task,
            node=self._me.name,
            behind=behind,
            counters=runner.counters,
            dead=len(runner.state.dead),
            dead_letters=[
                self._shown(sender, runner, letter, with_value=asked.event is not None) for letter in letters
            ],
        )

    def _shown(self, sender: Identity, runner: GraphRunner, letter: Letter, *, with_value: bool) -> DeadEvent:
        """The message of an exception often has parts of the value, so both need the same grant."""
        route = Route.parse(letter.address, schema=Schema.bytes())
        book = self._book
        may_open = book.allows_any(sender.tag, [Action.PAYLOAD_OPEN], route.addr)
        if not may_open or book.opens_since(sender.tag, Action.PAYLOAD_OPEN, route.addr):
            return DeadEvent(letter.id, route.text, "")
        return DeadEvent(
            letter.id, route.text, letter.reason, runner.state.dead.value_text(letter) if with_value else ""
        )

    async def _change_letters(self, sender: Identity, asked: ChangeTaskLetters) -> TaskChanged:
        runner = self._running(sender, asked.work, asked.task)
        if asked.task == QUEUE:
            fix = "use `meshfold queue redrive`, `queue cancel` or `queue purge --dead`"
            raise WiringError(f"{asked.work} is a queue", fix=fix, item=asked.work)
        async with runner.changing():
            head = runner.state.head
            if head.command[0] != asked.request:
                dead = runner.state.dead
                letters = dead.find(asked.events)
                if asked.action == "discard":
                    dead.remove(letters)
                else:
                    if letters and not any(letter.packed for letter in letters):
                        raise WiringError(
                            f"these dead letters of {asked.work} have no event that could be delivered again",
                            fix="rewind the consumer to compute a skipped result again, and discard its letter",
                            item=asked.work,
                        )
                    letters = [letter for letter in letters if _can_be_taken(runner, letter)]
                    dead.redrive(letters)
                count = len(letters)
                runner.state.counters["discarded" if asked.action == "discard" else "redriven"] += count
                head.command = asked.request, count
            answer = TaskChanged(head.command[1])
        return answer

    async def _move(self, sender: Identity, asked: MoveTask) -> TaskChanged:
        runner = self._running(sender, asked.work, asked.task)
        if runner.spec.name.inbox in runner.spec.inputs:
            raise WiringError("a partition cannot be moved alone", fix="move the whole work", item=asked.task)
        stored = await runner.inputs.stored()
        async with runner.changing():
            head = runner.state.head
            if head.command[0] != asked.request:
                position = runner.inputs.position().rewound(asked.since_ns)
                skipped: int | None = 0
                if asked.action == "skip":
                    position.since_ns = max(
                        (state.newest.time_ns + 1 for state in stored.values()), default=0
                    )
                    skipped = runner.inputs.behind(stored)
                    runner.state.counters["skipped"] += skipped or 0
                else:
                    runner.state.clear("all" if asked.action == "reset" else "state")
                runner.move_to(position)
                head.command = asked.request, skipped
            answer = TaskChanged(head.command[1])
        return answer


def _can_be_taken(runner: GraphRunner, letter: Letter) -> bool:
    dead = runner.state.dead
    if (event := dead.event_of(letter)) is None:
        return False
    known = RouteFinder((*runner.spec.inputs, *runner.spec.routes)).get(event.route.address)
    if event.payload is None or event.route != known:
        return False
    return (
        event.route != runner.spec.name.inbox
        and not converted_pieces([event], dead.description_of(letter))[0].unusable
    )
