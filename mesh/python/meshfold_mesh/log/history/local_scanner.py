"""`LocalScanner`: reads a local route from the outboxes of this node, for any kind of query.

The rows of all outboxes of the route are numbered as one stream, so that the queries need not know them.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Any, Final

from msgspec import structs

from meshfold_core.errors import FrameRejected, KeyMissing
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.log.client.entry_reader import StreamMessage
from meshfold_mesh.log.disk.local_rows import LocalRows, is_report
from meshfold_mesh.log.disk.write_ahead_log import Row
from meshfold_mesh.log.durable_log import DurableLog
from meshfold_mesh.log.history.index import Block, RouteIndex, ScanPlan
from meshfold_mesh.log.history.scanner import Scanner
from meshfold_mesh.log.offset import ReaderOffset
from meshfold_mesh.log.reading.deduplicator import Deduplicator
from meshfold_mesh.log.writing.local_index import READ_BYTES, local_summaries
from meshfold_mesh.protocol.store import RouteLayout, StreamOffset

__all__ = ("LocalScanner",)

#: The numbers that each outbox has in the stream.
ROWS_MAX: Final = 2**48


class _LocalRouteIndex(RouteIndex):
    def __init__(self, log: DurableLog, route: Route[Any], outboxes: Sequence[LocalRows]) -> None:
        #: by the number before their first row
        self.outboxes = {place * ROWS_MAX: rows for place, rows in enumerate(outboxes)}
        self._writer = log.opener.tag
        extents = [(self._writer, base + 1, base + rows.written) for base, rows in self.outboxes.items()]
        newest = extents[-1][2]
        state = structs.replace(
            log.outboxes.state(route),
            expired_seq=outboxes[0].evicted[0],
            newest=StreamOffset(newest),
            generation=str(zlib.crc32(" ".join(rows.name for rows in outboxes).encode())),
            layout=RouteLayout("", newest, [extent for extent in extents if extent[1] <= extent[2]]),
        )
        super().__init__(log, route, {route.address: state})

    async def load(self, on_progress: Callable[[], object]) -> None:
        if self._is_loaded:
            return
        self._is_loaded = True
        for base, rows in self.outboxes.items():
            for summary in await local_summaries(rows):
                if rows.evicted[0] < summary.first_seq:
                    summary.first_seq += base
                    summary.last_seq += base
                    stored_ns = ((summary.max_hlc >> 16) + 1) * 10**6
                    self.blocks.append(Block(self.route, self._writer, summary, summary.last_seq, stored_ns))

    async def load_keys(self, blocks: object, on_progress: Callable[[], object]) -> None:
        """The summaries include their keys."""


class LocalScanner(Scanner):
    """Needs neither the broker nor a voter. Its methods raise the errors of `LocalStore`."""

    async def index(self, device: str | None = None) -> RouteIndex | None:
        """See `Scanner.index`."""
        await poll_until(lambda: not self.log.outboxes.is_loading)
        outboxes = sorted(self.log.outboxes.local(self.route.addr), key=lambda rows: rows.name)
        return _LocalRouteIndex(self.log, self.route, outboxes) if outboxes else None

    async def _read(self, index: RouteIndex, plan: ScanPlan, offset: ReaderOffset) -> AsyncGenerator[Batch]:
        assert isinstance(index, _LocalRouteIndex)
        deduplicator = Deduplicator(offset, self.refusals.reject, lasting=False)
        for first, last in plan.ranges:
            for base, rows in index.outboxes.items():
                after = max(0, first - base - 1)
                end = min(last - base, rows.written)
                while after < end and (read := await rows.store.rows(rows.name, after, READ_BYTES)):
                    after = read[-1].number
                    self.on_progress()
                    for row in (row for row in read if row.number <= end and not is_report(row)):
                        if (batch := self._open(rows, row, base, deduplicator)) is not None:
                            yield batch
                    await asyncio.sleep(0)

    def _open(self, rows: LocalRows, row: Row, base: int, deduplicator: Deduplicator) -> Batch | None:
        try:
            opened = self.log.opener.open_row(self.route, row, Action.OWN, rows.keys)
        except (FrameRejected, KeyMissing):
            # The sequence numbers of the producer then show a gap.
            self.refusals.reject("batch", self.route.text)
            return None
        if opened is None:
            return None
        entry = StreamMessage(base + row.number, row.at_ms * 10**6, "", b"", {}, 0)
        batch = deduplicator.add(entry, self.route, opened, rows.description(opened.header.schema_id))
        deduplicator.finish(entry)
        return batch
