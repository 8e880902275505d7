"""Determines which stored events are missing in a span of event time.

The time of a missing event is unknown, so it is assumed to lie between the times of its neighbours in the
producer's run. Only the voters know of lost events without such neighbours, and those can have any time. This
module uses no network and no clock.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any

import msgspec

from meshfold_core.history.gap import Gap
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import RunKey, run_key, source_key, tags_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.history.reported_gaps import ReportedGaps
from meshfold_mesh.durable.known_summaries import Block
from meshfold_mesh.durable.offset import ReaderOffset, SequenceRanges
from meshfold_mesh.durable.ranges import union
from meshfold_mesh.protocol.field_types import Int64
from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.protocol.store import RouteState
from meshfold_native import batch_times
from meshfold_security import Header
from meshfold_security.stamps import stamp_end_ns

__all__ = ("HistoryGaps",)


class _Span(msgspec.Struct, array_like=True):
    """Consecutive events of one run that are stored. An empty span marks a position that the run reached."""

    first_seq: int
    last_seq: int
    #: The times of the first and the last event. Without a key, only the time at which the last one was
    #: encrypted is known.
    first_ns: Int64 | None
    last_ns: Int64

    @property
    def has_key(self) -> bool:
        return self.first_ns is not None


class HistoryGaps(msgspec.Struct, array_like=True):
    """The events that one query has seen, from which the missing ones follow."""

    #: by the text of the route, and by run
    runs: dict[str, dict[RunKey, list[_Span]]] = {}
    #: by the text of the route: the first entry that is stored, and its event time
    oldest: dict[str, tuple[int, Int64]] = {}
    #: by the text of the route: the number of events that do not fit the schema, and the bounds of their
    #: times
    unusable: dict[str, tuple[int, Int64, Int64]] = {}
    reported: ReportedGaps = msgspec.field(default_factory=ReportedGaps)
    #: By the text of another site's route: the first and the last time of the results that a rewind has
    #: superseded, and the last time of the others.
    superseded: dict[str, tuple[Int64, Int64]] = {}
    current_ns: dict[str, Int64] = {}
    #: By the text of another site's route: the times of all events that a link has lost between two runs.
    dropped: dict[str, tuple[Int64, Int64]] = {}

    def record_version(self, batch: Batch, superseded_ns: int) -> None:
        """Record whether a batch of another site is superseded. A link may never bring its replacement."""
        route = batch.route.text
        *_, first_ns, last_ns = batch_times(batch.meta)
        if first_ns < superseded_ns:
            self.current_ns[route] = max(
                min(last_ns, superseded_ns - 1), self.current_ns.get(route, first_ns)
            )
        if last_ns >= superseded_ns:
            since_ns = max(superseded_ns, first_ns)
            known = self.superseded.get(route, (since_ns, last_ns))
            self.superseded[route] = min(known[0], since_ns), max(known[1], last_ns)

    def record_read(self, batch: Batch, last: Event[Any] | None = None) -> None:
        """Record the events of a batch, or those up to `last`."""
        first_ns, last_ns, _, _ = batch_times(batch.meta)
        span = _Span(batch.first_seq, batch.last_seq, first_ns, last_ns)
        if last is not None:
            span.last_seq = last.seq
            span.last_ns = last.time
        self._record_entry(batch.route, batch.seq, first_ns)
        if batch.findings.gaps and batch.findings.loss_reason == "site_expired":
            self._record_dropped(batch)
        self._add(batch.route, run_key(batch.producer, batch.incarnation), span)

    def _record_dropped(self, batch: Batch) -> None:
        route = batch.route.text
        runs = self.runs.get(route, {})
        ends_ns = [spans[-1].last_ns for run, spans in runs.items() if tags_of(run)[0] == batch.producer]
        lost_ns = [
            gap.until_ns for gap in batch.findings.gaps if gap.cause == "lost" and gap.until_ns is not None
        ]
        if ends_ns and lost_ns and run_key(batch.producer, batch.incarnation) not in runs:
            times_ns = [max(ends_ns), *lost_ns, *self.dropped.get(route, ())]
            self.dropped[route] = min(times_ns), max(times_ns)

    def record_unreadable(self, route: Route[Any], header: Header) -> None:
        """Record a frame whose key this node does not get."""
        last_seq = header.first_seq + header.n_events - 1
        span = _Span(header.first_seq, last_seq, None, min(stamp_end_ns(header.hlc), 2**63 - 1))
        self._add(route, run_key(header.sender_tag, header.incarnation), span)

    def record_skipped(self, block: Block, expired_seq: int) -> None:
        """Record the events of a block that the query did not need."""
        summary = block.summary
        for events in summary.events[:1]:
            time_ns = events.first_ns if summary.first_seq > expired_seq else summary.max_ns
            self._record_entry(block.route, summary.first_seq, time_ns)
        for events in summary.events:
            span = _Span(events.first_seq, events.last_seq, events.first_ns, events.last_ns)
            self._add(block.route, run_key(events.producer(block.writer), events.incarnation), span)

    def record_expected(self, block: Block) -> None:
        """Record that the events of a block were stored, so that any that were not read are a gap."""
        for events in block.summary.events:
            run = run_key(events.producer(block.writer), events.incarnation)
            for seq, time_ns in ((events.first_seq, events.first_ns), (events.last_seq + 1, events.last_ns)):
                self._add(block.route, run, _Span(seq, seq - 1, time_ns, time_ns))

    def _record_entry(self, route: Route[Any], seq: int, time_ns: int) -> None:
        if route.text not in self.oldest or seq < self.oldest[route.text][0]:
            self.oldest[route.text] = seq, time_ns

    def _add(self, route: Route[Any], run: RunKey, span: _Span) -> None:
        spans = self.runs.setdefault(route.text, {}).setdefault(run, [])
        last = spans[-1] if spans and spans[-1].has_key == span.has_key else None
        if last is None or not last.first_seq <= span.first_seq <= last.last_seq + 1:
            spans.append(span)
        elif span.last_seq > last.last_seq:
            last.last_seq = span.last_seq
            last.last_ns = span.last_ns

    def record_unusable(self, event: Event[Any]) -> None:
        """Record an event whose value cannot be used."""
        count, min_ns, max_ns = self.unusable.get(event.route.text, (0, event.time, event.time))
        self.unusable[event.route.text] = count + 1, min(min_ns, event.time), max(max_ns, event.time)

    def is_missing(self, route: Route[Any], header: Header) -> bool:
        """Return whether the events that a header names lie in a gap between two others of their run."""
        spans = self.runs.get(route.text, {}).get(run_key(header.sender_tag, header.incarnation), ())
        before = sum(span.last_seq < header.first_seq for span in spans)
        after = sum(span.first_seq >= header.first_seq + header.n_events for span in spans)
        return min(header.n_events, before, after) > 0 and before + after == len(spans)

    def offset(self) -> ReaderOffset:
        """Return an offset with which a reader drops the recorded events as duplicates."""
        offset = ReaderOffset()
        for route, runs in self.runs.items():
            tag = Address.parse(route).tag
            for run, spans in runs.items():
                offset.sources[source_key(tag, run)] = SequenceRanges(
                    union((span.first_seq, span.last_seq) for span in spans)
                )
        return offset

    def _unreplaced(self) -> Iterator[Gap]:
        for route, (first_ns, last_ns) in self.superseded.items():
            if (replaced_ns := self.current_ns.get(route, first_ns - 1)) < last_ns:
                yield Gap(route, "lost", None, max(first_ns, replaced_ns + 1), last_ns)

    def gaps(self, states: Mapping[str, RouteState], since_ns: int) -> Iterator[Gap]:
        """Yield all gaps.

        :param states: of the routes that were read, by address
        :param since_ns: the time of storing from which this node may read them
        """
        for text, state in states.items():
            route = Address.parse(text).short
            if state.has_expired_events:
                _, until_ns = self.oldest.get(route, (0, state.newest.time_ns or state.expired_ns or None))
                expired = None if state.has_uncounted_expiry else state.expired_events
                yield Gap(route, "expired", expired, None, until_ns)
            if state.is_incomplete and is_mirror(text):
                yield Gap(route, "lost", None, None, None)
            if since_ns:
                yield Gap(route, "no_key", None, None, since_ns)
        yield from self._unreplaced()
        yield from (Gap(route, "lost", None, *times_ns) for route, times_ns in self.dropped.items())
        for route, unusable in self.unusable.items():
            yield Gap(route, "schema", *unusable)
        lost = Counter({Address.parse(text).short: state.lost_events for text, state in states.items()})
        for route, runs in self.runs.items():
            for spans in runs.values():
                for gap in _gaps_of_run(route, sorted(spans, key=attrgetter("first_seq", "last_seq"))):
                    lost[route] -= (gap.events or 0) if gap.reason == "lost" else 0
                    yield gap
        for route, events in (+lost).items():
            yield Gap(route, "lost", events, None, None)


def _gaps_of_run(route: str, spans: Sequence[_Span]) -> Iterator[Gap]:
    before: _Span | None = None
    for span in spans:
        if before is not None and (missing := span.first_seq - before.last_seq - 1) > 0:
            times = before.last_ns, span.last_ns if span.first_ns is None else span.first_ns
            yield Gap(route, "lost", missing, min(times), max(times))
        if not span.has_key:
            since_ns = before.last_ns if before is not None and before.has_key else None
            yield Gap(route, "no_key", span.last_seq - span.first_seq + 1, since_ns, span.last_ns)
        if before is None or span.last_seq > before.last_seq:
            before = span
