"""Reads the records of all members without blocking the event loop, which Raft and all leases share."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from typing import Final

from meshfold_core.ports.control_log import Versioned

__all__ = ("in_turns", "parse_all")


#: The records that are handled in one turn of the event loop.
RECORDS_PER_TURN: Final = 64


async def in_turns[T](records: Iterable[T]) -> AsyncIterator[T]:
    """Yield records, and let other tasks run after every few."""
    for count, record in enumerate(records):
        if count and not count % RECORDS_PER_TURN:
            await asyncio.sleep(0)
        yield record


async def parse_all[T](parse: Callable[[bytes], T], snapshot: Mapping[str, Versioned]) -> list[T]:
    """Parse the values of a snapshot of the control log. The log can change meanwhile."""
    return [parse(saved.value) async for saved in in_turns(snapshot.values())]
