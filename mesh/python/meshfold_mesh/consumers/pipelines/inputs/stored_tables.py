"""Reads all stored versions of a task's tables before a rewind or a new task replays its events.

So a version applies to the events of its time, even if it was stored after them.
"""

import asyncio
import contextlib
from typing import Final

from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.consumers.batch_decoder import BatchDecoder
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import LogReader, ReaderOffset
from meshfold_native import preload_table

__all__ = ("StoredTables",)

#: Seconds after which a task that works offline checks whether its node is online.
POLL_S: Final = 1.0


class StoredTables:
    """The tables of one run. They are not saved, so a run that continues a rewind reads them again.

    :param reads_outboxes: whether the task also reads the events that its node has not sent yet
    """

    def __init__(self, context: RunContext, graph: TaskGraph, *, reads_outboxes: bool) -> None:
        self._graph = graph.graph
        self._log = log = context.log
        is_replay = graph.replay.rewind is not None or not graph.head.has_offset
        tables = [r for r in graph.spec.inputs if is_replay and preload_table(graph.graph, r, [])]
        #: Whether the task must not wait for the broker. It then reports the versions that come late.
        self._works_offline = graph.replay.rewind is None and bool(reads_outboxes or graph.spec.live_inputs)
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
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POLL_S if self._works_offline else None):
                self._batch = self._batch or await self._reader.poll()
        batch = self._batch
        if batch is not None:
            until_ns = self._log.supersessions.superseded_ns(batch)
            items = (await self._decoder.decode(batch)).items
            events = [
                event for item in items if not item.unusable for event in item.events if event.time < until_ns
            ]
            preload_table(self._graph, self._routes.given(batch.route), events)
            self._batch = None
        is_offline = batch is None and not self._log.policy_sync.hears_voters
        if self._reader.is_drained or (is_offline and self._works_offline):
            await self.aclose()

    async def aclose(self) -> None:
        """Stop reading. Idempotent."""
        if self._reader is not None:
            await self._reader.close()
            self._reader = None
