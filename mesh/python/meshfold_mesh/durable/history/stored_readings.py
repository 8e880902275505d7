"""Finds the stored versions of the readings that have given keys and times."""

from collections import defaultdict
from collections.abc import Collection
from typing import Any, Final

from meshfold_core.model.event import Event
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.ranges import coalesce, union
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_native import filter_batch

__all__ = ("Place", "stored_readings")

#: The spans of time for which one query consults the index.
SPANS_MAX: Final = 32

#: A device, a key and an event time.
type Place = tuple[str | None, str | None, int]


async def stored_readings(scanner: Scanner, places: Collection[Place]) -> dict[Place, list[Event[Any]]]:
    """Return all versions of the events at some places. It raises the errors of `Node.history`."""
    spans = coalesce(union((time_ns, time_ns) for *_, time_ns in places), SPANS_MAX)
    keys = {key for _, key, _ in places}
    key = keys.pop() if len(keys) == 1 else None
    selections = [Selection(first_ns, last_ns + 1, key) for first_ns, last_ns in spans]
    selected = spans[0][0], min(spans[-1][1] + 1, 2**63 - 1), key

    versions = defaultdict[Place, dict[str, Event[Any]]](dict)
    unreadable: list[object] = []

    async def search(*, payloads: bool) -> None:
        if (index := await scanner.index()) is None:
            return
        await index.load(scanner.on_progress)
        blocks = [block for block in index.blocks if any(own.may_match(block.summary) for own in selections)]
        settings = ReaderSettings(
            selection=selected, payloads=payloads, on_unreadable=lambda _, header: unreadable.append(header)
        )
        async with scanner.read(index, index.plan(blocks), ReaderOffset(), settings) as batches:
            async for batch in batches:
                with scanner.rejecting_malformed(batch):
                    usable, unusable = scanner.decode(batch, filter_batch(batch.meta, *selected))
                    for event in (*usable, *unusable):
                        if (place := (event.device, event.key, event.time)) in places:
                            versions[place].setdefault(event.id, event)

    await scanner.run(lambda: search(payloads=True))
    if unreadable:
        # A node may read the metadata of the events of the nodes that it replaces.
        await scanner.run(lambda: search(payloads=False))
    return {place: list(events.values()) for place, events in versions.items()}
