"""`LatestFollower`: finds the latest value of every key, and then follows the events that replace one.

Everything that follows latest values uses it: `LatestReader` for a graph, and `latest_batches` otherwise.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected, GrantDenied, TooLarge
from meshfold_mesh.base.producer_keys import TIMES, producer_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA
from meshfold_mesh.durable.history.latest import KEYS_MAX as LOADED_KEYS_MAX
from meshfold_mesh.durable.history.latest_blocks import KeyName, LatestBlocks
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.latest_order import EventRank, fencing_token
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.latest_table import LatestTable, LatestValue, SnapshotPart
from meshfold_mesh.durable.reading.log_reader import LogReader
from meshfold_mesh.durable.summary import BLOCK_BYTES_MIN, key_hash
from meshfold_mesh.durable.writing.snapshots import check_token, load_values
from meshfold_mesh.protocol.latest_routes import has_snapshots
from meshfold_mesh.protocol.store import StreamOffset

__all__ = ("TURN_VALUES", "LatestFollower", "LatestTables", "LatestUpdate")

#: Values after which other tasks get a turn.
TURN_VALUES: Final = 256
#: Loads that may meet a replaced key before the reader fails.
#: A running owner encrypts the values again meanwhile.
LOADS_MAX: Final = 4
#: The keys of a route whose values it keeps, in order to compare new events with them.
KEYS_MAX: Final = 262_144

#: By the address of their route.
LatestTables = Mapping[str, LatestTable]


class LatestUpdate(NamedTuple):
    """Values that are now the latest of their keys."""

    #: None stands for all new events of `batch`
    values: list[LatestValue] | None
    #: the batch that has replaced them; None after a load
    batch: Batch | None = None


class LatestFollower:
    """If it has missed events, it loads all values again, and returns those that are new.

    :param scanner: has the route, which may have placeholders, and the timeout of a load
    :param selection: the values of other devices and keys may then be outdated
    :param on_reader: called with each new log reader
    :param on_missed: called with each batch before which events are missing
    :param may_use_index: returns whether the log reader's offset may lack the events that the index rules out
    """

    def __init__(
        self,
        scanner: Scanner,
        selection: Selection,
        *,
        on_reader: Callable[[LogReader], object] = lambda _: None,
        on_missed: Callable[[Batch], object] = lambda _: None,
        may_use_index: Callable[[], bool] = lambda: True,
    ) -> None:
        self._scanner = scanner
        self._selection = selection
        self._log = scanner.log
        self._route = scanner.route
        #: the values that it has returned, by the address of their route
        self.tables = defaultdict[str, LatestTable](lambda: LatestTable(ReaderOffset()))
        #: the events whose effect they include
        self._applied = ReaderOffset()
        #: the events that the last load has read from the broker
        self._loaded = ReaderOffset()
        self._log_reader: LogReader | None = None
        self._on_reader = on_reader
        self._on_missed = on_missed
        self._may_use_index = may_use_index

    async def updates(self) -> AsyncGenerator[LatestUpdate]:
        """Yield the stored values, and then their changes. It raises the errors of `Node.latest`."""
        loads = 0
        while True:
            loads += 1
            try:
                log_reader, loaded = await self._start()
                yield LatestUpdate(await self._include(loaded))
                self._applied.merge(self._loaded)
                if not log_reader.reads_outboxes:
                    log_reader.offset.merge(self._applied)
                while not self._must_load():
                    if (batch := await log_reader.poll()) is None:
                        continue
                    try:
                        if not await self._can_follow(log_reader, batch):
                            break
                        if (update := self._apply(batch)) is not None:
                            yield update
                    except FrameRejected as error:
                        self._scanner.refusals.reject(error.reason, self._route.text)
                loads = 0
            except GrantDenied as error:
                if loads == LOADS_MAX or error.fields.get("action") != "REPLAY_READ":
                    raise
            finally:
                await self._close_reader()

    async def _start(self) -> tuple[LogReader, LatestTables]:
        """Return a reader of the new events, and the values before those."""
        return await self._scanner.run(self._load)

    def _must_load(self) -> bool:
        """Return whether to load the values again, although no event is missing."""
        return False

    async def _use(self, log_reader: LogReader) -> LogReader:
        await self._close_reader()
        self._log_reader = log_reader
        log_reader.include_snapshots()
        self._on_reader(log_reader)
        return log_reader

    async def _close_reader(self) -> None:
        if (log_reader := self._log_reader) is not None:
            self._log_reader = None
            await log_reader.close()

    async def _open(self, after: StreamOffset) -> LogReader:
        log_reader = await self._use(self._log.follow([self._route]))
        log_reader.entries.skip_to(after)
        await log_reader.entries.open()
        return log_reader

    async def _load(self) -> tuple[LogReader, LatestTables]:
        """Skip what a snapshot includes or the index rules out, and read the rest."""
        log_reader = await self._open(StreamOffset())
        tables = defaultdict[str, LatestTable](lambda: LatestTable(log_reader.offset))
        route = self._route
        states = [
            state
            for address, state in log_reader.route_states.items()
            if not (route.placeholders and address == route.address)
        ]
        is_indexed = (
            route.addr.site is None
            and self._may_use_index()
            and not any(has_snapshots(state.delivery) or state.token for state in states)
            and sum(state.size_bytes for state in states) >= BLOCK_BYTES_MIN
        )
        after = min((state.compacted for state in states), key=_seq_of, default=StreamOffset())
        if is_indexed:
            await self._close_reader()
            after = await self._search(tables)
        if is_indexed or after.seq:
            log_reader = await self._open(after)
        await load_values(self._scanner.refusals, self._log, log_reader, tables, self._scanner.on_progress)
        self._loaded = log_reader.offset
        return log_reader, tables

    async def _search(self, tables: defaultdict[str, LatestTable]) -> StreamOffset:
        """Add the values that the index leads to. Return the entry up to which they are the latest."""
        scanner = self._scanner
        if (index := await scanner.index()) is None:
            return StreamOffset()

        def add(batch: Batch) -> None:
            table = tables[batch.route.address]
            try:
                if fencing_token(batch):
                    raise FrameRejected("fence", f"no election has issued the token {batch.token}")
                table.apply(batch, self._log.supersessions.superseded_ns(batch))
            except FrameRejected as error:
                scanner.refusals.reject(error.reason, batch.route.text)
            if len(table) > LOADED_KEYS_MAX:
                text = batch.route.text
                raise TooLarge(f"{text} has more than {LOADED_KEYS_MAX} keys", item=text)

        def ranks() -> dict[KeyName, EventRank]:
            return {
                (address, key_hash(value.key)): value.rank
                for address, table in tables.items()
                for value in table
            }

        def times() -> Iterator[int]:
            return (value.time for table in tables.values() for value in table)

        await LatestBlocks(scanner, self._selection, add, ranks, times).read(index, index.newest_seq)
        return max((state.newest for state in index.states.values()), key=_seq_of)

    async def _include(self, loaded: LatestTables) -> list[LatestValue]:
        """Return the loaded values that are new, route by route."""
        values: list[LatestValue] = []
        for address, stored in loaded.items():
            table = self.tables[address]
            for count, value in enumerate(stored, 1):
                if not count % TURN_VALUES:
                    await asyncio.sleep(0)
                shown = value.correction or value
                rank = shown.rank
                is_applied = self._applied.has(shown.frame.batch.source, rank.seq, rank.seq, rank.hlc)
                is_news = table.get(value.key) is not None or not value.is_withdrawn
                if value.frame.entry_token >= table.token and not is_applied and table.add(value) and is_news:
                    values.append(value)
            table.token = max(table.token, stored.token)
        return values

    async def _can_follow(self, log_reader: LogReader, batch: Batch) -> bool:
        """Check a new batch. Return False if the values have to be loaded again."""
        if batch.findings.late or batch.findings.missed:
            self._on_missed(batch)
            return False
        table = self.tables[batch.route.address]
        if fencing_token(batch) > table.token:
            await check_token(self._log, log_reader, batch)
            table.token = batch.token
        if batch.schema_id != SNAPSHOT_SCHEMA:
            return True
        part, _ = SnapshotPart.of(batch)
        return part.index + 1 < part.count or all(
            self._applied.has(source, *span)
            for source, seen in part.offset.sources.items()
            for span in seen.ranges
            if producer_of(source) != TIMES
        )

    def _apply(self, batch: Batch) -> LatestUpdate | None:
        is_applied = self._applied.has(batch.source, batch.first_seq, batch.last_seq, batch.hlc)
        if batch.schema_id == SNAPSHOT_SCHEMA or is_applied:
            return None
        table = self.tables[batch.route.address]
        table.limit(KEYS_MAX)
        values = table.apply(batch, self._log.supersessions.superseded_ns(batch))
        applied = self._applied.touch(batch.source)
        if applied.snapshot_ms:
            applied.correct_snapshot(batch.first_seq, batch.hlc)
        applied.add(batch.first_seq, batch.last_seq)
        return LatestUpdate(values, batch)


def _seq_of(stream_offset: StreamOffset) -> int:
    return stream_offset.seq
