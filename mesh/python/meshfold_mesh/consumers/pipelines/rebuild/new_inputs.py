"""Finds the offset in inputs that a task has not read itself, so that a rebuild can replay them."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from meshfold_core.model.route import Route
from meshfold_mesh.durable import DurableLog, ReaderOffset
from meshfold_mesh.durable.offset import TABLES, UnfinishedRange
from meshfold_mesh.protocol.partition import Partition

__all__ = ("extended_offset", "offset_up_to")


async def _offset_at(
    log: DurableLog, route: Route[Any], last: tuple[int, float], partitions: Mapping[str, Partition]
) -> ReaderOffset:
    """:param last: the time and the number of the last entry to include"""
    start = ReaderOffset(partitions={key: own for key, own in partitions.items() if key == route.address})
    async with log.follow([route], start, own=route.local, progress=True) as reader:
        while True:
            before = reader.offset.stream_offset
            batch = await reader.poll()
            if batch is not None and (batch.stored_ns, batch.seq) > last:
                later = UnfinishedRange(batch.source, batch.first_seq + batch.seen, batch.last_seq, batch.seq)
                offset = reader.offset.without(before, [later] if batch.count else [])
                offset.restore_producers([batch])
                return offset.copy()
            if reader.is_drained:
                return reader.offset.copy()


async def extended_offset(
    log: DurableLog,
    passed: ReaderOffset,
    routes: Sequence[Route[Any]],
    stored_ns: int,
    partitions: Mapping[str, Partition],
) -> ReaderOffset:
    """Return the offset that a task would have if it had always read some further routes.

    It raises the errors of `LogReader.poll`.

    :param stored_ns: when the task's last input was stored
    :param partitions: see `ReaderOffset.partitions`
    """
    extended = passed.copy()
    for route in routes:
        last = max(stored_ns, passed.furthest[0]), math.inf
        _include(extended, await _offset_at(log, route, last, partitions))
    return extended


async def offset_up_to(
    log: DurableLog, routes: Sequence[Route[Any]], reported: ReaderOffset, since_ns: int
) -> ReaderOffset:
    """Return the whole offset of which another node has reported a part. It raises as `extended_offset`.

    :param since_ns: see `ReaderOffset.since_ns`
    """
    offset = ReaderOffset(since_ns=since_ns)
    for route in routes:
        _include(offset, await _offset_at(log, route, reported.furthest, {}))
    offset.merge(reported)
    for source, theirs in reported.sources.items():
        # A replay waits only for the sources whose events it knows to have been read.
        seen = offset.sources[source]
        seen.first_hlc = seen.first_hlc or theirs.first_hlc
        seen.last_hlc = max(seen.last_hlc, theirs.last_hlc)
    for route in routes if reported.passed else ():
        before = reported.finished(route)
        now = offset.finished(route)
        if before is not None and now is not None and now.generation == before.generation:
            # They have expired since.
            offset.missed += max(0, now.events - before.events)
    return offset


def _include(offset: ReaderOffset, other: ReaderOffset) -> None:
    offset.again += other.again
    for table in TABLES:
        getattr(offset, table).update(getattr(other, table))
