"""The state that the partitions of a consumer share on one node: readers, key samples and
acknowledgements.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import first_of
from meshfold_mesh.consumers.batch_decoder import BatchDecoder, DecodedBatch
from meshfold_mesh.consumers.checkpoints.commit_interval import CommitInterval
from meshfold_mesh.consumers.partitions.key_samples import KeySamples
from meshfold_mesh.consumers.partitions.keys import SIDE_INPUT, KeyedEvents, Partitioner
from meshfold_mesh.consumers.partitions.partition_reader import PartitionReader
from meshfold_mesh.consumers.partitions.shared_reader import ReaderPool
from meshfold_mesh.consumers.partitions.split_batch import SplitBatch, items_by_partition
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.input_time import input_time_of
from meshfold_mesh.durable import DurableLog, ReaderOffset
from meshfold_mesh.durable.reading.seeker import Seeker
from meshfold_mesh.durable.subscriptions.acknowledger import Acknowledger
from meshfold_mesh.durable.subscriptions.versions import CorrectionScan
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.protocol.acknowledgements import AcknowledgingPartitions
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_native import events_report, hash_slot

__all__ = ("LocalPartitions",)

#: Seconds between queries about whether a producer is waiting for `until="processed"`.
ASK_S: Final = 1.0


class LocalPartitions:
    """The partitions of one consumer on this node. Use it in the node's event loop."""

    def __init__(
        self,
        scope: Scope,
        log: DurableLog,
        partitioner: Partitioner,
        refusals: Refusals,
        now_ms: Callable[[], int],
    ) -> None:
        inputs = partitioner.inputs
        self.partitioner = partitioner
        self.now_ms = now_ms
        self._input_time = input_time_of(inputs)
        self.samples = KeySamples(partitioner)
        self.commit_interval = CommitInterval()
        #: for the partitions of a handler, which has one input
        self.corrections = CorrectionScan(log, refusals, inputs[0])
        self._new_pool = partial(
            ReaderPool,
            scope,
            log,
            inputs,
            self._split,
            progress=partitioner.reads_progress,
            ordered=partitioner.ordered_inputs,
        )
        self._shared_pool = self._new_pool()
        self._decoder = BatchDecoder(
            log, inputs, refusals, cache_values=True, needs_order=bool(partitioner.ordered_inputs)
        )
        self._open: dict[int, PartitionReader] = {}
        #: the last saved offset of each partition that runs here
        self._offsets: dict[int, ReaderOffset] = {}
        self._saved = {route: Acknowledger(log, route) for route in inputs}
        self._unsaved = {route: Acknowledger(log, route, on_awaited=self._save_offsets) for route in inputs}
        self._has_read = asyncio.Event()

    def open(
        self, number: int, saved: Mapping[str, bytes], offset: ReaderOffset, seeker: Seeker | None
    ) -> PartitionReader:
        """Return the reader of a partition for one run. The caller closes it."""
        pool = self._new_pool() if self.partitioner.filtered else self._shared_pool
        reader = self._open[number] = PartitionReader(self, pool, number, saved, offset, seeker)
        return reader

    def closed(self, reader: PartitionReader) -> None:
        """Record that the run of a partition has ended."""
        del self._open[reader.number]
        self._offsets.pop(reader.number, None)

    async def _split(self, batch: Batch, stream_offset: StreamOffset) -> SplitBatch:
        if batch.is_progress:
            return SplitBatch(batch, stream_offset, DecodedBatch([]), {}, report=batch.meta)
        self._has_read.set()
        partitioner = self.partitioner
        route = partitioner.routes.given(batch.route)
        decoded = await self._decoder.decode(batch)
        if route in partitioner.filtered:
            number = hash_slot(batch.route.addr.owner) % partitioner.partitions
            return SplitBatch(batch, stream_offset, decoded, {number: decoded.items}, is_for_all=True)
        is_side_input = partitioner.rules[route.address] == SIDE_INPUT
        if is_side_input or not decoded.items:
            items = [replace(item, is_shared=bool(item.unusable)) for item in decoded.items]
            return SplitBatch(batch, stream_offset, decoded._replace(items=items), {}, is_for_all=True)
        keyed = [item if item.unusable else await partitioner.keyed(item.events) for item in decoded.items]
        usable = [part for part in keyed if isinstance(part, KeyedEvents)]
        if any([self.samples.add(route, part) for part in usable]):  # noqa: C419 - each is added
            # From now on, no partition can be restored by a version with other keys.
            for reader in self._open.values():
                reader.request_checkpoint()
        shares, letters = items_by_partition(keyed, partitioner.partitions)
        report = None
        if usable and partitioner.reads_progress:
            events = [event for part in usable for event in part.events]
            report = events_report(events, self._input_time(batch))
        is_for_all = bool(
            letters
            or batch.findings.missed
            or batch.findings.recovered
            or batch.findings.late
            or batch.findings.has_reports
        )
        return SplitBatch(
            batch, stream_offset, decoded._replace(items=letters), shares, is_for_all, report, usable
        )

    # Acknowledgements

    def saved(self, number: int, offset: ReaderOffset) -> None:
        """Record that a partition has saved an offset."""
        offsets = self._offsets | {number: offset}
        if number in self._open:
            self._offsets = offsets
        options = self.partitioner.options
        partitions = AcknowledgingPartitions(options.name, self.partitioner.partitions, sorted(offsets))
        for route, acknowledger in self._saved.items():
            if route in self.partitioner.filtered:
                acknowledger.saved(*offsets.values())
            else:
                acknowledger.saved(*offsets.values(), partitions=partitions)

    def _save_offsets(self) -> None:
        for reader in self._open.values():
            if reader.has_moved:
                reader.request_checkpoint()

    async def acknowledge(self) -> None:
        """Send acknowledgements to the producers until cancelled."""
        acknowledgers = (*self._saved.values(), *self._unsaved.values())
        await first_of(self._query_producers(), *(acknowledger.run() for acknowledger in acknowledgers))

    async def _query_producers(self) -> None:
        while True:
            await self._has_read.wait()
            await asyncio.sleep(ASK_S)
            if all(reader.caught_up and not reader.has_reports for reader in self._open.values()):
                self._has_read.clear()
            if any(reader.has_moved for reader in self._open.values()):
                slowest = max(self._open.values(), key=lambda reader: reader.queued_bytes)
                for route, acknowledger in self._unsaved.items():
                    readers = self._open.values() if route in self.partitioner.filtered else [slowest]
                    acknowledger.saved(*(reader.offset for reader in readers))
