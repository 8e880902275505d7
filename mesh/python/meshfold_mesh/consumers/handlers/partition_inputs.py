"""`HandlerPartitionInputs`: the input of one partition of a handler.

It gets its events from a `PartitionReader`.
"""

from collections import Counter
from typing import Any

from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.handlers.handler_inputs import HandlerInputs, ReadBatch
from meshfold_mesh.consumers.handlers.handler_state import HandlerState
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.partitions.partition_reader import PartitionReader, PartitionSlice
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.reading.offset_tracker import OpenBatch
from meshfold_mesh.protocol.route_rows import FlowRow

__all__ = ("HandlerPartitionInputs",)


class HandlerPartitionInputs(HandlerInputs):
    """The inputs of one run. The reader exists from the start, because it contributes to each checkpoint."""

    def __init__(
        self,
        context: RunContext,
        route: Route[Any],
        options: ConsumerOptions,
        state: HandlerState,
        dropped: Counter[str],
        number: int,
        *,
        provisional: bool,
    ) -> None:
        assert context.partitions is not None
        #: whether all partitions read the same entries
        self._is_shared = context.partitions.partitioner.is_shared(route)
        super().__init__(
            context,
            route,
            options,
            state,
            dropped,
            provisional=provisional,
            reads_outboxes=False,
            counts_shared=not (number and self._is_shared),
        )
        self._scan = context.partitions.corrections
        self._totals = context.totals(str(number))
        self._reader: PartitionReader | None = context.partitions.open(
            number, state.saved, self._read, self._seeker
        )
        state.partition = self._reader

    def offset(self) -> ReaderOffset:
        """See `HandlerInputs.offset`."""
        return self.progress.offset(self._read if self._reader is None else self._reader.offset)

    @property
    def caught_up(self) -> bool:
        """See `HandlerInputs.caught_up`."""
        return self._reader is not None and self._reader.caught_up

    async def next(self) -> ReadBatch | None:
        """See `HandlerInputs.next`."""
        reader = self._reader
        assert reader is not None
        self._is_new = False
        if reader.caught_up:
            self.redelivers = False
            self._state.versions.end_backlog(is_finished=False)
        share = await reader.poll()
        if not reader.is_seeking:
            self._seeker = None
        if reader.needs_checkpoint:
            self._state.changed.set()
        return None if share is None else await self._open_share(share)

    async def _open_share(self, share: PartitionSlice) -> ReadBatch | None:
        batch = share.batch
        self._count_gaps(batch)
        if error := share.decoded.error:
            self._drop_undecodable(batch, error, is_shared=self._is_shared)
        items = share.decoded.items
        events = [event for item in items for event in item.events]
        if events and events[0].seq <= getattr(self._start.sources.get(batch.source), "last", 0):
            # An earlier run finished these events, although it did not finish all earlier ones.
            events = [event for event in events if not self._start.has(batch.source, event.seq, event.seq)]
        if events and self._state.versions.needs_stored(batch, events):
            numbers = [event.seq for event in events]
            held = OpenBatch(batch, share.stream_offset, set(numbers), numbers)
            self.progress.add(held)
            await self._learn_versions(batch, events)
            self.progress.remove(held)
        shared = {event.seq: item.unusable for item in items if item.is_shared for event in item.events}
        if shared and not self._totals.is_first:
            # Without a value, `key_by` has no key for it. One partition is enough to count it.
            events = [event for event in events if not (event.withdrawn and event.seq in shared)]
        events = self._state.versions.select(self._unskipped(batch, events))
        if not events:
            self._state.changed.set()
            return None
        own = [event.seq for event in events]
        pending = set(own)
        opened = OpenBatch(batch, share.stream_offset, pending, own)
        self.progress.add(opened)
        ticket = self._offer(opened, pending, events)
        if not self._totals.is_first:
            self._state.counters["read"] -= len(pending & shared.keys())
        if self.redelivers and pending - shared.keys():
            events = self._tainted(share, own)
        invalid = {event.seq: item.unusable for item in items if item.is_invalid for event in item.events}
        return ReadBatch(ticket, events, invalid, shared, share.keys())

    def _tainted(self, share: PartitionSlice, numbers: list[int]) -> list[Event[Any]]:
        """Return events with the taint of a redelivery, which the events of a slice do not have."""
        events = self._intake.events(share.batch, [Taint.DELIVERY_DUPLICATED]).events
        return [events[seq - events[0].seq] for seq in numbers]

    def unseen(self) -> Counter[str]:
        """See `HandlerInputs.unseen`."""
        if (reader := self._reader) is None or not self._counts_shared:
            return Counter()
        return Counter(epoch_unknown=reader.unreadable, expired=reader.unseen(self._route))

    def flow(self, node: str, task: str) -> list[FlowRow]:
        """See `HandlerInputs.flow`."""
        if (reader := self._reader) is None:
            return super().flow(node, task)
        now_ns = self._context.me.clock.mono_ns()
        rows = self.accounts.rows(node, now_ns, reader.lag(), task, reader.unseen(self._route))
        return self._totals.flow(rows, self._state.counters["missed"])

    async def close(self) -> None:
        """See `HandlerInputs.close`."""
        await super().close()
        if (reader := self._reader) is not None:
            self._reader = None
            await reader.close()
            self._read = reader.offset
