"""Lists a voter's records of durable routes, and aggregates the matches of a route with placeholders."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain
from typing import Final

from msgspec import structs

from meshfold_core.model.address import Address
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.paging import PAGE_ROUTES_MAX
from meshfold_mesh.protocol.partition import Partition
from meshfold_mesh.protocol.retirements import CONFIRMED_MAX
from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.protocol.store import (
    ListedRoute,
    ListRoutes,
    LostRange,
    RouteLayout,
    RoutePage,
    RouteState,
    RouteStateResponse,
)
from meshfold_mesh.rpc.request_work import RequestWork
from meshfold_mesh.voter.store.catalog.expired_writers import ExpiredWriters
from meshfold_mesh.voter.store.catalog.store_catalog import RouteRecord, StoreCatalog, is_compacted
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_security import Identity

__all__ = ("StoredRoutes",)

#: The routes of a page with their states. Each has a schema of up to 4 KiB.
STATES_MAX: Final = 64
#: The extents of one route, and those after which a page ends. A route with more is scanned.
LISTED_EXTENTS_MAX: Final = 1024
#: The work units for each route that matches a route with placeholders.
MATCH_WORK: Final = 10
#: The ranges of lost events in one response. Further ones of a route are merged.
LOST_RANGES_MAX: Final = 512


def _state(record: RouteRecord, usage: RouteUsage) -> RouteState:
    declared = record.delivery, record.retention, record.listed_schema(), record.secrecy, record.token
    return RouteState(
        *declared,
        usage.messages.events,
        usage.messages.size_bytes,
        usage.expired.seq,
        usage.snapshots.mark,
        expired_events=usage.expired.events,
        newest=usage.messages.newest,
        generation=usage.generation,
        expired_run=usage.expired.run,
        lost_events=usage.lost_events,
        is_incomplete=usage.recorded.is_incomplete,
        expired_ns=usage.expired.stored_ns,
        has_uncounted_expiry=usage.expired.has_uncounted,
        writers=len(usage.writers.last_entries),
        lacks_positions=bool(usage.writers.appenders) or usage.recorded.lacks_abandoned_rows,
        compacted=usage.snapshots.compacted,
        replaced_seq=max(usage.snapshots.last_seq, usage.messages.floor_seq - 1),
    )


def _lost_ranges(address: str, usage: RouteUsage, writer: bytes) -> Iterator[LostRange]:
    for since_ns, until_ns, is_abandoned in usage.recorded.lost_times(writer):
        lost = address, writer, since_ns, until_ns
        if writer in usage.writers.appenders:
            yield LostRange(*lost, "appended")
        elif is_abandoned:
            yield LostRange(*lost, "abandoned")
        else:
            yield LostRange(
                *lost, "accepted" if usage.recorded.is_accepted_end(writer, until_ns) else "published"
            )


class StoredRoutes:
    """Reads this voter's records, which may be stale unless the voter leads.

    :param usage: returns what the route with an address has in the stream
    :param counted_seq: returns the last message of a route's stream that all its usages include
    """

    def __init__(
        self,
        catalog: StoreCatalog,
        usage: Callable[[str], RouteUsage],
        counted_seq: Callable[[str], int],
        request_work: RequestWork,
        expired_writers: ExpiredWriters,
    ) -> None:
        self._expired_writers = expired_writers
        self._request_work = request_work
        self._catalog = catalog
        self._usage = usage
        self._counted_seq = counted_seq

    async def charge(self, sender: Identity, address: Address) -> None:
        """Charge a member for a following call of `state`, and wait until its budget covers that."""
        if address.placeholders:
            matches = len(self._catalog.index.matching(address.pattern))
            await self._request_work.throttle(sender, MATCH_WORK * matches)
            # It can match thousands of routes, and a request can name many of them.
            await asyncio.sleep(0)

    def state(
        self, address: str, *, layout: bool = False, partition: Partition | None = None
    ) -> RouteState | None:
        """Return the state of a route; None if it is not durable.

        With placeholders, it has the sums of all matches, or of those of a partition.
        """
        parsed = Address.parse(address)
        if not parsed.placeholders:
            return self._state_of_single(address, layout)
        by_address = {text: self._usage(text) for text in sorted(self._matches(parsed.pattern, partition))}
        if not by_address:
            return None
        usages = by_address.values()
        # The newest route with a history, or else the newest of all. Decoding all records would take long.
        newest_first = sorted(by_address, key=lambda text: -by_address[text].messages.newest.seq)
        routes = (
            (record, by_address[text]) for text in newest_first if (record := self._catalog.route(text))
        )
        newest = next(routes)
        shown = next((own for own in chain([newest], routes) if own[0].delivery != "latest"), newest)
        return structs.replace(
            _state(*shown),
            events=sum(usage.messages.events for usage in usages),
            size_bytes=sum(usage.messages.size_bytes for usage in usages),
            expired_seq=max(usage.expired.seq for usage in usages),
            expired_events=sum(usage.expired.events for usage in usages),
            expired_ns=max(usage.expired.stored_ns for usage in usages),
            has_uncounted_expiry=any(usage.expired.has_uncounted for usage in usages),
            lost_events=min(sum(usage.lost_events for usage in usages), 2**62),
            is_incomplete=any(usage.recorded.is_incomplete for usage in usages),
        )

    def with_losses(self, address: Address) -> RouteStateResponse:
        """Return the state of a route, with the events that it or its matches lack."""
        if not any(head.losses for head in self._catalog.heads()):
            return RouteStateResponse(self.state(address.text))
        texts = sorted(filter(self._catalog.route, self._catalog.index.matching(address.pattern)))
        lost = [
            own
            for text, usage in zip(texts, map(self._usage, texts), strict=True)
            for writer in usage.recorded.writers
            for own in _lost_ranges(text, usage, writer)
        ]
        if address.placeholders and len(lost) > LOST_RANGES_MAX:
            return RouteStateResponse(None, has_more_losses=True)
        if rest := lost[LOST_RANGES_MAX:]:
            times_ns = min(own.since_ns for own in rest), max(own.until_ns for own in rest)
            lost[LOST_RANGES_MAX:] = [LostRange(address.text, bytes(8), *times_ns, "abandoned")]
        return RouteStateResponse(self.state(address.text), losses=lost)

    def _matches(self, pattern: str, partition: Partition | None) -> set[str]:
        matches = self._catalog.index.matching(pattern)
        return (
            matches if partition is None else {text for text in matches if partition.has(parse_address(text))}
        )

    def with_events_after(self, address: Address, partition: Partition, seq: int) -> list[str]:
        """Return the matches of a partition that have events after an entry, with the quietest first."""
        matches = self._matches(address.pattern, partition)
        last = sorted((self._usage(text).messages.last_events.seq, text) for text in matches)
        return [text for last_seq, text in last if last_seq > seq]

    def _usages(self, address: Address) -> list[RouteUsage]:
        return list(map(self._usage, self._catalog.index.matching(address.pattern)))

    def confirmed_writers(self, addresses: Iterable[Address]) -> list[bytes]:
        """Return `FollowResponse.confirmed`. If there are too many, those that were retired last."""
        retired_ms = {
            tag: times_ms[0]
            for address in addresses
            for usage in self._usages(address)
            for tag, times_ms in usage.writers.retired.items()
            if self._catalog.has_nothing_unsent(tag)
        }
        return sorted(retired_ms, key=retired_ms.__getitem__)[-CONFIRMED_MAX:]

    def predates_loss(self, address: Address) -> bool:
        """Return whether a route, or any match, retains events from before the broker last lost data."""
        head = self._catalog.head_of(address.pattern)
        if head is None or not head.losses:
            return False
        return any(usage.recorded.has_rows_until(head.cleaned_ns) for usage in self._usages(address))

    def last_events_ns(self, address: Address) -> int:
        """Return when the last events of a route, or of any match, were stored; 0 if there are none."""
        return max((usage.messages.last_events.time_ns for usage in self._usages(address)), default=0)

    def expired_ns(self, address: Address, readable_since_ns: int = 0) -> int:
        """Return until when the events of a route, or of any match, were stored that cannot be read again.

        :param readable_since_ns: the time of storage before which a reader has no permission
        """
        usages = self._usages(address)
        has_earlier = any(
            usage.messages.spans and usage.messages.spans[0].first_ns < readable_since_ns for usage in usages
        )
        return max([readable_since_ns * has_earlier, *(usage.expired.stored_ns for usage in usages)])

    def resumed_ns(self, address: str, seq: int) -> int | None:
        """See `CountedMessages.resumed_ns`. It is None for a route with placeholders."""
        return self._usage(address).messages.resumed_ns(seq) if self._catalog.route(address) else None

    def _state_of_single(self, address: str, layout: bool) -> RouteState | None:
        record = self._catalog.route(address)
        if record is None:
            return None
        usage = self._usage(address)
        state = _state(record, usage)
        if is_mirror(address):
            state = structs.replace(state, is_incomplete=usage.lacks_expected)
        return structs.replace(
            state,
            layout=self._layout(address, usage) if layout else None,
            expired_writers=[] if is_compacted(address, record) else self._expired_writers.of(address, usage),
        )

    def _layout(self, address: str, usage: RouteUsage) -> RouteLayout:
        head = self._catalog.head_of(address)
        extents = [(writer, *extent) for writer, ranges in usage.index.extents.items() for extent in ranges]
        if len(extents) > LISTED_EXTENTS_MAX:
            extents = [(b"", 1, usage.messages.newest.seq)]
        return RouteLayout("" if head is None else head.stream, self._counted_seq(address), extents)

    def page(self, query: ListRoutes, readable: Collection[str]) -> RoutePage:
        """Return the next routes that a query asks for.

        :param readable: the patterns of the routes that may be listed
        """
        listed: list[ListedRoute] = []
        index = self._catalog.index
        extents = 0
        matches = self._matches(query.pattern, query.partition) & set[str]().union(
            *map(index.matching, readable)
        )
        for address in sorted(address for address in matches if address > query.after):
            if (
                len(listed) == (STATES_MAX if query.states else PAGE_ROUTES_MAX)
                or extents > LISTED_EXTENTS_MAX
            ):
                return RoutePage(listed, more=True)
            if (record := self._catalog.route(address)) is not None:
                state = self._state_of_single(address, query.layouts) if query.states else None
                retention = record.home_retention or record.retention
                listed.append(ListedRoute(address, record.delivery, record.secrecy, state, retention))
                extents += len(state.layout.extents) if state and state.layout else 0
        return RoutePage(listed, more=False)
