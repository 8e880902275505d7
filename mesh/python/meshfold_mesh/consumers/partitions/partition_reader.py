"""Delivers its events to one partition, and skips the events of other keys.

A batch without events for a partition costs that partition no step and no checkpoint. The partition saves its
offset only occasionally, but early enough to stay within the retention of its inputs.

Invariant: a partition gets the progress of an origin only after its own events up to that time.
"""

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple, Protocol

from msgspec import structs

from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.durations import to_seconds
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.batch_decoder import DecodedBatch
from meshfold_mesh.consumers.partitions.assignment import Assignment
from meshfold_mesh.consumers.partitions.key_samples import KeySamples
from meshfold_mesh.consumers.partitions.keys import SIDE_INPUT, KeyedEvents, Partitioner
from meshfold_mesh.consumers.partitions.shared_reader import QUEUE_BYTES, ReaderPool, SharedReader
from meshfold_mesh.consumers.partitions.split_batch import SplitBatch, without_events
from meshfold_mesh.consumers.skip_rules import uncovered
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.client.entry_reader import Lag
from meshfold_mesh.durable.reading.seeker import Seeker
from meshfold_mesh.durable.reading.unread_events import (
    StoredTimes,
)
from meshfold_mesh.protocol.store import SIZE_BYTES, RouteState, StreamOffset
from meshfold_security.stamps import stamp_ms

__all__ = ("PartitionReader", "PartitionSlice")

#: The maximum duration of `poll` in seconds, and therefore the maximum delay of the progress in the
#: events of other partitions.
POLL_S: Final = 1.0
#: The most batches whose progress is delivered in one step.
REPORTS_MAX: Final = 256
#: The batches that a partition with a reader of its own reads ahead, so that they can share a step.
READ_AHEAD_MAX: Final = 64
#: Seconds after which an offset that has moved is saved.
#: It is shorter than the default timeout of a producer.
IDLE_CHECKPOINT_S: Final = 20.0
#: The offset is saved sooner once it has moved by this fraction of an input's retention time, size or event
#: count.
RETENTION_PART: Final = 0.25


class PartitionSlice(NamedTuple):
    """What a partition has to do for a batch."""

    batch: Batch
    #: the last entry that was read completely before it
    stream_offset: StreamOffset
    decoded: DecodedBatch
    keyed: Sequence[KeyedEvents]

    def keys(self) -> dict[int, str | None]:
        """Return the keys that `key_by` yielded for its events, by sequence number."""
        events = [event for item in self.decoded.items for event in item.events]
        return {seq: key for keyed in self.keyed for seq, key in keyed.keys_of(events).items()}


class _Group(Protocol):
    """See `LocalPartitions`."""

    partitioner: Partitioner
    samples: KeySamples
    now_ms: Callable[[], int]

    def saved(self, number: int, offset: ReaderOffset) -> None: ...

    def closed(self, reader: PartitionReader) -> None: ...


class _UnsavedOffset:
    """How far an offset has moved since its last checkpoint."""

    def __init__(self, inputs: Sequence[Route[Any]]) -> None:
        ages_s = [
            to_seconds(r.retention, "retention")
            for r in inputs
            if r.retention is not None and r.retention != "forever"
        ]
        self._interval_s = min(IDLE_CHECKPOINT_S, RETENTION_PART * min(ages_s, default=math.inf))
        self._bytes_max = RETENTION_PART * min(route.retention_bytes or SIZE_BYTES for route in inputs)
        self._events_max = RETENTION_PART * min(route.retention_events or math.inf for route in inputs)
        self._now = asyncio.get_running_loop().time
        self.clear()

    def clear(self) -> None:
        self.due_at = math.inf
        self._bytes = 0
        self._events = 0

    def add(self, batch: Batch) -> bool:
        """Add a batch. Return whether the offset has moved far enough to need a checkpoint."""
        if self.due_at == math.inf:
            self.due_at = self._now() + self._interval_s
        self._bytes += len(batch.meta) + len(batch.payload or b"") + 512
        self._events += batch.count
        return self._bytes >= self._bytes_max or self._events >= self._events_max

    @property
    def is_due(self) -> bool:
        return self._now() >= self.due_at


class PartitionReader:
    """The inputs of a partition in one run. It is used in place of a `LogReader`. Implements `ReaderMember`.

    :param saved: the parts of its last checkpoint
    :param offset: its offset, which is modified in place
    """

    def __init__(
        self,
        group: _Group,
        pool: ReaderPool,
        number: int,
        saved: Mapping[str, bytes],
        offset: ReaderOffset,
        seeker: Seeker | None,
    ) -> None:
        self.number = number
        self.partitioner = group.partitioner
        self._group = group
        assignment = self._assignment = Assignment.of(saved)
        assignment.rules = assignment.rules | group.partitioner.rules
        self._pool = pool
        offset.partitions = group.partitioner.filters(number)
        self._reader = SharedReader(pool, offset, seeker)
        self._reader.members.append(self)
        self._queue = deque[SplitBatch]()
        self.queued_bytes = 0
        #: Number of queued batches that contain work for this partition.
        self._own = 0
        self._woken = asyncio.Event()
        self._unsaved = _UnsavedOffset(group.partitioner.inputs)
        #: Counts carried over from earlier readers: `missed`, `unreadable`, and the expired events of each
        #: input.
        self._carried = Counter[str | Route[Any]]()
        self._has_caught_up = False
        #: In a rewind: the offset up to which it returns events and reports.
        self._replay_end: ReaderOffset | None = None
        #: Whether it also returns the later events that an earlier assignment has processed.
        self.replays_earlier = False
        self._read_until_s: float | None = None
        #: its offset when it was closed
        self._last_offset: ReaderOffset | None = None

    def replay_until(self, offset: ReaderOffset) -> bool:
        """Return only processed events from now on. Return whether that includes all of them.

        Beyond the offset, an earlier assignment has processed the events of only some keys. They cannot be
        replayed if they would advance the event time of the other keys, or need a side input.
        """
        self._replay_end = offset
        partitioner = self.partitioner
        are_independent = not partitioner.timed_inputs and SIDE_INPUT not in partitioner.rules.values()
        self.replays_earlier = are_independent and bool(self._assignment.earlier)
        return are_independent or not self._assignment.earlier

    # As a member of a reader

    @property
    def needs_events(self) -> bool:
        """See `ReaderMember`."""
        return self._own < (READ_AHEAD_MAX if self.partitioner.filtered else 1)

    def _is_own(self, split: SplitBatch) -> bool:
        return split.is_for_all or self.number in split.shares

    def add(self, split: SplitBatch) -> None:
        """See `ReaderMember`."""
        is_own = self._is_own(split)
        if not (is_own or self._queue or split.report is not None):
            self._pass(split)
            return
        self._queue.append(split)
        self.queued_bytes += split.size_bytes
        self._own += is_own
        if is_own or split.batch.is_progress or self.queued_bytes > QUEUE_BYTES // 8:
            self._woken.set()

    def move_to(self, reader: SharedReader, batches: Sequence[SplitBatch]) -> None:
        """See `ReaderMember`."""
        old = self._reader.log_reader
        self._carried["missed"] += old.offset.missed - reader.offset_before(batches).missed
        self._carried["unreadable"] += old.unreadable - reader.log_reader.unreadable
        for route in self.partitioner.inputs:
            self._carried[route] += old.unseen(route) - reader.log_reader.unseen(route)
        self._reader = reader
        reader.members.append(self)
        for split in batches:
            self.add(split)
        self.wake()

    def wake(self) -> None:
        """See `ReaderMember`."""
        reader = self._reader
        if not self._has_caught_up or reader.error or reader.has_stopped:
            self._woken.set()

    def request_checkpoint(self) -> None:
        """See `ReaderMember`."""
        self._unsaved.due_at = 0.0
        self._woken.set()

    # Reading

    def _pass(self, split: SplitBatch) -> None:
        if self._unsaved.add(split.batch):
            self.request_checkpoint()

    def _pop(self) -> SplitBatch:
        split = self._queue.popleft()
        self.queued_bytes -= split.size_bytes
        self._own -= self._is_own(split)
        self._pass(split)
        self._reader.demand.set()
        return split

    async def poll(self) -> PartitionSlice | None:
        """Return this partition's slice of the next batch.

        Return None if there is none for a while, or if `reports` has to be called first. The call is safe to
        cancel. It raises the errors of `LogReader.poll` and `BatchDecoder.decode`.
        """
        if not self._own and len(self._queue) < REPORTS_MAX:
            if self._reader.error is not None and not self._queue:
                raise self._reader.error
            if self._has_caught_up or not self.caught_up:
                await wait_for_event(self._woken, POLL_S)
            self._woken.clear()
            self._has_caught_up |= self.caught_up
        self._pass_others()
        if not self._queue or not self._is_own(split := self._queue[0]):
            return None
        items = split.shares.get(self.number, split.common.items)
        if self._replay_end is not None:
            new = uncovered(self._replay_end, split.batch)
            if new and self.replays_earlier:
                new -= await self._processed_earlier(split)
            items = without_events(items, new) if new else items
        elif self._assignment.earlier and split.shares:
            items = without_events(items, await self._processed_earlier(split))
        self._pop()
        if split.report is not None:
            rest = split.report_from(items[-1].events[-1].seq + 1 if items else split.batch.last_seq)
            self._queue.appendleft(rest)
            self.queued_bytes += rest.size_bytes
        self._pass_others()
        return PartitionSlice(
            split.batch, split.stream_offset, split.common._replace(items=items), split.keyed
        )

    def _pass_others(self) -> None:
        queue = self._queue
        while queue and queue[0].report is None and not self._is_own(queue[0]):
            self._pop()

    async def _processed_earlier(self, split: SplitBatch) -> set[int]:
        """Return the numbers of its events that a partition of an earlier assignment has processed."""
        batch = split.batch
        items = split.shares.get(self.number, ())
        usable = (event for item in items if not item.unusable for event in item.events)
        events = [event for event in usable if not self.partitioner.is_broadcast(event)]
        address = self.partitioner.routes.given(batch.route).address
        numbers: set[int] = set()
        for earlier in self._assignment.earlier:
            rule = earlier.rules.get(address)
            if events and rule != SIDE_INPUT and earlier.concerns(batch):
                keyed = await self.partitioner.keyed(events) if rule is None else KeyedEvents(events, rule)
                numbers |= earlier.processed(batch, keyed.split(len(earlier.offsets))[0])
        return numbers

    def reports(self) -> tuple[list[tuple[Batch, bytes]], int]:
        """Return the next progress reports with their batches, and the argument for `reports_done`."""
        others = list(islice(takewhile(lambda split: not self._is_own(split), self._queue), REPORTS_MAX))
        due = (split for split in others if self._is_replayed(split.batch))
        return [(split.batch, split.report) for split in due if split.report is not None], len(others)

    def _is_replayed(self, batch: Batch) -> bool:
        end = self._replay_end
        return end is None or (end.has_passed(batch) if batch.is_progress else not uncovered(end, batch))

    @property
    def is_ready(self) -> bool:
        """Whether `poll` has a slice without waiting."""
        return bool(self._queue) and self._is_own(self._queue[0])

    @property
    def has_reports(self) -> bool:
        """Whether `reports` has something."""
        return bool(self._queue) and not self._is_own(self._queue[0])

    @property
    def upcoming(self) -> SplitBatch | None:
        """The first batch in its queue."""
        return self._queue[0] if self._queue else None

    def stored_times(self, offset: ReaderOffset, since_ns: int) -> asyncio.Task[StoredTimes]:
        """See `ReaderPool.stored_times`."""
        return self._pool.stored_times(offset, since_ns)

    def reports_done(self, batches: int) -> None:
        """Advance the offset past the batches of these reports."""
        for _ in range(batches):
            self._pop()

    # As a log reader

    @property
    def offset(self) -> ReaderOffset:
        """The offset after the last slice. Do not modify it."""
        if self._last_offset is not None:
            return self._last_offset
        offset = self._reader.offset_before(self._queue)
        return structs.replace(offset, missed=max(0, offset.missed + self._carried["missed"]))

    @property
    def is_seeking(self) -> bool:
        """Whether it looks for the event that `since` names."""
        return self._reader.seeker is not None

    @property
    def caught_up(self) -> bool:
        """Whether it has returned all its events that the broker is known to have."""
        return not self._own and self._reader.caught_up

    @property
    def read_until_s(self) -> float | None:
        """See `LogReader.read_until_s`."""
        if not self._own and self._reader.unsplit is None:
            self._read_until_s = self._reader.log_reader.read_until_s or self._read_until_s
        return self._read_until_s

    @property
    def unreadable(self) -> int:
        """See `LogReader.unreadable`."""
        return self._carried["unreadable"] + self._reader.log_reader.unreadable

    @property
    def route_states(self) -> dict[str, RouteState]:
        """See `LogReader.route_states`."""
        return self._reader.log_reader.route_states

    def unseen(self, route: Route[Any]) -> int:
        """See `LogReader.unseen`."""
        return max(0, self._carried[route] + self._reader.log_reader.unseen(route))

    def lag(self) -> Lag:
        """See `LogReader.lag`."""
        split = next(filter(self._is_own, self._queue), None)
        if split is None:
            return self._reader.log_reader.lag()
        return Lag(round(max(0, self._group.now_ms() - stamp_ms(split.batch.hlc)) / 1e3, 1))

    # Checkpoints

    @property
    def has_moved(self) -> bool:
        """Whether its offset differs from that in the last call of `parts`."""
        return self._unsaved.due_at != math.inf

    @property
    def needs_checkpoint(self) -> bool:
        """Whether its offset should be saved now."""
        return self._unsaved.is_due

    def parts(self, saved: Mapping[str, bytes]) -> dict[str, bytes]:
        """Return its parts of the next checkpoint, which has its present offset.

        :param saved: those of the last one
        """
        self._unsaved.clear()
        return self._assignment.parts | self._group.samples.parts(saved, self._group.now_ms())

    def committed(self, offset: ReaderOffset) -> None:
        """Record that a checkpoint with an offset is stored."""
        earlier = self._assignment.earlier
        if self._replay_end is None:
            self._assignment.earlier = [older for older in earlier if not older.is_passed(offset)]
        self._group.saved(self.number, offset)

    def discard_earlier_assignments(self) -> None:
        """Record that a command has moved its offset back, so that it gets all events from there on."""
        self._assignment.earlier = []

    def stop_reading(self) -> None:
        """Make all partitions of its pool stop at the same offset."""
        self._pool.stop()

    @property
    def is_at_end(self) -> bool:
        """Whether it has reached that offset."""
        return self._reader.has_stopped and not self._queue

    async def close(self) -> None:
        """Stop reading. Its offset stays valid. Idempotent."""
        if self._last_offset is None:
            self._last_offset = ReaderOffset.decode(self.offset.encode())
            self._reader.remove(self)
            self._queue.clear()
            self._group.closed(self)
