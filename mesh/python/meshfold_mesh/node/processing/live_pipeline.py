"""`LivePipeline`: the handle of a pipeline without a durable input. It has no offset, and saves nothing."""

from __future__ import annotations

from collections import Counter
from typing import Any, Self

from meshfold_core.concurrency.scope import Scope
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.operators.operator import Operator
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import Supervised
from meshfold_mesh.consumers.consumer import Consumer, TaskStatus

__all__ = ("LivePipeline",)


class LivePipeline(Supervised, Consumer):
    """An operator in the node's graph. Its counters are those of this run."""

    def __init__(self, node: str, scope: Scope, name: str, operator: Operator) -> None:
        super().__init__(scope, f"the pipeline {name}")
        self.name = name
        self._node = node
        self._operator = operator
        self._become_ready()

    @property
    def counters(self) -> dict[str, Any]:
        """See `Consumer.counters`."""
        if self._state == "closed":
            return Counter()
        info = self._operator.describe()
        read = self._operator.counters.delivered
        return Counter(
            read=read, published=info.emitted, failed=info.failed, late=info.dropped.get("late", 0)
        )

    @property
    def running(self) -> tuple[str, ...]:
        """See `Consumer.running`."""
        return () if self._state == "closed" else ("main",)

    def tasks(self) -> list[TaskStatus]:
        """See `Consumer.tasks`."""
        return [TaskStatus("main", self._node if self.running else None, 0, dict(self.counters))]

    def ready(self, timeout: Duration = 15.0) -> Reply[Self]:  # pyright: ignore[reportIncompatibleMethodOverride]
        """See `Consumer.ready`."""
        return Reply(self._wait_ready(to_seconds(timeout, "timeout")), self._loop)

    def close(self) -> Reply[None]:
        """Remove the operator. Idempotent."""
        self._become_closed()
        self._operator.close()
        return Reply(self._scope.close(), self._loop)
