"""Queries about who has stored the events of a route, and in which order. They keep no events."""

from collections.abc import Callable, Collection, Hashable
from typing import Any

from meshfold_core.model.event import Event
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.history.index import RouteIndex, ScanPlan
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.summary import HASH_BYTES, key_hash
from meshfold_native import batch_keys, filter_batch

__all__ = ("oldest_stored_after", "written_keys")


async def _scan(scanner: Scanner, index: RouteIndex, plan: ScanPlan, take: Callable[[Batch], None]) -> None:
    if plan.ranges:
        async with scanner.read(index, plan, ReaderOffset()) as batches:
            async for batch in batches:
                with scanner.rejecting_malformed(batch):
                    take(batch)


async def written_keys(scanner: Scanner, producer: bytes, keys: Collection[str | None]) -> set[str | None]:
    """Return those of some full keys of which a producer has stored an event."""
    if (index := await scanner.index()) is None:
        return set(keys)
    await index.load(scanner.on_progress)
    blocks = [b for b in index.blocks if any(own.producer(b.writer) == producer for own in b.summary.events)]
    await index.load_keys(blocks, scanner.on_progress)
    wanted = {key_hash(key): key for key in keys}
    written: set[str | None] = set()
    for listed in (block.summary.keys or b"" for block in blocks):
        hashes = (listed[at : at + HASH_BYTES] for at in range(0, len(listed), HASH_BYTES))
        written.update(wanted[own] for own in hashes if own in wanted)

    def take(batch: Batch) -> None:
        if batch.producer == producer:
            written.update(key for key in batch_keys(batch.meta)[0] if key in keys)

    await _scan(scanner, index, index.plan([block for block in blocks if block.summary.keys is None]), take)
    return written


async def oldest_stored_after(
    scanner: Scanner, selection: Selection, group_of: Callable[[Event[Any]], Hashable]
) -> int | None:
    """Return the least time before a selection among the events that were stored after any version in it.

    :param group_of: returns what the two events must have in common, or None to leave one out
    """
    if (index := await scanner.index(selection.device)) is None:
        return None
    earlier = selection._replace(since=None, until=selection.since)
    #: by group: the numbers of its first entry in the selection, and of the event
    first: dict[Hashable, tuple[int, int]] = {}
    oldest_ns: int | None = None

    def events_of(batch: Batch, wanted: Selection) -> list[Event[Any]]:
        usable, unusable = scanner.decode(batch, filter_batch(batch.meta, *wanted[:3]))
        return [*usable, *unusable]

    def find_first(batch: Batch) -> None:
        for event in events_of(batch, selection):
            if (group := group_of(event)) is not None:
                place = batch.seq, event.seq
                first[group] = min(place, first.get(group, place))

    def find_oldest(batch: Batch) -> None:
        nonlocal oldest_ns
        for event in events_of(batch, earlier):
            place = batch.seq, event.seq
            if place > first.get(group_of(event), place) and not event.is_correction:
                oldest_ns = event.time if oldest_ns is None else min(oldest_ns, event.time)

    await _scan(scanner, index, index.plan(await scanner.blocks(index, selection)), find_first)
    if first:
        plan = index.plan(await scanner.blocks(index, earlier))
        await _scan(scanner, index, plan.after(min(first.values())[0] - 1), find_oldest)
    return oldest_ns
