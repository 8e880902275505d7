"""Parses the records of all members without blocking the event loop, which Raft and all leases share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final, TypeVar

from meshfold_core.ports.control_log import Versioned

__all__ = ("parse_all",)

T = TypeVar("T")

#: The records that are parsed in one turn of the event loop.
RECORDS_PER_TURN: Final = 64


async def parse_all(parse: Callable[[bytes], T], snapshot: Mapping[str, Versioned]) -> list[T]:
    """Parse the values of a snapshot of the control log. The log can change meanwhile."""
    parsed: list[T] = []
    for saved in snapshot.values():
        if parsed and not len(parsed) % RECORDS_PER_TURN:
            await asyncio.sleep(0)
        parsed.append(parse(saved.value))
    return parsed
