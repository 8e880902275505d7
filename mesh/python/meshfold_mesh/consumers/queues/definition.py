"""`QueueDefinition`: the task of a queue."""

import contextlib
from collections.abc import AsyncGenerator
from typing import Any

from meshfold_core.model.event import Event
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.consumer_versions import ConsumerVersions
from meshfold_mesh.consumers.partitions.assignment import has_run
from meshfold_mesh.consumers.pipelines.graph_definition import GraphDefinition
from meshfold_mesh.consumers.pipelines.running.graph_runner import GraphRunner
from meshfold_mesh.consumers.queues.queue_task import queue_spec
from meshfold_mesh.consumers.queues.settings import QueueSettings
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.durable.subscriptions.versions import CorrectionScan

__all__ = ("QueueDefinition",)


class QueueDefinition(GraphDefinition):
    """A queue cannot wait for the store while it takes jobs, so it collects corrections before its run."""

    def __init__(self, settings: QueueSettings) -> None:
        self._stored: list[Event[Any]] = []
        self._starts_now = settings.start is not None and settings.start.position.kind == "now"
        super().__init__(queue_spec(settings, self._stored))

    @contextlib.asynccontextmanager
    async def open(self, context: RunContext, checkpoints: Checkpoints) -> AsyncGenerator[GraphRunner]:
        """See `TaskDefinition.open`."""
        saved = checkpoints.state.parts
        self._stored.clear()
        if ConsumerVersions.are_in(saved) or not (has_run(saved) or self._starts_now):
            scan = CorrectionScan(context.log, context.diagnostics.refusals, self.inputs[0])
            self._stored += await scan.read(own=False)
        async with super().open(context, checkpoints) as runner:
            self._stored.clear()
            yield runner
