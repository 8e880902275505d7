"""`ConsumerRegistry`: all consumers that a node has declared."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Final

from meshfold.core.concurrency.scope import Scope
from meshfold.core.concurrency.tasks import all_of
from meshfold.core.errors import WiringError
from meshfold.mesh.consumers.failover.failover_consumer import FailoverConsumer
from meshfold.mesh.consumers.local_consumer import LocalConsumer
from meshfold.mesh.consumers.options import ConsumerOptions
from meshfold.mesh.consumers.runner import TaskDefinition, TaskRunner
from meshfold.mesh.consumers.task_consumer import ConsumerHost, TaskConsumer
from meshfold.mesh.consumers.task_server import TaskServer
from meshfold.mesh.protocol.report import TaskRow
from meshfold.mesh.rpc.responder import Responder

__all__ = ("ConsumerRegistry",)

#: The counters that are metrics.
COUNTERS: Final = (
    "read",
    "published",
    "failed",
    "missed",
    "recovered",
    "refused",
    "no_key",
    "late",
    "expired",
    "lost_commits",
    "skipped",
)


class ConsumerRegistry:
    """Starts consumers, and closes them with the node. Any thread may use it."""

    def __init__(self, host: ConsumerHost, scope: Scope, responder: Responder) -> None:
        self._host = host
        self._lock = threading.Lock()
        self._consumers: dict[str, TaskConsumer] = {}
        self._scope = scope.child("consumers")
        scope.defer(self._close_all)
        TaskServer(host.me, host.trust.book, responder, self.runners)

    def start(self, options: ConsumerOptions, tasks: Sequence[TaskDefinition]) -> TaskConsumer:
        """Run the tasks of a consumer, or with failover become a candidate for them. Raises as `Node.pipeline`."""
        name = options.name
        with self._lock:
            self._consumers = {known.name: known for known in self._open()}
            if name in self._consumers:
                raise WiringError(
                    f"this node already has a consumer named {name}", fix="pass another name=", item=name
                )
            consumer = self._consumers[name] = (
                FailoverConsumer(self._host, self._scope, options, tasks)
                if options.failover
                else LocalConsumer(self._host, self._scope, options, *tasks)
            )
            return consumer

    def _open(self) -> list[TaskConsumer]:
        return [consumer for consumer in list(self._consumers.values()) if consumer.state != "closed"]

    def failover_names(self) -> list[str]:
        """Return the names of the consumers with failover that are declared here, also if they have failed."""
        return [consumer.name for consumer in self._open() if consumer.options.failover]

    def runners(self) -> list[TaskRunner]:
        """Return the tasks that this node runs."""
        consumers = list(self._consumers.values())
        return [
            runner for consumer in consumers for runner in map(consumer.runner, consumer.running) if runner
        ]

    def task_rows(self) -> list[TaskRow]:
        """Return a row for each of them."""
        return [_row(runner) for runner in self.runners()]

    async def _close_all(self) -> None:
        """Close all at the same time, so that other nodes take over soon."""
        await all_of([consumer.close() for consumer in list(self._consumers.values())])


def _row(runner: TaskRunner) -> TaskRow:
    task = runner.definition
    return TaskRow(
        route=(task.inputs[0] if task.inputs and runner.checkpoints.is_local else task.name.journal).text,
        work=task.name.work,
        task=task.name.task,
        counters={what: runner.counters.get(what, 0) for what in COUNTERS},
        gauges=runner.gauges(),
    )
