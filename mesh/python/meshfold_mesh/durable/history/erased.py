"""Finds all stored versions of a selection, and those that an erasure hides. It reads no values."""

from collections.abc import Callable
from typing import Any

from meshfold_core.model.event import Event
from meshfold_core.model.keys import is_selected
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.history.corrections import collect_corrections
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_native import filter_batch
from meshfold_security import Header

__all__ = ("erased_events", "selected_in", "stored_versions")

#: Returns the wanted ones of the selected events of a batch.
type Select = Callable[[Batch, list[Event[Any]]], list[Event[Any]]]


def selected_in(scanner: Scanner, batch: Batch, selection: Selection) -> list[Event[Any]]:
    """Return the selected events of a batch, whether or not their values are usable."""
    events: list[Event[Any]] = []
    with scanner.rejecting_malformed(batch):
        usable, unusable = scanner.decode(batch, filter_batch(batch.meta, *selection[:3]))
        events = [own for own in (*usable, *unusable) if is_selected(own, selection.device, selection.key)]
    return events


async def stored_versions(
    scanner: Scanner,
    selection: Selection,
    select: Select,
    on_unreadable: Callable[[Route[Any], Header], None] | None = None,
) -> list[Event[Any]]:
    """Return first versions, corrections and provisional updates. Call it within `Scanner.run`."""
    if (index := await scanner.index(selection.device)) is None:
        return []
    plan = index.plan(await scanner.blocks(index, selection))
    settings = ReaderSettings(payloads=False, selection=selection[:3], on_unreadable=on_unreadable)
    events: list[Event[Any]] = []
    async with scanner.read(index, plan, ReaderOffset(), settings) as batches:
        async for batch in batches:
            events += select(batch, selected_in(scanner, batch, selection))
    return events


async def erased_events(scanner: Scanner, selection: Selection) -> list[Event[Any]]:
    """Return those of `stored_versions` that are erased."""
    if (index := await scanner.index(selection.device)) is None:
        return []
    versions, _ = await collect_corrections(scanner, index, selection)
    if not (times := [event.time for event in versions.erasures]):
        return []
    narrowed = selection._replace(since=min(times), until=min(max(times) + 1, 2**63 - 1))
    return await stored_versions(scanner, narrowed, lambda _, own: list(filter(versions.is_erased, own)))
