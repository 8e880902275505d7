"""Reads all stored versions of a task's tables before a rewind replays its events.

So a version applies to the events of its time, even if it was stored after them.
"""

from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.batch_decoder import BatchDecoder
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import LogReader, ReaderOffset
from meshfold_native import preload_table

__all__ = ("StoredTables",)


class StoredTables:
    """The tables of one run. They are not saved, so a run that continues a rewind reads them again.

    :param reads_outboxes: whether the task also reads the events that its node has not sent yet
    """

    def __init__(self, context: RunContext, graph: TaskGraph, *, reads_outboxes: bool) -> None:
        self._graph = graph.graph
        self._log = log = context.log
        tables = [
            r for r in graph.spec.inputs if graph.rewind is not None and preload_table(graph.graph, r, [])
        ]
        self._routes = RouteFinder(tables)
        self._decoder = BatchDecoder(
            log, tables, context.diagnostics.refusals, cache_values=False, needs_order=False
        )
        self._reader: LogReader | None = (
            log.follow(tables, ReaderOffset(), own=reads_outboxes) if tables else None
        )
        self._batch: Batch | None = None

    @property
    def is_loading(self) -> bool:
        """Whether `load_next` has to be called before the first event."""
        return self._reader is not None

    async def load_next(self) -> None:
        """Load one batch. It is safe to cancel, and raises the errors of `TaskInputs.next`."""
        assert self._reader is not None
        batch = self._batch = self._batch or await self._reader.poll()
        if batch is not None:
            until_ns = self._log.supersessions.superseded_ns(batch)
            items = (await self._decoder.decode(batch)).items
            events = [
                event for item in items if not item.unusable for event in item.events if event.time < until_ns
            ]
            preload_table(self._graph, self._routes.given(batch.route), events)
            self._batch = None
        if self._reader.is_drained:
            await self.aclose()

    async def aclose(self) -> None:
        """Stop reading. Idempotent."""
        if self._reader is not None:
            await self._reader.close()
            self._reader = None
