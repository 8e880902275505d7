"""Lets a task continue where it was on the node that this one replaces.

Without failover, its first checkpoint is made from the `TaskResumePoint` that the voters have. With failover,
the checkpoint is at the broker, and is only discarded if a stolen node has saved it.
"""

import asyncio
import contextlib
import os
from typing import Final

import msgspec

from meshfold_core.concurrency.scope import BACKOFF
from meshfold_core.logs import get_logger
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.partitions.assignment import ASSIGNMENT, has_run
from meshfold_mesh.consumers.resume_point import RESUME_POINT
from meshfold_mesh.consumers.runner import RunContext, TaskDefinition
from meshfold_mesh.durable.earlier_runs import RECENT_NS
from meshfold_mesh.protocol.succession import CONSUMER_INHERIT, InheritedTask, InheritTask, replaced_tags
from meshfold_mesh.rpc.voter_client import TRANSIENT

__all__ = ("Succession",)

#: Seconds for which a task waits without a problem.
QUIET_S: Final = 5.0

_log = get_logger("meshfold.mesh")


class Succession:
    """The succession of one task."""

    def __init__(self, context: RunContext, task: TaskDefinition) -> None:
        self._context = context
        self._task = task
        self._is_done = not (task.can_resume and replaced_tags(context.me.identity))

    async def apply(self, checkpoints: Checkpoints) -> None:
        """Call it before each run. It raises the errors of `Checkpoints.commit` and `LogReader.poll`."""
        saved = checkpoints.state.parts
        if self._is_done or (checkpoints.is_local and checkpoints.state.number):
            return
        inherited = await self._ask(failover=not checkpoints.is_local)
        name = self._task.name.text
        parts = None
        if inherited.is_untrusted and has_run(saved):
            _log.warning("%s is rewound, because a stolen node has saved its checkpoint", name)
            parts = {part: saved[part] for part in saved if part == ASSIGNMENT}
        elif inherited.resume:
            try:
                point = RESUME_POINT.decode(inherited.resume)
                parts = await self._task.resumed(self._context, checkpoints, point)
            except msgspec.DecodeError as error:
                _log.warning("%s starts anew, because its reported offset is not valid: %s", name, error)
        if parts is not None:
            producer_id = checkpoints.producer_id.with_incarnation(os.urandom(8))
            await checkpoints.commit(parts, [], producer_id, 0, Rewrite())
        self._is_done = True

    async def _ask(self, *, failover: bool) -> InheritedTask:
        """Long after the replacement, a task that is declared while the node is offline counts as new."""
        context = self._context
        me = context.me
        task = self._task
        policy_sync = context.log.policy_sync
        subject = f"succession of {task.name.text}"
        text = f"the consumer {task.name.text} waits for the voters, who have its last offset"
        timer = context.scope.call_later(QUIET_S, lambda: context.scope.report(subject, text))
        until_ms = (me.predecessors.replaced_ms if me.predecessors else 0) + RECENT_NS // 10**6
        pauses_s = BACKOFF.delays()
        try:
            while failover or me.clock.now_ms() < until_ms or policy_sync.hears_voters:
                left_s = None if failover else max(QUIET_S, (until_ms - me.clock.now_ms()) / 1000)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(left_s):
                        await policy_sync.wait_for_level(CORRECTIONS_LEVEL)
                if me.format_level >= CORRECTIONS_LEVEL:
                    try:
                        query = InheritTask(*task.name, task.kind, failover)
                        return await context.voters.ask(CONSUMER_INHERIT, query)
                    except TRANSIENT as error:
                        _log.debug("%s: %s", text, error)
                        await asyncio.sleep(next(pauses_s))
            return InheritedTask()
        finally:
            timer.cancel()
            context.scope.clear(subject)
