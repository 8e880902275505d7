"""`LocalScanner`: reads a local route from the outboxes of this node, for any kind of query.

The rows of all outboxes of the route are numbered as one stream, so that the queries need not know them.
"""

import zlib
from collections.abc import AsyncGenerator, Callable
from typing import Any, Final

from msgspec import structs

from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.history.index import RouteIndex, ScanPlan
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.known_summaries import Block
from meshfold_mesh.durable.local_client import LocalClient
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.deduplicator import Deduplicator
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.durable.summary import SUMMARY
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.protocol.local_routes import LOCAL_BATCHES, LOCAL_SUMMARIES, LocalOutbox, LocalRange
from meshfold_mesh.protocol.store import RouteLayout, RouteState, StreamOffset
from meshfold_security import Header, Opened
from meshfold_security.stamps import stamp_end_ns

__all__ = ("LocalScanner",)

#: The numbers that each outbox has in the stream.
ROWS_MAX: Final = 2**48


class _LocalRouteIndex(RouteIndex):
    def __init__(
        self,
        log: DurableLog,
        client: LocalClient,
        route: Route[Any],
        state: RouteState,
        outboxes: list[LocalOutbox],
    ) -> None:
        #: by the number before their first row
        self.outboxes = {place * ROWS_MAX: outbox for place, outbox in enumerate(outboxes)}
        self._client = client
        self._writer = client.holder(route.addr.tag).tag
        extents = [(self._writer, base + 1, base + outbox.written) for base, outbox in self.outboxes.items()]
        newest = extents[-1][2]
        state = structs.replace(
            state,
            expired_seq=outboxes[0].evicted,
            newest=StreamOffset(newest),
            generation=str(zlib.crc32(" ".join(outbox.name for outbox in outboxes).encode())),
            layout=RouteLayout("", newest, [extent for extent in extents if extent[1] <= extent[2]]),
        )
        super().__init__(log, route, {route.address: state})

    async def load(self, on_progress: Callable[[], object], after_seq: int = 0) -> None:
        if self._is_loaded:
            return
        self._is_loaded = True
        for base, outbox in self.outboxes.items():
            after = outbox.evicted
            has_more = True
            while has_more:
                query = LocalRange(outbox.name, after, outbox.written, with_keys=self._client.is_in_process)
                page = await self._client.ask(self.route.addr.tag, LOCAL_SUMMARIES, query)
                on_progress()
                has_more = page.has_more
                for summary in map(SUMMARY.decode, page.summaries):
                    after = summary.last_seq
                    summary.first_seq += base
                    summary.last_seq += base
                    stored_ns = stamp_end_ns(summary.max_hlc)
                    self.blocks.append(Block(self.route, self._writer, summary, summary.last_seq, stored_ns))

    async def load_keys(self, blocks: object, on_progress: Callable[[], object]) -> None:
        """The summaries include their keys, if those are worth loading."""


class LocalScanner(Scanner):
    """In the running node, it needs neither the broker nor a voter.

    Its methods raise the errors of `LocalClient.ask`.
    """

    def __init__(
        self, log: DurableLog, refusals: Refusals, route: Route[Any], timeout_s: float, client: LocalClient
    ) -> None:
        super().__init__(log, refusals, route, timeout_s)
        self._client = client

    async def index(self, device: str | None = None) -> RouteIndex | None:
        """See `Scanner.index`."""
        located = await self._client.locate(self.route.addr.tag)
        if located.state is None or not located.outboxes:
            return None
        return _LocalRouteIndex(self.log, self._client, self.route, located.state, located.outboxes)

    async def _read(
        self, index: RouteIndex, plan: ScanPlan, offset: ReaderOffset, settings: ReaderSettings
    ) -> AsyncGenerator[Batch]:
        assert isinstance(index, _LocalRouteIndex)
        tag = self.route.addr.tag
        deduplicator = Deduplicator(offset, self.refusals.reject, settings)
        for first, last in plan.ranges:
            for base, outbox in index.outboxes.items():
                after = max(0, first - base - 1)
                end = min(last - base, outbox.written)
                while after < end:
                    page = await self._client.ask(tag, LOCAL_BATCHES, LocalRange(outbox.name, after, end))
                    after = page.last
                    self.on_progress()
                    for _ in range(page.damaged):
                        self.refusals.reject("batch", self.route.text)
                        if settings.on_rejected is not None:
                            settings.on_rejected(self.route, base + after, None)
                    for row in page.batches:
                        entry = StreamMessage(base + row.number, row.at_ms * 10**6, "", b"", {}, 0)
                        opened = Opened(
                            Header.parse(row.header), self._client.holder(tag), row.meta, row.payload
                        )
                        batch = deduplicator.add(entry, self.route, opened, row.description)
                        deduplicator.finish(entry)
                        if batch is not None:
                            yield batch
