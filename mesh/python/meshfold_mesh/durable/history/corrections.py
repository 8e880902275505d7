"""Collects the corrections of a selection, so that a query can leave out the versions that they replace.

A correction is stored after its first version, so a query that passes its events on as it reads them needs
all corrections in advance. The index names the blocks that have any.
"""

from dataclasses import replace
from typing import Final

from meshfold_core.errors import DecodeError, TooLarge
from meshfold_core.model.versions import CurrentVersions
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.range_reader import KeptTail
from meshfold_mesh.durable.history.index import RANGES_MAX, RouteIndex, ScanPlan
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.ranges import END, SeqRange, coalesce, difference, union
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings

__all__ = ("CORRECTIONS_MAX", "add_corrections", "collect_corrections")

#: The corrected readings and results that one query can hold.
CORRECTIONS_MAX: Final = 1_000_000


def add_corrections(versions: CurrentVersions, scanner: Scanner, selection: Selection, batch: Batch) -> bool:
    """Add the selected corrections of a batch. Return whether it has any.

    :raises TooLarge: if there are too many
    """
    try:
        corrections = scanner.corrections(batch, selection) if batch.count else []
    except DecodeError:
        scanner.refusals.reject("batch", batch.route.text)
        return False
    if not corrections:
        return False
    versions.add(corrections)
    if len(versions) > CORRECTIONS_MAX:
        text = scanner.route.text
        raise TooLarge(
            f"{text} has more than {CORRECTIONS_MAX} corrections in this time range",
            fix="request a shorter range",
            item=text,
        )
    return True


async def collect_corrections(
    scanner: Scanner,
    index: RouteIndex,
    selection: Selection,
    ranges: list[SeqRange] | None = None,
    tail: KeptTail | None = None,
) -> tuple[CurrentVersions, list[SeqRange]]:
    """Return the selected corrections without their values, and the ranges of the stream that have them.

    :param ranges: those of an earlier call, to get the same corrections again
    :param tail: gets the newest entries
    :raises TooLarge: if there are too many
    """
    versions = CurrentVersions()
    if ranges is None:
        await index.load_with_mirrors(scanner.on_progress)
        stored = selection.stored(scanner.route)
        plan = index.plan([block for block in index.blocks if stored.may_have_corrections(block.summary)])
    else:
        plan = ScanPlan(ranges, {})
    if not plan.ranges:
        return versions, []
    entries: list[SeqRange] = []
    offset = ReaderOffset()
    read_seq = 0
    settings = ReaderSettings(payloads=False, selection=selection[:3])
    async with scanner.read(index, replace(plan, tail=tail), offset, settings) as batches:
        async for batch in batches:
            if add_corrections(versions, scanner, selection, batch):
                # A batch can span several entries.
                entries.append((min(read_seq + 1, batch.seq), max(batch.seq, offset.stream_offset.seq)))
            read_seq = offset.stream_offset.seq
    return versions, coalesce(difference(union(entries), difference([(0, END)], plan.ranges)), RANGES_MAX)
