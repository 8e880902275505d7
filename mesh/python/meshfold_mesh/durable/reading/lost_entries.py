"""`LostEntries`: turns the losses of the store that no position reveals into gaps.

Only the voters know of these events:

- the batches of `node.bridge.append` and the HTTP API, which state no position;
- those of a writer that the reader does not know, because the store has lost all its earlier entries;
- those that a node has stored between its disk image and its restore, because it continues from the image;
- the last ones of a writer, once their loss is accepted. Until then, windows wait for the writer;
- those of a table or another ordered input, because no result waits for the next position there.

Each gap is reported at the place of its entries in the stream.
"""

import asyncio
from collections.abc import Collection, Sequence
from typing import Any, Final

from msgspec.structs import replace

from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.base.producer_keys import producer_key, producer_of, route_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.producer_state import ProducerState, UnfilledGap
from meshfold_mesh.durable.client.route_states import RouteStates
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.position import CLOCK_SKEW_NS
from meshfold_mesh.durable.reading.absent_writers import empty_report
from meshfold_mesh.durable.reading.gap_detector import GAPS_MAX
from meshfold_mesh.protocol.store import FollowResponse, LostRange, RouteStateResponse
from meshfold_native import Gap, Report
from meshfold_security.stamps import first_stamp, stamp_ns

__all__ = ("LostEntries",)

#: The timeout of a query in seconds, and the pause after one that has failed. The reader continues meanwhile.
QUERY_S: Final = 3.0
RETRY_S: Final = 15.0
#: A refill has ended if no lost event has returned for so many seconds.
REFILL_PAUSE_S: Final = 1.0
#: The producer under which an offset keeps these gaps.
_PRODUCER: Final = b"\xffentries"
_NO_GAPS: Final = ProducerState()


class LostEntries:
    """Those of one reader.

    :param ordered: see `DurableLog.follow`
    """

    def __init__(
        self,
        offset: ReaderOffset,
        routes: Sequence[Route[Any]],
        route_states: RouteStates,
        ordered: Collection[Route[Any]],
    ) -> None:
        self._ordered = {route.address for route in ordered}
        self._offset = offset
        self._routes = RouteFinder(routes)
        self._route_states = route_states
        self._now = asyncio.get_running_loop().time
        self._own_tag = b""
        #: the routes to query, each with the time of storage up to which it was read before any loss
        self._unchecked: dict[Route[Any], int] = {}
        self._retry_at = 0.0
        #: that of the current query, which a cancellation does not extend
        self._deadline: float | None = None
        #: the routes without placeholders that may have such losses
        self._suspects: list[Route[Any]] = []
        #: the losses that are ahead of the reader, with the next one last
        self._ahead: list[tuple[Route[Any], LostRange]] = []
        #: the tags of the routes with gaps that a refill can fill, each with the last entry known not to
        self._unfilled: dict[bytes, int] = {}

    @property
    def is_pending(self) -> bool:
        """Whether a gap may precede the end of the stream."""
        return bool(self._ahead or (self._unchecked and self._now() >= self._retry_at))

    @property
    def is_active(self) -> bool:
        """Whether `report_before` has to see the next entry."""
        return bool(self._unfilled) or self.is_pending

    def begin(self, following: FollowResponse, own_tag: bytes) -> None:
        """Record the response that created a JetStream consumer.

        :param own_tag: that of this node, if its outboxes are read
        """
        offset = self._offset
        self._own_tag = own_tag
        # After a loss, the offset in the stream goes back to the entries that have survived.
        others = (
            known
            for known in offset.producers.values()
            if known.hlc and (not own_tag or known.writer != own_tag)
        )
        read_ns = max(
            offset.stream_offset.time_ns, offset.since_ns or 0, *(known.stored_ns for known in others)
        )
        self._suspects = []
        known_tags = {route_of(name) for name, state in offset.producers.items() if state.hlc}
        for address, state in () if following.is_bypassed else following.routes.items():
            if (route := self._routes.get(address)) is None:
                continue
            # The query makes the voters check the stream, whose loss they may not have found yet.
            if state.lacks_positions or state.is_incomplete or self._is_ordered(route):
                self._unchecked.setdefault(self._routes.given(route), read_ns)
                is_hidden = state.lacks_positions or not state.lost_events or self._is_ordered(route)
                if not route.placeholders and (is_hidden or route.addr.tag not in known_tags):
                    self._suspects.append(route)
            if self._state(route).gaps:
                self._unfilled[route.addr.tag] = 0

    def _is_ordered(self, route: Route[Any]) -> bool:
        return self._routes.given(route).address in self._ordered

    def _state(self, route: Route[Any]) -> ProducerState:
        return self._offset.producers.get(producer_key(route.addr.tag, _PRODUCER), _NO_GAPS)

    async def _query(self, route: Route[Any]) -> RouteStateResponse | None:
        if self._now() < self._retry_at:
            return None
        self._deadline = self._deadline or self._now() + QUERY_S
        left_s = self._deadline - self._now()
        response = await self._route_states.losses(route.address, left_s) if left_s > 0 else None
        self._deadline = None
        if response is None:
            self._retry_at = self._now() + RETRY_S
        return response

    async def check(self) -> None:
        """Query the voters, if that is due. It is safe to cancel."""
        while self._unchecked and self._now() >= self._retry_at:
            given, read_ns = next(iter(self._unchecked.items()))
            if (response := await self._query(given)) is None:
                return
            del self._unchecked[given]
            if response.has_more_losses:
                # Only a route with placeholders has so many. Its matches are queried one by one.
                self._unchecked |= dict.fromkeys(self._suspects, read_ns)
                continue
            self._ahead = [
                item for item in self._ahead if given not in (item[0], self._routes.given(item[0]))
            ]
            partition = self._offset.partitions.get(self._routes.given(given).address)
            for lost in response.losses:
                if (route := self._routes.get(lost.route)) is None:
                    continue
                passed_ns = self._passed_ns(route, lost, read_ns)
                if (
                    (partition is None or partition.has(route.addr))
                    and (lost.writer != self._own_tag or lost.kind == "abandoned")
                    and lost.until_ns > passed_ns
                    and all(gap.until_ns != lost.until_ns for gap in self._state(route).gaps)
                ):
                    since_ns = max(lost.since_ns, passed_ns - CLOCK_SKEW_NS)
                    self._ahead.append((route, replace(lost, since_ns=since_ns)))
            self._ahead.sort(key=lambda item: -item[1].since_ns)

    def _passed_ns(self, route: Route[Any], lost: LostRange, read_ns: int) -> int:
        """Return the time of storage up to which the reader does not lack the events of a range."""
        known = self._producers_of(route, lost.writer).values()
        if not (known and lost.kind == "published" and self._is_ordered(route)):
            return read_ns
        # It may have read newer entries of other writers before the voters have found the loss.
        return min(read_ns, max(self._offset.since_ns or 0, *(state.stored_ns for state in known)))

    async def report_before(self, entry: StreamMessage | None) -> Batch | None:
        """Return the next report before an entry, or before the end of the stream. It is safe to cancel."""
        while self._ahead and (entry is None or entry.time_ns > self._ahead[-1][1].since_ns):
            route, lost = self._ahead.pop()
            if (
                lost.kind != "published"
                or self._is_ordered(route)
                or not self._producers_of(route, lost.writer)
            ):
                gap = UnfilledGap(
                    first_stamp(lost.since_ns // 10**6), "lost", lost.until_ns, ((lost.writer, 0),)
                )
                self._unfilled[route.addr.tag] = 0
                return self._report(route, gap, is_filled=False, has_origins=lost.kind != "appended")
        return await self._fill(entry) if entry is not None and entry.is_refilled else None

    async def _fill(self, entry: StreamMessage) -> Batch | None:
        """Wait for the end of a refill, because its events would otherwise close windows inside the gap."""
        route = self._routes.get(entry.subject.split(".", 4)[-1])
        if route is None or self._unfilled.get(route.addr.tag, entry.seq) >= entry.seq:
            return None
        remaining = None
        while (response := await self._query(route)) and response.state:
            age_s = response.state.retention.age_s
            for gap in self._state(route).gaps:
                # The voters forget a loss when its events would have expired.
                if (age_s is None or stamp_ns(gap.hlc) > entry.time_ns - age_s * 1e9) and not any(
                    lost.since_ns <= gap.until_ns and stamp_ns(gap.hlc) <= lost.until_ns
                    for lost in response.losses
                ):
                    return self._report(route, gap, is_filled=True)
            if remaining == (response.losses, response.state.lost_events):
                self._unfilled[route.addr.tag] = response.state.newest.seq
                break
            remaining = response.losses, response.state.lost_events
            await asyncio.sleep(REFILL_PAUSE_S)
        return None

    def _producers_of(self, route: Route[Any], writer: bytes) -> dict[bytes, ProducerState]:
        """Return the known producers whose frames a node may have stored."""
        tag = route.addr.tag
        return {
            producer_of(name): state
            for name, state in self._offset.producers_of(tag).items()
            if state.hlc and state.writer in (writer, b"")
        }

    def _report(
        self, route: Route[Any], gap: UnfilledGap, *, is_filled: bool, has_origins: bool = False
    ) -> Batch:
        """Add or fill a gap, whose only end names its writer.

        :param has_origins: whether the lost events may have origins that the reader does not know
        """
        offset = self._offset
        tag = route.addr.tag
        ((writer, _),) = gap.ends
        read = offset.stream_offset
        stored_ns = max(stamp_ns(gap.hlc), read.time_ns) + 1
        before = self._state(route)
        gaps = tuple(own for own in before.gaps if own != gap) if is_filled else (*before.gaps, gap)
        after = ProducerState(stored_ns=stored_ns, gaps=gaps[-GAPS_MAX:])
        offset.set_producer(producer_key(tag, _PRODUCER), after)
        if not gaps:
            del self._unfilled[tag]
        # Events that the node has stamped have no origin. Those with their own times can be much older.
        producers = self._producers_of(route, writer)
        since_ns = None if has_origins and not producers else stamp_ns(gap.hlc)
        stamped = Gap("lost", since_ns, gap.until_ns, scope="all", id=gap.until_ns + 1, is_filled=is_filled)
        timed = Report().gap(Gap("lost", None, gap.until_ns, id=gap.until_ns, is_filled=is_filled)).encode()
        reports = tuple((producer, timed) for producer in producers)
        report = empty_report(route, _PRODUCER, _PRODUCER, max(1, read.seq), stored_ns)
        return report.with_findings(
            reports=((writer, Report().gap(stamped).encode()), *reports), states=(before, after)
        )
