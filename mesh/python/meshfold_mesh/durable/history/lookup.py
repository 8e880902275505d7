"""`EventLookup`: finds stored events of one route by their ids."""

from collections.abc import Callable, Collection
from typing import Any, NamedTuple

from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL, CurrentVersions
from meshfold_mesh.base.producer_keys import RunKey, SeedKey, run_key
from meshfold_mesh.delivery.batch import NO_SEED, Batch
from meshfold_mesh.durable.history.corrections import collect_corrections
from meshfold_mesh.durable.history.index import RouteIndex
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.known_summaries import Block
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.protocol.lineage import Missing
from meshfold_security import Header

__all__ = ("EventLookup", "StoredEvent")


class StoredEvent(NamedTuple):
    """An event that a lookup has found."""

    event: Event[Any]
    #: the tag of the node that stored it
    writer: bytes
    #: False if this node may only read its metadata, or if the value does not match the schema
    has_value: bool
    #: whether the writer has copied it from another producer into a snapshot, so that nothing proves its id
    is_copy: bool = False
    #: see `Batch.seed`
    seed: SeedKey = NO_SEED
    #: whether a rewind has superseded it
    is_superseded: bool = False


class EventLookup:
    """One lookup.

    :param ids: valid ids of events of the scanner's route
    :param payloads: False reads only their metadata
    """

    def __init__(self, scanner: Scanner, ids: Collection[str], *, payloads: bool = True) -> None:
        self._payloads = payloads
        self._scanner = scanner
        #: the ids that have not been found, by run and by sequence number
        self._wanted: dict[RunKey, dict[int, str]] = {}
        for event_id in ids:
            producer, incarnation, _, seq = parse_event_id(event_id)
            self._wanted.setdefault(run_key(producer, incarnation), {})[seq] = event_id
        #: the lowest sequence number of each wanted run that is known to be stored
        self._first_seq: dict[RunKey, int] = {}
        self._lacks_key = False
        self._has_expired = False
        #: after `erased`: the ids of the results that were replaced or withdrawn
        self.obsolete: set[str] = set()
        #: after `run`: the index that it has used, unless the route is not stored
        self.index: RouteIndex | None = None

    async def run(self, take: Callable[[StoredEvent], object]) -> dict[str, Missing]:
        """Pass each event that is found to a function, and return why the others are missing.

        :raises GrantDenied, TransportTimeout, NoQuorum: as for `Node.history`
        """
        await self._scanner.run(lambda: self._run(take))
        return {
            event_id: self._reason(run, seq)
            for run, ids in self._wanted.items()
            for seq, event_id in ids.items()
        }

    async def erased(self, found: Collection[StoredEvent]) -> set[str]:
        """Return the ids of those events that no query may show. It raises the errors of `run`.

        That includes a superseded result if the one that has taken its place is erased.
        """
        scanner = self._scanner
        times = [stored.event.time for stored in found]
        if not times or (scanner.log.format_level < CORRECTIONS_LEVEL and scanner.route.addr.site is None):
            return set()

        async def query() -> CurrentVersions:
            index = await scanner.index()
            if index is None or index.states[scanner.route.address].delivery == "latest":
                return CurrentVersions()
            selection = Selection(min(times), min(max(times) + 1, 2**63 - 1))
            return (await collect_corrections(scanner, index, selection))[0]

        versions = await scanner.run(query)
        results = (stored.event for stored in found if stored.event.operator is not None)
        self.obsolete = {event.id for event in results if not (event.withdrawn or versions.is_current(event))}
        places = {(event.full_key, event.time) for event in versions.erasures}
        return {
            event.id
            for event, *_, is_superseded in found
            if versions.is_erased(event) or (is_superseded and (event.full_key, event.time) in places)
        }

    def has_run_of(self, event_id: str) -> bool:
        """Return whether `run` has seen an event of the same producer and incarnation."""
        return run_key(*parse_event_id(event_id)[:2]) in self._first_seq

    async def _run(self, take: Callable[[StoredEvent], object]) -> None:
        scanner = self._scanner
        index = self.index = await scanner.index()
        if index is None:
            return
        state = index.states[scanner.route.address]
        if state.delivery == "latest":
            for value in await scanner.latest_values(scanner.route, state):
                self._add(value, take, is_copy=value.producer != value.sender)
            return
        self._has_expired = state.has_expired_events
        await index.load(scanner.on_progress)
        blocks = [block for block in index.blocks if self._has_wanted(block)]
        settings = ReaderSettings(payloads=self._payloads, on_unreadable=self._record_unreadable)
        for plan in (index.plan(blocks, unindexed=False), index.plan([])):
            async with scanner.read(index, plan, ReaderOffset(), settings) as batches:
                async for batch in batches:
                    self._add(batch, take)
                    if not any(self._wanted.values()):
                        return
        for block in index.blocks:
            for events in block.summary.events if block.summary.first_seq > state.expired_seq else ():
                self._record_stored(
                    run_key(events.producer(block.writer), events.incarnation), events.first_seq
                )

    def _has_wanted(self, block: Block) -> bool:
        return any(
            events.first_seq <= seq <= events.last_seq
            for events in block.summary.events
            for seq in self._wanted.get(run_key(events.producer(block.writer), events.incarnation), ())
        )

    def _add(self, batch: Batch, take: Callable[[StoredEvent], object], *, is_copy: bool = False) -> None:
        run = run_key(batch.producer, batch.incarnation)
        if not (is_copy and batch.route.addr.site):
            self._record_stored(run, batch.first_seq)
        wanted = self._wanted.get(run, {})
        indices = sorted(seq - batch.first_seq for seq in wanted if batch.first_seq <= seq <= batch.last_seq)
        with self._scanner.rejecting_malformed(batch):
            for has_value, events in zip(
                (True, False), self._scanner.decode(batch, indices, superseded=True), strict=True
            ):
                for event in events:
                    # A snapshot of another site can have the event under another id.
                    if wanted.get(event.seq) == event.id:
                        del wanted[event.seq]
                        is_old = event.time >= self._scanner.log.supersessions.superseded_ns(batch)
                        take(StoredEvent(event, batch.sender, has_value, is_copy, batch.seed, is_old))

    def _record_stored(self, run: RunKey, seq: int) -> None:
        if run in self._wanted:
            self._first_seq[run] = min(seq, self._first_seq.get(run, seq))

    def _record_unreadable(self, route: Route[Any], header: Header) -> None:
        # The producer of a consumer's output is encrypted, so only the numbers can be compared.
        numbers = range(header.first_seq, header.first_seq + header.n_events)
        self._lacks_key |= any(seq in numbers for ids in self._wanted.values() for seq in ids)

    def _reason(self, run: RunKey, seq: int) -> Missing:
        if self._first_seq.get(run, seq + 1) <= seq:
            return "not_stored"
        if self._lacks_key or self._scanner.since_ns:
            return "no_key"
        return "expired" if self._has_expired else "not_stored"
