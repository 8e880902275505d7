"""`Scanner`: reads the index and the batches of a route, for any kind of query."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable, Sequence
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from meshfold_core.errors import DecodeError, MeshfoldError, SchemaMismatch, StoreDamaged, TransportTimeout
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.keys import is_selected
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.durable.client.entry_reader import RETRY_S
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA
from meshfold_mesh.durable.history.index import RouteIndex, ScanPlan
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.known_summaries import Block
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.latest_table import LatestTable
from meshfold_mesh.durable.reading.log_reader import LogReader
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.durable.writing.snapshots import load_values
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import batch_corrections, filter_batch
from meshfold_security import Header

__all__ = ("Scanner",)

_DEFAULTS: Final = ReaderSettings()


class Scanner:
    """Reads one route for one query. Its events do not enter the graph.

    :param timeout_s: how long the query may make no progress; None for no limit
    """

    def __init__(
        self, log: DurableLog, refusals: Refusals, route: Route[Any], timeout_s: float | None
    ) -> None:
        self.log = log
        self.refusals = refusals
        self.route = route
        self._intake = Intake(route, refusals)
        self.decoder = self._intake.decoder
        self._timeout_s = timeout_s
        self._timeout = asyncio.Timeout(None)
        #: why events could not be used
        self.refusal: MeshfoldError | None = None
        #: the time of storing from which this node may read the route
        self.since_ns = 0
        #: the `device` of `index`, for a query that also selects the devices below it
        self.device: str | None = None

    async def run[T](self, query: Callable[[], Awaitable[T]]) -> T:
        """Run a query, which may call the other methods. It is run again if the broker loses data meanwhile.

        :raises TransportTimeout: if it makes no progress
        """
        try:
            async with asyncio.timeout(self._timeout_s) as self._timeout:
                while True:
                    with contextlib.suppress(StoreDamaged):
                        return await query()
                    await asyncio.sleep(RETRY_S)
        except TimeoutError:
            if not self._timeout.expired():
                raise
            raise TransportTimeout(
                f"the store has sent no events of {self.route.text} for {self._timeout_s:g} s",
                fix="`meshfold status` shows whether the broker and the voters are running",
                timeout_s=self._timeout_s,
            ) from None

    def on_progress(self) -> None:
        """Restart the timeout, unless that would hardly change it."""
        if self._timeout_s is not None:
            deadline = asyncio.get_running_loop().time() + self._timeout_s
            if (
                deadline - (self._timeout.when() or 0) > self._timeout_s / 1000
                and not self._timeout.expired()
            ):
                self._timeout.reschedule(deadline)

    async def index(self, device: str | None = None) -> RouteIndex | None:
        """Return the index, without its summaries. None if the route is not stored.

        :param device: if it names one match of a route with placeholders, only that match is read
        """
        route = self.route
        device = device or self.device
        states = await self.log.layouts(route)
        if device is not None and route.placeholders:
            for address in map(Address.parse, states):
                if f"{device}/".startswith(f"{route.addr.device_of(address)}/"):
                    return RouteIndex(self.log, route.at(address), {address.text: states[address.text]})
        return RouteIndex(self.log, route, states) if states else None

    async def blocks(self, index: RouteIndex, selection: Selection) -> list[Block]:
        """Return the blocks that may have selected events. Without conditions, no summary is loaded."""
        selection = selection.stored(self.route)
        if selection == Selection():
            return list(index.blocks)
        await index.load_with_mirrors(self.on_progress)
        blocks = [block for block in index.blocks if selection.may_match(block.summary)]
        if selection.key is not None or selection.device is not None:
            await index.load_keys(blocks, self.on_progress)
        return [block for block in blocks if selection.may_match(block.summary)]

    def read(
        self, index: RouteIndex, plan: ScanPlan, offset: ReaderOffset, settings: ReaderSettings = _DEFAULTS
    ) -> contextlib.aclosing[AsyncGenerator[Batch]]:
        """Return the batches of a plan that `offset` does not have. It advances as they are read.

        With `settings.gaps`, they include the progress reports that have gaps. With
        `settings.selection`, a batch may have the events of several frames.
        """
        return contextlib.aclosing(self._read(index, plan, offset, settings))

    async def _read(
        self, index: RouteIndex, plan: ScanPlan, offset: ReaderOffset, settings: ReaderSettings
    ) -> AsyncGenerator[Batch]:
        def on_unreadable(route: Route[Any], header: Header) -> None:
            self.refusal = self.log.opener.earlier_keys.refusal(route, header)
            if settings.on_unreadable is not None:
                settings.on_unreadable(route, header)

        accepts = plan.accepts if plan.skipped else None
        entries = self.log.readers.ranges(
            index.route, plan.ranges, index.generation, accepts=accepts, tail=plan.tail
        )
        batches = self.log.batches(
            entries, [index.route], offset, replace(settings, on_unreadable=on_unreadable)
        )
        try:
            while not batches.caught_up:
                taken = entries.taken
                batch = await batches.poll(join=settings.selection is not None)
                if entries.taken != taken:
                    self.on_progress()
                self.since_ns = entries.following.since_ns
                if batch is not None and batch.schema_id != SNAPSHOT_SCHEMA:
                    yield batch
        finally:
            await batches.close()

    async def latest_values(
        self, route: Route[Any], state: RouteState, key: str | None = None
    ) -> Iterable[Batch]:
        """Return the values of a route with `latest=True`, from its last snapshot and the later events."""
        async with await self._values_reader(route, state, key) as reader:
            tables = defaultdict[str, LatestTable](lambda: LatestTable(reader.offset, key))
            await load_values(self.refusals, self.log, reader, tables, self.on_progress)
        self.on_progress()
        return (value.batch() for value in tables[route.address])

    async def _values_reader(self, route: Route[Any], state: RouteState, key: str | None) -> LogReader:
        # Any entry can have the fencing token that voids later ones.
        if key is not None and not state.token:
            index = RouteIndex(self.log, route, {route.address: state})
            await index.load(self.on_progress)
            blocks = [block for block in index.blocks if block.summary.last_seq > state.replaced_seq]
            with_events = [block for block in blocks if block.summary.events]
            await index.load_keys(with_events, self.on_progress)
            wanted = [block for block in blocks if Selection(key=key).may_have_value(block.summary)]
            if len(wanted) < len(blocks):
                plan = index.plan(wanted).after(state.replaced_seq)
                entries = self.log.readers.ranges(route, plan.ranges, index.generation, accepts=plan.accepts)
                return LogReader(self.log.batches(entries, [route], ReaderOffset(), _DEFAULTS), None)
        reader = self.log.follow([route])
        reader.entries.skip_to(state.compacted)
        return reader

    @contextlib.contextmanager
    def rejecting_malformed(self, batch: Batch, settings: ReaderSettings = _DEFAULTS) -> Generator[None]:
        """Count a `DecodeError` as a rejection, and pass it to `settings.on_rejected`."""
        try:
            yield
        except DecodeError:
            self.refusals.reject("batch", batch.route.text)
            if settings.on_rejected is not None:
                settings.on_rejected(batch.route, batch.seq, None)

    def corrections(self, batch: Batch, selection: Selection) -> list[Event[Any]]:
        """Return the new corrections of a batch that are selected, without their values.

        :raises DecodeError: if the batch is malformed
        """
        corrected = batch_corrections(batch.meta)
        indices = [index for index, time_ns in corrected if selection.overlaps(time_ns, time_ns)]
        if not (indices and (new := self._new(batch, indices))):
            return []
        events = self._intake.envelopes(batch, new)
        return [event for event in events if is_selected(event, selection.device, selection.key)]

    def _new(self, batch: Batch, indices: Sequence[int], *, superseded: bool = False) -> Sequence[int]:
        new = [index for index in indices if index >= batch.seen] if batch.seen else indices
        if not superseded and (since_ns := self.log.supersessions.superseded_ns(batch)) < NEVER:
            new = sorted(set(new).intersection(filter_batch(batch.meta, None, since_ns, None)))
        return new

    def decode(
        self, batch: Batch, indices: Sequence[int], *, superseded: bool = False
    ) -> tuple[list[Event[Any]], list[Event[Any]]]:
        """Return the new events at some ascending indices: those with a usable value, and the others.

        They include all versions. A withdrawal counts as usable.

        :param superseded: whether to include the results that a rewind has superseded
        :raises DecodeError: if the batch is malformed
        """
        if not (new := self._new(batch, indices, superseded=superseded)):
            return [], []
        try:
            events, invalid = self._intake.select(batch, new)
        except SchemaMismatch as error:
            self.refusal = error
            events, invalid = self._intake.incompatible_events(batch, error)
            numbers = {batch.first_seq + index for index in new}
            events = [event for event in events if event.seq in numbers]
        if not invalid and all(map(attrgetter("payload_size"), events)):
            return events, []
        usable: list[Event[Any]] = []
        unusable: list[Event[Any]] = []
        for event in events:
            has_value = event.payload_size or event.payload is not None or event.payload_reference is not None
            is_usable = event.withdrawn or (has_value and event.seq not in invalid)
            (usable if is_usable else unusable).append(event)
        if unusable and self.refusal is None:
            reason = invalid.get(unusable[0].seq, "an event has no payload")
            self.refusal = DecodeError(reason, reason="decode", schema=self.route.schema.name)
        return usable, unusable
