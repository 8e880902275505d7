"""Downloads, decrypts and splits the inputs once for all partitions on a node that are at similar offsets.

A `SharedReader` puts each batch into the queues of its partitions. If one queue is full while another
partition is waiting for events, the slow partitions get a separate reader. Two readers merge when the first
reaches the recent batches of the second.

Invariants:
- The offset of a partition is the offset of its reader, minus the batches in its queue.
- A partition changes readers only if the sequence numbers in its offset stay the same. Partitions that have
  missed different events therefore never share a reader.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import Route
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.consumers.partitions.assignment import event_numbers
from meshfold_mesh.consumers.partitions.split_batch import SplitBatch, without_batches
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.input_time import input_time_of
from meshfold_mesh.durable import DurableLog, ReaderOffset
from meshfold_mesh.durable.reading.seeker import Seeker
from meshfold_mesh.durable.reading.unread_events import (
    StoredTimes,
)
from meshfold_mesh.protocol.store import StreamOffset

__all__ = ("QUEUE_BYTES", "ReaderPool", "SharedReader")

#: The size limit of a partition's queue. The queues of one reader contain the same batches, so this also
#: limits their total.
QUEUE_BYTES: Final = 32 * 1024 * 1024
#: Seconds that full queues may hold up the other partitions, in total since all queues were half empty.
HOLD_S: Final = 0.5
#: A reader keeps its last batches for others that join it, up to this size and age.
RECENT_BYTES: Final = QUEUE_BYTES // 4
RECENT_S: Final = 5.0
#: Seconds that a new reader waits for one that is behind it, instead of downloading the same.
FOLLOW_S: Final = 1.0
#: The range of the backoff, in seconds, after a failed attempt to join another reader.
JOIN_S_MIN: Final = 0.01
JOIN_S_MAX: Final = 10.0
#: Seconds after an error.
RETRY_S: Final = 1.0


class ReaderMember(Protocol):
    """A partition, as its reader sees it."""

    #: The total size of the batches in its queue.
    queued_bytes: int

    @property
    def needs_events(self) -> bool:
        """Whether its queue has too few of its own events."""
        ...

    def add(self, split: SplitBatch) -> None:
        """Put a batch into its queue."""

    def move_to(self, reader: SharedReader, batches: Sequence[SplitBatch]) -> None:
        """Continue with another reader, which has read these batches beyond the offset of the
        present one.
        """

    def wake(self) -> None:
        """Wake the partition, so that it checks its reader again."""

    def request_checkpoint(self) -> None:
        """Request that the partition saves its offset soon."""


class ReaderPool:
    """The readers of one consumer on one node.

    :param split: decodes and splits a batch
    :param progress: whether progress reports are batches, too
    :param ordered: see `DurableLog.follow`
    """

    def __init__(
        self,
        scope: Scope,
        log: DurableLog,
        inputs: Sequence[Route[Any]],
        split: Callable[[Batch, StreamOffset], Awaitable[SplitBatch]],
        *,
        progress: bool = False,
        ordered: Sequence[Route[Any]] = (),
    ) -> None:
        self.progress = progress
        self.ordered = ordered
        self.scope = scope
        self.log = log
        self.inputs = inputs
        self.split = split
        self.readers: list[SharedReader] = []
        self.is_stopping = False
        #: the time of storage from which the times were last read, and the task that reads them
        self._times: tuple[int, int, asyncio.Task[StoredTimes]] | None = None

    def stored_times(self, offset: ReaderOffset, since_ns: int) -> asyncio.Task[StoredTimes]:
        """Return a task for `DurableLog.stored_times`. Partitions that ask at the same time share it."""
        start_ns = max(offset.stream_offset.time_ns, offset.since_ns or 0)
        known = self._times
        if known is None or known[0] > start_ns or known[1] != since_ns or known[2].done():
            reading = self.log.stored_times(
                self.inputs, offset, input_time_of(self.inputs), own=False, since_ns=since_ns
            )
            known = self._times = (
                start_ns,
                since_ns,
                self.scope.spawn("reading the times of the input", reading),
            )
        return known[2]

    def stop(self) -> None:
        """Stop the leading reader, so that all partitions can finish at its offset. Idempotent."""
        if self.readers and not self.is_stopping:
            self.is_stopping = True
            max(self.readers, key=lambda reader: reader.time_ns).stop()


class SharedReader:
    """Reads for as long as it has members.

    :param offset: the offset, which is modified in place while reading
    :param seeker: the search for the first event, if the only member has no offset yet
    """

    def __init__(self, pool: ReaderPool, offset: ReaderOffset, seeker: Seeker | None = None) -> None:
        self._pool = pool
        self._now = pool.scope.loop.time
        self.log_reader = pool.log.follow(
            pool.inputs, offset, own=False, progress=pool.progress, in_home_order=True, ordered=pool.ordered
        )
        self.seeker = seeker
        self.members: list[ReaderMember] = []
        #: a batch that is in the offset, and in no queue yet
        self.unsplit: tuple[Batch, StreamOffset] | None = None
        #: why the last attempt to read has failed
        self.error: MeshfoldError | None = None
        self.has_stopped = False
        #: set it when the queue of a member has become shorter
        self.demand = asyncio.Event()
        self._recent = _RecentBatches()
        #: `ReaderOffset.missed` at its start, and after its last poll
        self._first_missed = offset.missed
        self._missed = offset.missed
        #: when it has polled last, or was created
        self._active_at = self._now()
        self._has_polled = False
        self._held_s = 0.0
        self._join_at = 0.0
        self._join_pause_s = JOIN_S_MIN
        self._job = pool.scope.spawn("reading for partitions", self._run())
        pool.readers.append(self)

    @property
    def time_ns(self) -> int:
        """How far it has read, by the broker's clock."""
        offset = self.log_reader.offset
        return max(offset.stream_offset.time_ns, offset.since_ns or 0)

    @property
    def caught_up(self) -> bool:
        """Whether the queues have all that the broker is known to have."""
        return self.seeker is None and self.unsplit is None and self.log_reader.is_drained

    def offset_before(self, queued: Sequence[SplitBatch]) -> ReaderOffset:
        """Return the offset of a member with these batches in its queue. Do not modify it."""
        batches = [(split.batch, split.stream_offset) for split in queued]
        return without_batches(self.log_reader.offset, [*batches, self.unsplit] if self.unsplit else batches)

    def remove(self, member: ReaderMember) -> None:
        """Remove a member.

        A reader without members is closed, unless it was stopped, because others may still join it then.
        """
        self.members.remove(member)
        self.demand.set()
        if not self.members and not self.has_stopped:
            self._pool.readers.remove(self)
            self._job.cancel()

    def stop(self) -> None:
        """Read no further. Other readers can still join it."""
        self.has_stopped = True
        self._job.cancel()
        for member in self.members:
            member.wake()

    async def _run(self) -> None:
        async with self.log_reader:
            end = self._now() + FOLLOW_S
            await poll_until(lambda: self._now() >= end or not self._is_followed() or self._join_another())
            while self.members and not self._join_another():
                if await self._has_room():
                    await self._read()

    def _is_followed(self) -> bool:
        """Whether a reader that is behind this one is moving."""
        since = self._now() - FOLLOW_S
        return any(
            other.time_ns < self.time_ns and other._active_at > since and not other.caught_up
            for other in self._pool.readers
        )

    async def _has_room(self) -> bool:
        """Return whether to read now. Otherwise wait for a change first."""
        self.demand.clear()
        if not any(member.needs_events and member.queued_bytes < QUEUE_BYTES // 2 for member in self.members):
            await self.demand.wait()
            return False
        longest = max(member.queued_bytes for member in self.members)
        if longest < QUEUE_BYTES // 2:
            self._held_s = 0.0
        if longest < QUEUE_BYTES or self.unsplit is not None:
            return True
        began = self._now()
        if self._held_s < HOLD_S:
            await wait_for_event(self.demand, HOLD_S - self._held_s + JOIN_S_MIN)
            self._held_s += self._now() - began
        else:
            self._split_off_slow_members()
        return False

    def _split_off_slow_members(self) -> None:
        reader = SharedReader(self._pool, ReaderOffset.decode(self.log_reader.offset.encode()))
        for member in [member for member in self.members if member.queued_bytes >= QUEUE_BYTES // 2]:
            self.members.remove(member)
            member.move_to(reader, ())

    async def _read(self) -> None:
        self._active_at = self._now()
        try:
            if self.unsplit is None:
                self.unsplit = await self._poll()
                self._has_polled = True
                self._check_missed()
            split = None if self.unsplit is None else await self._pool.split(*self.unsplit)
        except MeshfoldError as error:
            self.error = error
            self._wake_members()
            await asyncio.sleep(RETRY_S)
            return
        self.error = None
        self.unsplit = None
        if split is not None:
            for member in self.members:
                member.add(split)
        self._recent.add(None if split is None or split.batch.findings.missed else split, self._now())
        if split is None and self.caught_up:
            self._wake_members()

    def _wake_members(self) -> None:
        for member in self.members:
            member.wake()

    async def _poll(self) -> tuple[Batch, StreamOffset] | None:
        """Return the next batch, and the entry before it."""
        if (seeker := self.seeker) is not None:
            if not await seeker.poll(self.log_reader):
                return None
            self.seeker = None
            for member in self.members:
                member.request_checkpoint()
            return seeker.start
        pool = self._pool
        stream_offset = self.log_reader.offset.stream_offset
        # A joined batch could end behind the reader that has stopped.
        batch = await self.log_reader.poll(
            join=not pool.is_stopping and not pool.log.jetstream.uplink.is_slow
        )
        return None if batch is None else (batch, stream_offset)

    def _check_missed(self) -> None:
        """Handle newly missed events.

        A reader that is behind must count them itself, so it cannot join before them.
        """
        if self.log_reader.offset.missed != self._missed:
            self._missed = self.log_reader.offset.missed
            self._recent = _RecentBatches()
            for member in self.members:
                member.request_checkpoint()

    # Joining

    def _join_another(self) -> bool:
        """Move all members to another reader, if one has just read what they need next.

        Return whether that has happened.
        """
        readers = self._pool.readers
        if len(readers) == 1 or self.seeker or self.unsplit or self._now() < self._join_at:
            return False
        near = [other for other in readers if other is not self and other._is_just_ahead_of(self)]
        near = [other for other in near if not other._has_slow_members]
        if not near or self._has_slow_members:
            return False
        for other in near:
            if (batches := other._batches_after(self.log_reader.offset)) is not None:
                for member in self.members:
                    member.move_to(other, batches)
                self.members = []
                readers.remove(self)
                other.demand.set()
                return True
        self._join_at = self._now() + self._join_pause_s
        self._join_pause_s = min(2 * self._join_pause_s, JOIN_S_MAX)
        return False

    @property
    def _has_slow_members(self) -> bool:
        """Return whether any member has a long queue, and would soon be split off again."""
        return any(member.queued_bytes >= RECENT_BYTES for member in self.members)

    def _is_just_ahead_of(self, other: SharedReader) -> bool:
        ours = self.log_reader.offset
        theirs = other.log_reader.offset
        # Events can expire without moving the offset.
        missed = self._missed if other._has_polled else self._first_missed
        if self.seeker or self.error or ours.missed != missed:
            return False
        if ours.since_ns != theirs.since_ns and theirs.stream_offset.time_ns < max(
            ours.since_ns or 0, theirs.since_ns or 0
        ):
            return False
        recent = self._recent.batches
        first = recent[0].stream_offset if recent else self.unsplit[1] if self.unsplit else ours.stream_offset
        return first.time_ns <= theirs.stream_offset.time_ns <= ours.stream_offset.time_ns

    def _batches_after(self, offset: ReaderOffset) -> list[SplitBatch] | None:
        """Return the recent batches that an offset lacks.

        None if it differs from this reader's in more than those.
        """
        batches: list[SplitBatch] = []
        for split in self._recent.batches:
            batch = split.batch
            if batch.is_progress and not offset.has_passed(batch):
                batches.append(split)
            if batch.is_progress or offset.is_of_earlier_run(batch.source, batch.hlc):
                continue
            first = batch.first_seq + batch.seen
            seen = offset.sources.get(batch.source)
            known = 0 if seen is None else seen.leading(first, batch.last_seq)
            if first + known <= batch.last_seq:
                batches.append(split.starting_at(first + known) if known else split)
        ours = event_numbers(self.offset_before(batches))
        theirs = event_numbers(offset)
        for batch in (*(split.batch for split in batches), *(self.unsplit[:1] if self.unsplit else ())):
            if not (batch.findings.previous_seq or batch.is_progress) and batch.source not in theirs:
                # A reader that began in the middle has all numbers before its first one.
                ours.pop(batch.source, None)
        return batches if ours == theirs else None


class _RecentBatches:
    def __init__(self) -> None:
        self.batches = deque[SplitBatch]()
        self._times = deque[float]()
        self._size_bytes = 0

    def add(self, split: SplitBatch | None, now: float) -> None:
        if split is not None:
            self.batches.append(split)
            self._times.append(now)
            self._size_bytes += split.size_bytes
        while self.batches and (self._size_bytes > RECENT_BYTES or self._times[0] < now - RECENT_S):
            self._size_bytes -= self.batches.popleft().size_bytes
            self._times.popleft()
