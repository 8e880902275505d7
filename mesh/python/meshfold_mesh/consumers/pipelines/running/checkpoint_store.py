"""`CheckpointStore`: reads the input and the output of a task as of one of its checkpoints."""

import contextlib
import copy
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Self

from meshfold_core.errors import GrantDenied
from meshfold_core.history.gap import Gap as HistoryGap
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL, in_first_order, is_erasure
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.consumers.pipelines.corrections.repair import OF_OWN_KEYS, StoredRange
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.ranges import ALL_KEYS, FIRST_NS, LAST_NS, Keys, Range, joined_key, key_text
from meshfold_mesh.consumers.runner import RunContext, has_unreplayable_predecessor, task_producers
from meshfold_mesh.consumers.skip_rules import uncovered
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.earlier_runs import QUERY_S
from meshfold_mesh.durable.history.cursor import Cursor
from meshfold_mesh.durable.history.erased import erased_events, stored_versions
from meshfold_mesh.durable.history.reader import HistoryReader
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.history.writers import oldest_stored_after, written_keys
from meshfold_mesh.durable.position import CLOCK_SKEW_NS
from meshfold_native import Gap, clear_recomputed, split_key

__all__ = ("CheckpointStore",)

#: The reasons for which the store lacks events that a task may have read. The others were reported to it.
_UNREADABLE: Final = ("no_key", "schema")
_LOSSES: Final = ("lost", *_UNREADABLE)
_EVERYTHING: Final = Range(ALL_KEYS, FIRST_NS, LAST_NS)

type _Select = Callable[[Batch, list[Event[Any]]], list[Event[Any]]]


def _gap(
    cause: str,
    since_ns: int | None,
    until_ns: int | None,
    device: str | None,
    key: str | None,
    gap_id: int = 0,
) -> Gap:
    keys = Keys("key" if key is not None else "device" if device is not None else "all")
    return Gap(cause, since_ns, until_ns, scope=keys.scope, key=joined_key(device, key), id=gap_id)


def _device(route: Route[Any], match: str) -> str | None:
    return route.addr.device_of(Address.parse(match)) if route.placeholders else None


def _gaps(route: Route[Any], gaps: Iterable[HistoryGap], cause: str | None = None) -> list[Gap]:
    return [
        _gap(
            cause or gap.reason.removeprefix("input_"),
            gap.since,
            gap.until,
            gap.device or _device(route, gap.route),
            gap.key,
        )
        for gap in gaps
    ]


class CheckpointStore:
    """A `Store`. Create it when the checkpoint is captured. Its methods raise the errors of `Node.history`.

    :param until_ns: the time of the last result that is repaired. Nothing has expired before the task's first
    """

    def __init__(self, context: RunContext, state: TaskGraph, offset: ReaderOffset, until_ns: int) -> None:
        self._until_ns = until_ns
        self._has_others = self._has_foreign = self._is_of_rewind = False
        #: the events that it has read, and that a stage of the task may have dropped
        self.dropped: list[Event[Any]] = []
        #: what `read_input` has read of each input
        self._inputs: dict[Route[Any], Range] = {}
        self._context = context
        self._state = state
        self._offset = offset.copy()
        self._producers = task_producers(context, state.spec.inputs, state.producer_id)
        self._incarnation = state.head.incarnation
        self._numbers: Mapping[str, int] = dict(state.head.numbers)
        #: The task has not read what was stored before this time, or has skipped something of it.
        first = state.head.first_offset
        skipped_ns = offset.since_ns or 0
        if skipped_ns <= state.repairs.past.unskipped_ns:
            skipped_ns = first.since_ns or 0
        self._start_ns = max(skipped_ns, first.stream_offset.time_ns)

    def for_comparison(self, until_ns: int, *, is_listing: bool = False) -> Self:
        """Return a store for the results up to another time, which has those of all producers.

        :param is_listing: whether nothing is published, so that none counts as `StoredRange.foreign`
        """
        store = copy.copy(self)
        store._until_ns = until_ns
        store._has_others = True
        store._has_foreign = not is_listing
        return store

    def for_rewind(self) -> Self:
        """Return a store that also has the results which a rewind must not repeat, but cannot withdraw."""
        context = self._context
        is_inherited = has_unreplayable_predecessor(context, self._state.spec.inputs)
        has_others = context.me.format_level < CORRECTIONS_LEVEL or (
            is_inherited and not self._state.producer_id.group
        )
        store = self.for_comparison(self._until_ns) if has_others else copy.copy(self)
        store._is_of_rewind = True
        return store

    def _query(self, route: Route[Any], selected: Range) -> tuple[Scanner, Selection]:
        keys = selected.keys
        scanner = self._context.durable.scanner(route, QUERY_S)
        scanner.device = keys.device
        device, key = split_key(keys.text) if keys.scope == "key" else (None, None)
        return scanner, Selection(selected.since_ns, min(selected.until_ns + 1, 2**63 - 1), key, device)

    async def _read(
        self, route: Route[Any], selected: Range, select: _Select, *, is_raw: bool = False
    ) -> StoredRange:
        keys = selected.keys
        scanner, selection = self._query(route, selected)
        events: list[Event[Any]] = []

        async def take(more: list[Event[Any]], *_: object) -> None:
            events.extend(more)

        def select_keys(batch: Batch, decoded: list[Event[Any]]) -> list[Event[Any]]:
            is_all = keys.scope == "all"
            return select(batch, decoded if is_all else [own for own in decoded if keys.has(key_text(own))])

        if (index := await scanner.run(scanner.index)) is None:
            return StoredRange([])
        cursor = Cursor()
        reader = HistoryReader(scanner, selection, cursor, is_raw=is_raw, select=select_keys)
        gaps = await reader.run(take) or []
        index = await scanner.run(scanner.index) or index
        first_retained = {gap.route: gap.until for gap in gaps if gap.reason == "expired"}
        expired: list[Gap] = []
        for address, stored in index.states.items():
            # An event is at most a little later than its storage, and usually not later than the next event.
            next_ns = first_retained.get(Address.parse(address).short, 0)
            until_ns = stored.expired_ns + CLOCK_SKEW_NS
            until_ns = until_ns if next_ns is None else max(stored.expired_ns, min(until_ns, next_ns))
            is_older = self._until_ns < self._state.repairs.past.oldest_ns(stored.expired_ns)
            if stored.expired_ns and selected.since_ns <= until_ns and not is_older:
                expired.append(_gap("lost", None, until_ns, _device(route, address), None))
        reported = cursor.seen.reported
        own_gaps = [
            (
                source,
                _gap(gap.reason.removeprefix("input_"), gap.since, gap.until, gap.device, gap.key, gap_id),
            )
            for (source, gap_id), gap in reported.reported_by(
                self._state.graph.producer, reader.gap_sources
            ).items()
        ]
        of_writers = [
            (producer, gap)
            for producer, gap in reported.of_their_producers(scanner.log.name_of)
            if gap.reason in OF_OWN_KEYS and gap.device is None and gap.key is None
        ]
        gaps = [gap for gap in gaps if all(gap != own for _, own in of_writers)]
        return StoredRange(
            events,
            _gaps(route, (gap for gap in gaps if gap.reason not in ("expired", *_LOSSES))),
            _gaps(route, (gap for gap in gaps if gap.reason in _LOSSES), "lost"),
            expired,
            omissions=[(source, gap) for source, gap in own_gaps if gap.cause == "tainted"],
            reported=own_gaps,
            unreadable=_gaps(route, (gap for gap in gaps if gap.reason in _UNREADABLE), "lost"),
            writer_gaps=[(producer, own) for producer, gap in of_writers for own in _gaps(route, [gap])],
        )

    @property
    def read_until_ns(self) -> int:
        """The time up to which it has read all inputs."""
        return min((own.until_ns for own in self._inputs.values()), default=0)

    async def read_input(self, route: Route[Any], selected: Range) -> StoredRange:
        """See `Store.read_input`. Dead letters are gaps, because one may have crashed the process."""
        state = self._state
        self._inputs[route] = selected.union(self._inputs.get(route, selected))
        outboxes = self._context.log.outboxes
        own = {rows: rows.written for rows in outboxes.readable if route.addr.covers(rows.address)}
        await poll_until(lambda: all(rows.is_local or rows.sent >= last for rows, last in own.items()))
        start_ns = 0 if route in state.spec.table_inputs else self._start_ns
        skipped: list[Event[Any]] = []
        versions: list[Event[Any]] = []
        has_unread = False

        def select(batch: Batch, events: list[Event[Any]]) -> list[Event[Any]]:
            nonlocal has_unread
            if batch.stored_ns < start_ns:
                skipped.extend(events)
                return []
            if unread := uncovered(self._offset, batch):
                # A revision does not enter the live graph, and invalidates its range when it is read.
                count = len(events)
                events = [event for event in events if event.seq not in unread or event.is_revision]
                has_unread |= len(events) < count
            versions.extend(events)
            return events

        stored = await self._read(route, selected, select)
        events = await self._of_partition(in_first_order(stored.events, versions))
        # The taint would stay in a running state.
        events = clear_recomputed(events) or events
        if times_ns := state.commands.gaps.dropped_times():
            self.dropped += (event for event in events if event.time in times_ns)
        failed = {letter.id for letter in state.dead.find([own.id for own in events])} if state.dead else ()
        gaps = [
            _gap("dead_letter", e.time, e.time, e.device, e.key) for e in events if failed and e.id in failed
        ]
        last_skipped = {(event.device, event.key): event.time for event in sorted(skipped, key=_time)}
        return StoredRange(
            [event for event in events if event.id not in failed] if failed else events,
            [*stored.gaps, *gaps],
            stored.losses,
            [*stored.expired, *(_gap("lost", None, ns, *parts) for parts, ns in last_skipped.items())],
            has_unread,
            writer_gaps=stored.writer_gaps,
            revised={key_text(event) for event in versions if event.replaces},
        )

    async def written_keys(
        self, route: Route[Any], producer: bytes, keys: Collection[str | None]
    ) -> Collection[str | None]:
        """See `Store.written_keys`."""
        scanner = self._context.durable.scanner(route, QUERY_S)
        return await scanner.run(partial(written_keys, scanner, producer, keys))

    async def oldest_stored_after(self, route: Route[Any], selected: Range, *, by_key: bool) -> int | None:
        """See `Store.oldest_stored_after`."""
        scanner, selection = self._query(route, selected)

        def group_of(event: Event[Any]) -> Keys | None:
            key = key_text(event)
            return (Keys("key", key) if by_key else selected.keys) if selected.keys.has(key) else None

        return await scanner.run(partial(oldest_stored_after, scanner, selection, group_of))

    async def _of_partition(self, events: list[Event[Any]]) -> list[Event[Any]]:
        spec = self._state.spec
        if (partitioner := spec.partitioner) is None:
            return events
        return await partitioner.events_of(int(spec.name.task), events)

    def _is_published(self, route: Route[Any]) -> _Select:
        last = self._numbers.get(route.address, 0)

        def select(batch: Batch, events: list[Event[Any]]) -> list[Event[Any]]:
            if batch.producer not in self._producers:
                return events if self._has_others else []
            return (
                [own for own in events if own.seq <= last]
                if batch.incarnation == self._incarnation
                else events
            )

        return select

    async def read_results(self, route: Route[Any], selected: Range) -> StoredRange:
        """See `Store.read_results`."""
        try:
            stored = await self._read(route, selected, self._is_published(route))
        except GrantDenied:
            if not self._is_of_rewind:
                raise
            stored = StoredRange([], unreadable=[_gap("lost", None, None, None, None)])
        if stored.unreadable and self._is_of_rewind:
            # A rewind leaves these results, because new events wait for it.
            self._state.commands.gaps.add_denied([route.text], 0, self._context.me.clock.physical.now()[0])
            stored = stored._replace(expired=[*stored.expired, *stored.unreadable])
        if not self._has_foreign:
            return stored
        return stored._replace(
            foreign={own.id for own in stored.events if own.producer not in self._producers}
        )

    async def read_reported(self, route: Route[Any], selected: Range) -> Sequence[tuple[int, Gap]]:
        """Return the gaps that the task has reported on an output, each with its source."""
        with contextlib.suppress(GrantDenied):
            return (await self._read(route, selected, lambda *_: [])).reported
        return ()

    async def read_withdrawals(self, route: Route[Any], selected: Range) -> list[Event[Any]]:
        """See `Store.read_withdrawals`."""
        stored = await self._read(route, selected, self._is_published(route), is_raw=True)
        versions = [own for own in stored.events if own.producer in self._producers]
        corrections = sorted((own for own in versions if own.replaces), key=lambda own: own.version)
        newest = {own.replaces: own for own in corrections}
        # Only provisional updates precede the other erasures, so their results are still to come.
        final = {own.id for own in versions if not own.provisional}
        return [
            own for first, own in newest.items() if own.withdrawn and (first in final or not is_erasure(own))
        ]

    async def read_erased(self, route: Route[Any]) -> list[Event[Any]]:
        """See `VersionStore.read_erased`."""
        if not route.has_history:
            return []
        is_whole = self._state.repairs.covers_all and route in self._inputs
        scanner, selection = self._query(route, self._inputs[route] if is_whole else _EVERYTHING)
        return await scanner.run(partial(erased_events, scanner, selection))

    async def read_versions(self, route: Route[Any], selected: Range) -> list[Event[Any]]:
        """See `VersionStore.read_versions`."""
        scanner, selection = self._query(route, selected)
        events = await scanner.run(partial(stored_versions, scanner, selection, self._is_published(route)))
        return [event for event in events if selected.keys.has(key_text(event))]


def _time(event: Event[Any]) -> int:
    return event.time
