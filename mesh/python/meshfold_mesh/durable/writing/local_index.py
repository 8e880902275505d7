"""The index of an outbox of a local route. Its summaries are in the node's file, and name row numbers."""

import asyncio
from collections import deque
from typing import Any, Final

from meshfold_core.errors import DecodeError, FrameRejected, KeyMissing
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.durable.disk.local_rows import LOCAL_GENERATION, LocalRows
from meshfold_mesh.durable.disk.local_store import REMOVED
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.summary import BLOCK_BYTES_MIN, HASH_BYTES, SUMMARY, BlockSummary
from meshfold_mesh.durable.writing.block_builder import BlockBuilder

__all__ = ("LocalIndex", "local_summaries")

#: A block has this many times the size of its list of keys.
KEYS_RATIO: Final = 32
#: The bytes of rows that are read at once.
READ_BYTES: Final = 32 * 1024


def _key(rows: LocalRows, first: int | None = None) -> str:
    return f"index/{rows.name}\n{'' if first is None else first}"


async def local_summaries(rows: LocalRows) -> list[BlockSummary]:
    """Return the summaries of an outbox, oldest first. It raises the errors of `LocalStore`."""
    return [SUMMARY.decode(value) for value in await rows.store.scan(_key(rows))]


class LocalIndex:
    """Summarizes the rows of one outbox. Rows that no summary covers are scanned by every query."""

    def __init__(self, log: DurableLog, rows: LocalRows, route: Route[Any]) -> None:
        self._log = log
        self._rows = rows
        self._route = route
        #: the first row of each saved summary; None until they are loaded
        self._firsts: deque[int] | None = None
        #: the last row that was added to a block
        self._after = 0
        self._block = BlockBuilder(BlockSummary("", LOCAL_GENERATION))
        self._size_bytes = 0

    async def update(self) -> None:
        """Add new rows, and delete the summaries of evicted ones. It raises the errors of `LocalStore`."""
        rows = self._rows
        if self._firsts is None:
            saved = await local_summaries(rows)
            self._after = max((summary.last_seq for summary in saved), default=0)
            self._firsts = deque(summary.first_seq for summary in saved)
        while self._firsts and self._firsts[0] <= rows.evicted[0]:
            rows.store.put_lazily(_key(rows, self._firsts.popleft()), REMOVED)
        written = rows.written
        while self._after < written:
            new = await rows.store.rows(rows.name, self._after, READ_BYTES)
            for row in new:
                self._add(row, self._firsts)
            self._after = new[-1].number if new else written
            await asyncio.sleep(0)

    def _add(self, row: Row, firsts: deque[int]) -> None:
        block = self._block
        summary = block.summary
        summary.first_seq = summary.first_seq or row.number
        summary.last_seq = row.number
        self._size_bytes += len(row.frames)
        try:
            if (
                opened := self._log.opener.open_row(self._route, row, Action.OWN, self._rows.keys)
            ) is not None:
                block.add(opened.header, opened.meta)
            if self._size_bytes < max(BLOCK_BYTES_MIN, KEYS_RATIO * HASH_BYTES * len(block.keys)):
                return
            self._rows.store.put_lazily(
                _key(self._rows, summary.first_seq), SUMMARY.encode(block.with_keys(), self._log.format_level)
            )
            firsts.append(summary.first_seq)
        except FrameRejected, KeyMissing, DecodeError:
            # Without a summary, a query reads the damaged row and reports it.
            pass
        self._block = BlockBuilder(BlockSummary("", LOCAL_GENERATION))
        self._size_bytes = 0
