"""`ConsumerRegistry`: all consumers that a node has declared."""

import contextlib
import threading
from collections.abc import Sequence
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import NotLeader, WiringError
from meshfold_mesh.consumers.admin import ConsumerAdmin
from meshfold_mesh.consumers.consumer import name_in_use
from meshfold_mesh.consumers.failover.failover_consumer import FailoverConsumer
from meshfold_mesh.consumers.local_consumer import LocalConsumer
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.recent_losses import recent_losses
from meshfold_mesh.consumers.runner import TaskDefinition, TaskRunner
from meshfold_mesh.consumers.skipped_corrections import SKIPPED_CORRECTIONS, stale_gauges
from meshfold_mesh.consumers.task_consumer import ConsumerHost, TaskConsumer
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.protocol.gaps import ROWS_REPORTED_MAX, TaskGaps
from meshfold_mesh.protocol.report import TAGS_MAX, TaskRow
from meshfold_mesh.rpc.responder import Responder

__all__ = ("ConsumerRegistry",)

#: The counters that are metrics.
COUNTERS: Final = (
    "read",
    "handled",
    "published",
    "failed",
    "missed",
    "recovered",
    "refused",
    "late",
    "expired",
    "lost_commits",
    "skipped",
    "invalid",
    "reordered",
    "repairs",
    "corrected",
    SKIPPED_CORRECTIONS,
)


class ConsumerRegistry:
    """Starts consumers, and closes them with the node. Thread-safe."""

    def __init__(self, host: ConsumerHost, scope: Scope, responder: Responder) -> None:
        self._host = host
        self._lock = threading.Lock()
        self._consumers: dict[str, TaskConsumer] = {}
        #: at this size the closed ones are removed
        self._prune_at = 1
        self._scope = scope.child("consumers")
        scope.defer(self._close_all)
        ConsumerAdmin(host, responder, self._find)

    def start(self, options: ConsumerOptions, tasks: Sequence[TaskDefinition]) -> TaskConsumer:
        """Run the tasks of a consumer, or with failover become a candidate for them.

        It raises the errors of `Node.pipeline`.
        """
        name = options.name
        with self._lock:
            if self._find(name) is not None:
                raise name_in_use(name, tasks[0].kind)
            if name in self._consumers and not self._consumers[name].has_ended:
                raise WiringError(
                    f"the consumer {name} is still closing", fix="wait for its close() first", item=name
                )
            if len(self._consumers) >= self._prune_at:
                self._consumers = {
                    key: known for key, known in self._consumers.items() if not known.has_ended
                }
                self._prune_at = 2 * len(self._consumers) + 1
            consumer = self._consumers[name] = (
                FailoverConsumer(self._host, self._scope, options, tasks)
                if options.failover
                else LocalConsumer(self._host, self._scope, options, *tasks)
            )
            return consumer

    def _find(self, name: str) -> TaskConsumer | None:
        consumer = self._consumers.get(name)
        return None if consumer is None or consumer.state == "closed" else consumer

    def failover_names(self) -> list[str]:
        """Return the names of the consumers with failover that are declared here,
        also if they have failed.
        """
        consumers = list(self._consumers.values())
        return [known.name for known in consumers if known.options.failover and known.state != "closed"]

    def runners(self) -> list[TaskRunner]:
        """Return the tasks that this node runs."""
        consumers = list(self._consumers.values())
        return [
            runner for consumer in consumers for runner in map(consumer.runner, consumer.running) if runner
        ]

    def task_rows(self, *, with_progress: bool) -> list[TaskRow]:
        """Return a row for each of them."""
        return [
            _row(runner, self._host.me.clock.now_ms(), with_progress=with_progress)
            for runner in self.runners()
        ]

    def dead_letter_rows(self) -> dict[TaskName, TaskRow | None]:
        """Return the running tasks, each with its row if it has dead letters."""
        now_ms = self._host.me.clock.now_ms()
        return {
            runner.definition.name: _row(runner, now_ms, with_progress=False)
            if runner.dead_events()
            else None
            for runner in self.runners()
        }

    async def close_early(self) -> None:
        """Close the consumers that the rest of a stopping node does not need, so that others take over soon.

        Queues stay for their running jobs, and pipelines without failover for the last events of this node.
        """
        await all_of(
            consumer.close()
            for consumer in list(self._consumers.values())
            if consumer.kind != "queue" and (consumer.kind != "pipeline" or consumer.options.failover)
        )

    async def _close_all(self) -> None:
        """Close all at the same time, so that other nodes take over soon."""
        await all_of([consumer.close() for consumer in list(self._consumers.values())])


def _row(runner: TaskRunner, now_ms: int, *, with_progress: bool) -> TaskRow:
    task = runner.definition
    counters = runner.totals.counters(runner.counters)
    if (gaps := runner.gaps(now_ms * 10**6)) is not None:
        omitted = gaps.omitted + len(gaps.rows[ROWS_REPORTED_MAX:])
        gaps = TaskGaps(gaps.rows[:ROWS_REPORTED_MAX], omitted, gaps.rewind_ns)
    queue = None
    # The run may be ending.
    with contextlib.suppress(NotLeader):
        queue = runner.queue_details() if with_progress else None
    return TaskRow(
        route=(task.inputs[0] if task.inputs and runner.checkpoints.is_local else task.name.changelog).text,
        consumer=task.name.consumer,
        task=task.name.task,
        kind=task.kind,
        failover=not runner.checkpoints.is_local,
        counters={what: counters.get(what, 0) for what in COUNTERS},
        recent_losses=recent_losses(runner.counters, now_ms),
        gaps=gaps,
        inputs=[route.tag for route in task.inputs[:TAGS_MAX]],
        outputs=[route.tag for route in task.outputs[:TAGS_MAX]],
        gauges=runner.gauges() | {"dead_letters": runner.dead_events()} | stale_gauges(runner.counters),
        progress=runner.progress(runner.offset()) if with_progress else None,
        oldest_job_s=0.0 if queue is None else max(0.0, queue.oldest_age),
    )
