"""The inputs of one pipeline partition: its own events, the side inputs, and the progress of all origins."""

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.consumers.dead_letters import DeadLetterRecord
from meshfold_mesh.consumers.partitions.partition_reader import PartitionReader
from meshfold_mesh.consumers.partitions.split_batch import SplitBatch
from meshfold_mesh.consumers.pipelines.inputs.current_batch import CurrentBatch
from meshfold_mesh.consumers.pipelines.inputs.task_inputs import TaskInputs
from meshfold_mesh.consumers.pipelines.rebuild.missing_input import ALL_INPUTS, InputGap
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import ReaderOffset

__all__ = ("PartitionInputs",)


def _nothing() -> None:
    return


class PartitionInputs(TaskInputs):
    """The inputs of one run."""

    def __init__(self, context: RunContext, graph: TaskGraph, reader: PartitionReader) -> None:
        super().__init__(context, graph, reader)
        self._partition = reader
        #: the batches whose progress is in the last work item
        self._reported_batches = 0
        rewind = graph.replay.rewind
        if rewind is not None and not reader.replay_until(rewind.passed):
            graph.rebuild.missing.add(InputGap(ALL_INPUTS, rewind.began_ns))

    def is_replayed(self, rewind: Rewind) -> bool:
        """See `TaskInputs.is_replayed`."""
        reader = self._partition
        has_more = reader.has_reports or (reader.replays_earlier and not self.caught_up)
        return super().is_replayed(rewind) and not has_more

    def _not_passed(self, rewind: Rewind, batch: Batch) -> set[int]:
        """Its reader has left them out."""
        return set()

    @property
    def caught_up(self) -> bool:
        """See `TaskInputs.caught_up`."""
        return not self._batches and self._partition.caught_up

    @property
    def is_seeking(self) -> bool:
        """See `TaskInputs.is_seeking`."""
        return self._partition.is_seeking

    async def drain(self) -> None:
        """Wait for the offset at which all partitions of this node end.

        A successor then needs only one reader for them.
        """
        self._partition.stop_reading()
        await poll_until(lambda: not self._batches and self._partition.is_at_end)

    @property
    def _has_arrived(self) -> bool:
        return self._partition.is_ready

    async def _poll(self) -> None:
        if (share := await self._partition.poll()) is not None:
            self._add(share.batch, share.stream_offset)
            self._begin(self._batches[-1], share.decoded)

    @property
    def _upcoming(self) -> CurrentBatch | SplitBatch | None:
        return super()._upcoming or self._partition.upcoming

    def _item_between_batches(self) -> WorkItem | None:
        if not self._partition.has_reports:
            return None
        reports, self._reported_batches = self._partition.reports()
        return WorkItem([], action=partial(self._push_reports, reports), needs_checkpoint=False)

    def _push_reports(self, reports: list[tuple[Batch, bytes]]) -> None:
        for batch, content in reports:
            self._push_report(batch, content)

    def _done_between_batches(self) -> None:
        self._partition.reports_done(self._reported_batches)

    def _redriven_item(self, letter: DeadLetterRecord, item: WorkItem) -> WorkItem:
        """Return the work item of a redriven dead letter.

        For a shared dead letter, only the partition of its key processes the event. The others remove the
        dead letter.
        """
        if not letter.is_shared:
            return item
        if item.unusable:
            return replace(item, is_shared=True)
        owner = self._partition.partitioner.partition_of(item.events[0])
        if isinstance(owner, str):
            return WorkItem(item.events, owner, item.events[0].route.schema.description, is_shared=True)
        return item if owner in (None, self._partition.number) else WorkItem([], action=_nothing)

    @property
    def has_moved(self) -> bool:
        """See `TaskInputs.has_moved`."""
        return self._partition.has_moved

    @property
    def needs_checkpoint(self) -> bool:
        """See `TaskInputs.needs_checkpoint`."""
        return self._partition.needs_checkpoint

    def parts(self, saved: Mapping[str, bytes]) -> dict[str, bytes]:
        """See `TaskInputs.parts`."""
        return self._partition.parts(saved)

    def committed(self, offset: ReaderOffset | None) -> None:
        """See `TaskInputs.committed`."""
        if offset is not None:
            self._partition.committed(offset)
