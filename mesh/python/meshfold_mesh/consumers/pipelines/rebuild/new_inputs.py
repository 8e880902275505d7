"""Extends an offset to new inputs, so that a rebuild replays them together with the earlier ones."""

from collections.abc import Mapping, Sequence
from typing import Any

from meshfold_core.model.route import Route
from meshfold_mesh.durable import DurableLog, ReaderOffset
from meshfold_mesh.durable.offset import TABLES, UnfinishedRange
from meshfold_mesh.protocol.partition import Partition

__all__ = ("extended_offset",)


async def _offset_at(
    log: DurableLog, route: Route[Any], stored_ns: int, partitions: Mapping[str, Partition]
) -> ReaderOffset:
    start = ReaderOffset(partitions={key: own for key, own in partitions.items() if key == route.address})
    async with log.follow([route], start, own=route.local, progress=True) as reader:
        while True:
            before = reader.offset.stream_offset
            batch = await reader.poll()
            if batch is not None and batch.stored_ns > stored_ns:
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
        own = await _offset_at(log, route, max(stored_ns, passed.furthest[0]), partitions)
        extended.again += own.again
        for table in TABLES:
            getattr(extended, table).update(getattr(own, table))
    return extended
