"""`GapDetector`: compares the position that each frame states with the events that a reader has.

It need not know why events are missing. The cause only decides whether results wait for them, and whether the
gap is reported. This module uses no network and no clock.

It also counts the events in each gap as `Batch.missed`, and those that fill one as `Batch.recovered`. A
producer that states no position continues from its previous sequence number, so only the gaps inside its runs
show.

A reader keeps a `ProducerState` for each producer, so that it finds a gap once, and notices when it is
filled. One that neither saves its offset nor reads progress reports needs only the sequence numbers.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container, Iterator
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from meshfold_core.errors import DecodeError
from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import (
    ProducerKey,
    SourceKey,
    group_of,
    member_key,
    producer_key,
    producer_key_of,
    producer_of,
    route_of,
    run_key,
    source_key,
    tags_of,
)
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.producer_state import NO_MEMBER, ProducerState, UnfilledGap
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, ProducerId
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.position import CLOCK_SKEW_NS, EVENTS_MAX, NO_INCARNATION, ProducerPosition
from meshfold_mesh.member.enrolment.enrolment import Predecessors
from meshfold_mesh.protocol.retirements import RETIREMENTS, WHOLE_SITE, complete_until_ns
from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.protocol.supersessions import ALL_TIMES, NEVER
from meshfold_native import ANY_PRODUCER, ROUTE_WRITERS, Gap, Report, batch_times, has_stopped, replayed_since
from meshfold_security.replay import SEQ_GAP_MAX
from meshfold_security.stamps import NO_STAMP, first_stamp, stamp_end_ns, stamp_ms, stamp_ns

__all__ = ("GAPS_MAX", "REFILL_NS", "GapDetector", "empty_report")

#: Results wait for missing events until their producer stores a newer frame this much later. By then it has
#: learned of the loss, and has stored again what its outbox has.
REFILL_NS: Final = 120 * 10**9
#: The gaps of a producer that can still be filled, and the ranges of missing events in each.
GAPS_MAX: Final = 16
ENDS_MAX: Final = 64
#: A producer that has been writing for this long has a position on its disk, even if it is killed.
SYNCED_MS: Final = 5000
SUCCESSORS_MAX: Final = 4096
#: For this long after a node has replaced another, its own readers expect it to continue that one.
CONTINUE_NS: Final = 600 * 10**9

_UNKNOWN: Final = ProducerState()
#: An incarnation and a sequence number.
_Event = tuple[bytes, int]


def empty_report(route: Route[Any], sender: bytes, producer: bytes, seq: int, stored_ns: int) -> Batch:
    """Return a progress report that takes the place of an entry which the stream no longer has."""
    report = Batch(seq, route, sender, producer, NO_INCARNATION, 1, 0, PROGRESS_SCHEMA, b"", b"")
    return replace(report, hlc=first_stamp(stored_ns // 10**6), stored_ns=stored_ns)


def _gap(known: UnfilledGap, *, is_filled: bool = False) -> Gap:
    return Gap(known.cause, None, known.until_ns, id=known.hlc, is_filled=is_filled)


def _retired(state: ProducerState, time_ns: int) -> bytes:
    report = Report()
    # A retirement releases windows at once, so its gap has to be prevented before.
    if state.replayed_ns == ALL_TIMES or time_ns <= state.complete_until_ns:
        report.stopped()
    elif state.replayed_ns != NEVER:
        report.resumed()
    report.retired(time_ns)
    # The voters may store a retirement after the first report of the successor.
    return (report if state.replayed_ns in (None, NEVER) else report.replayed(state.replayed_ns)).encode()


def _confirmed(state: ProducerState, producer: bytes) -> ProducerState:
    """Apply the confirmation of an operator, who cannot know what a task had not finished."""
    applies = producer == state.writer or state.complete_until_ns
    return state.complete_until(NEVER) if applies else state


def _is_awaited(gaps: tuple[UnfilledGap, ...]) -> bool:
    return any(gap.awaited_until_ns for gap in gaps)


class GapDetector:
    """The gaps of one reader.

    :param lasting: whether the offset is saved
    """

    def __init__(self, offset: ReaderOffset, *, lasting: bool) -> None:
        self._offset = offset
        self._lasting = lasting
        #: whether the reader gets progress reports
        self.reads_progress = False
        #: returns what the voters have last said about the route with an address
        self.route_state: Callable[[str], RouteState | None] = lambda _: None
        #: whether the current frame has overtaken earlier ones on a link
        self.has_overtaken = False
        #: those of this node, if its outboxes are read
        self.predecessors: Predecessors | None = None
        #: the retired nodes of which an operator had confirmed, when the reader began, that they have no
        #: unsent events. A replay needs that before it gets to their retirements
        self.confirmed: Container[bytes] = ()
        #: the producers whose predecessors were looked up, which takes a pass over those of the route
        self._successors: set[bytes] = set()

    def is_ahead(self, name: ProducerKey, position: ProducerPosition | None, first_seq: int) -> bool:
        """Return whether a frame's position is beyond that of its producer, named by route tag + producer."""
        known = self._offset.producers.get(name, _UNKNOWN)
        if position is None or not known.is_counted:
            return False
        return (
            position.earlier_events + (position.seq if position.incarnation else first_seq - 1) > known.events
        )

    def check(
        self,
        batch: Batch,
        position: ProducerPosition | None,
        writer: bytes,
        signer: str,
        *,
        is_repeated: bool = False,
        is_stop: bool = False,
    ) -> Batch:
        """Return a new batch or a report with its gaps. Call it before its numbers are added to the offset.

        :param writer: see `ProducerState`
        :param signer: the name of that node
        :param is_repeated: whether an earlier run of the reader has read it, and has not finished it
        :param is_stop: whether it says that its producer stops with nothing left to send
        """
        offset = self._offset
        name = producer_key(batch.route.addr.tag, batch.producer)
        before = offset.producers.get(name, _UNKNOWN)
        member = NO_MEMBER if writer else member_key(group_of(batch.seed), batch.sender)
        previous = batch.incarnation, batch.first_seq - 1
        if position is not None and position.incarnation:
            previous = position.incarnation, position.seq
        if not batch.count and (position is None or batch.hlc <= before.hlc):
            # It states no position, or is a repetition.
            known = ProducerState(writer, name=signer) if before is _UNKNOWN else before
            until_ns = 0 if batch.hlc > known.hlc else known.complete_until_ns
            after = replace(known, member=member).complete_until(until_ns)
            if self.reads_progress and (before is _UNKNOWN or after != before):
                offset.set_producer(name, after)
            return batch
        gaps = before.gaps
        is_late = False
        if previous != (before.incarnation, before.seq) or gaps or before.skipped:
            batch, gaps, is_late = self._compare(batch, position, previous, before, is_repeated=is_repeated)
        missing = min(before.missing + batch.missed - batch.recovered, EVENTS_MAX)
        # Callers of the HTTP API can be many, and their sequence numbers suffice until they have a gap.
        has_state = position is not None or before.hlc or batch.missed
        if not (self.reads_progress or (self._lasting and has_state)):
            if before.skipped:
                del offset.producers[name]
            return batch
        is_doubtful = batch.may_repeat
        if is_late:
            after = replace(before, gaps=gaps, missing=missing, member=member)
        else:
            last = (batch.incarnation, batch.last_seq) if batch.count else previous
            events = 0 if position is None else position.earlier_events + previous[1]
            may_repeat = before.may_repeat or (events < before.events and batch.hlc > before.hlc)
            if batch.count:
                events += batch.last_seq - (previous[1] if previous[0] == batch.incarnation else 0)
                may_repeat = may_repeat and position is not None and position.is_unchecked
                is_doubtful |= may_repeat
            events = min(max(0, events), EVENTS_MAX)
            is_stopped = self.reads_progress and not (batch.count or is_stop) and has_stopped(batch.meta)
            after = ProducerState(
                writer,
                *last,
                batch.hlc,
                batch.stored_ns,
                gaps,
                name=signer,
                replayed_ns=NEVER if is_stopped else None,
                events=events,
                may_repeat=may_repeat,
                is_counted=True,
                missing=missing,
                home_ns=batch.home_ns,
                member=member,
                # Any node of a group may continue its producer.
                compared_ns=(complete_until_ns(batch.hlc, batch.stored_ns),) if is_stop and writer else (),
            )
            batch, after = self._with_confirmation(batch, after)
        is_first = batch.count > 0 and not before.events and batch.producer == writer
        if self.reads_progress and (is_doubtful or is_first):
            repeats = _repeats(batch) if is_doubtful else ()
            inherited = self._inherited_gap(batch, signer) if is_first else ()
            batch = replace(batch, gaps=(*batch.gaps, *repeats, *inherited))
        offset.set_producer(name, after)
        return replace(batch, states=(before, after))

    def _with_confirmation(self, batch: Batch, state: ProducerState) -> tuple[Batch, ProducerState]:
        """Return a batch, and the state after it, for a writer that may be among `confirmed`."""
        if state.writer not in self.confirmed:
            return batch, state
        if state.complete_until_ns:
            # After this report, its silence would otherwise be a gap once it outlasts its `offline_max`.
            batch = replace(batch, meta=Report().stopped().encode())
        return batch, _confirmed(state, batch.producer)

    def _inherited_gap(self, batch: Batch, signer: str) -> Iterator[Gap]:
        """Yield the gap of the node that the signer replaces, for the first events of the signer.

        A stage applies the gaps of a writer only to that writer. So it would not taint the states that the
        successor continues, nor the keys whose only earlier events were lost.
        """
        earlier = (
            state
            for name, state in self._offset.producers_of(batch.route.addr.tag).items()
            if state.name == signer
            and producer_of(name) == state.writer != batch.sender
            and state.hlc < batch.hlc
        )
        last = max(earlier, key=attrgetter("hlc"), default=_UNKNOWN)
        # The voters may store the retirement after these events.
        until_ns = last.retired_ns or _signed_ns(batch)
        if last.events and last.replayed_ns is None and until_ns > last.complete_until_ns:
            since_ns = min(stamp_ns(last.hlc), last.stored_ns)
            yield Gap("retired", since_ns, max(since_ns, until_ns))

    def _compare(
        self,
        batch: Batch,
        position: ProducerPosition | None,
        previous: _Event,
        before: ProducerState,
        *,
        is_repeated: bool,
    ) -> tuple[Batch, tuple[UnfilledGap, ...], bool]:
        """Return the batch with its gaps, the unfilled gaps, and whether newer events have preceded it."""
        source = source_key(batch.route.addr.tag, run_key(batch.producer, previous[0]))
        is_lacking = bool(previous[1]) and not (
            batch.seen or self._offset.has(source, previous[1], previous[1])
        )
        is_next = batch.incarnation == before.incarnation and batch.first_seq > before.seq and not batch.late
        inside = (index for index, gap in enumerate(before.gaps) if not is_next and _is_inside(batch, gap))
        recovered = 0 if is_repeated else min(batch.count - batch.seen, before.missing)
        if (index := next(inside, None)) is not None:
            gaps, changes = _fill(before.gaps, index, batch, previous if is_lacking else None)
            if before.gaps[index].cause == "lost":
                batch = replace(batch, recovered=recovered)
        elif batch.late or _precedes(batch, before, is_repeated=is_repeated):
            return replace(batch, recovered=recovered), before.gaps, True
        else:
            gaps = tuple(self._after_waiting(gap, batch) for gap in before.gaps if gap.ends)
            # After a crash, the broker can have more than the producer's disk.
            is_lacking &= not (previous[0] == before.incarnation and previous[1] <= before.seq)
            if is_lacking and (missed := self._count(source, position, previous, before)):
                batch = replace(batch, missed=missed)
            # Without a position, a run can begin with any number.
            is_lacking &= position is not None or batch.missed > 0
            new_gap = self._find(batch, position, previous if is_lacking else None, before)
            changes = () if new_gap is None else (_gap(new_gap),)
            if new_gap is not None and new_gap.ends:
                gaps = (*gaps[1 - GAPS_MAX :], new_gap)
        if self.reads_progress and _is_awaited(gaps) != _is_awaited(before.gaps):
            batch = replace(batch, is_missing=_is_awaited(gaps))
        return replace(batch, gaps=changes) if changes else batch, gaps, index is not None

    def _count(
        self, source: SourceKey, position: ProducerPosition | None, previous: _Event, before: ProducerState
    ) -> int:
        """Return the events after the reader's position, up to `previous`. It is 0 if it has no position."""
        seen = self._offset.sources.get(source)
        highest = 0 if seen is None or seen.is_skipped else seen.last
        if before.is_counted and before.incarnation == previous[0]:
            highest = max(highest, before.seq)
        if highest:
            events = previous[1] - highest
        elif before.is_counted and position is not None:
            events = position.earlier_events + previous[1] - before.events
        else:
            events = 0
        # A writer chooses its numbers, and the sum of all gaps must fit into the 64 bits of a checkpoint.
        return min(max(0, events), SEQ_GAP_MAX)

    def _after_waiting(self, gap: UnfilledGap, batch: Batch) -> UnfilledGap:
        is_over = 0 < gap.awaited_until_ns < batch.first_stored_ns
        is_over &= not (self.has_overtaken or batch.is_refilled)
        return replace(gap, awaited_until_ns=0) if is_over else gap

    def _find(
        self, batch: Batch, position: ProducerPosition | None, lacking: _Event | None, before: ProducerState
    ) -> UnfilledGap | None:
        offset = self._offset
        signed_ns = _signed_ns(batch)
        if position is not None and position.incarnation == NO_INCARNATION and self._had_disk(batch, before):
            return UnfilledGap(batch.hlc, "lost", signed_ns, ())
        if lacking is None and not before.skipped:
            return None
        until_ns = signed_ns if position is None else min(position.time_ns, signed_ns + CLOCK_SKEW_NS)
        if lacking is None or before.skipped:
            return UnfilledGap(batch.hlc, before.skipped, until_ns, ())
        state = self.route_state(batch.route.address)
        is_lost = bool(
            before.hlc
            or batch.missed
            or offset.unclaimed.get(batch.route.address)
            or (state is not None and state.is_incomplete)
            or 0 < offset.began_ns < until_ns
            or (not self.reads_progress and self._has_other_run(batch))
        )
        if not (is_lost or self.has_overtaken):
            return UnfilledGap(batch.hlc, "before_start", until_ns, () if offset.since_ns else (lacking,))
        gone_ns = max(offset.since_ns or 0, 0 if state is None else state.expired_ns)
        # The last missing event was stored after this time. It can return even if earlier ones have expired.
        stored_ns = max(before.stored_ns, 0 if position is None else until_ns - CLOCK_SKEW_NS)
        is_awaited = self.has_overtaken or (batch.seq and (not gone_ns or gone_ns < stored_ns))
        awaited_ns = batch.first_stored_ns + REFILL_NS if is_awaited else 0
        name = producer_key(batch.route.addr.tag, batch.producer)
        runs = (seen for seen in offset.runs_of(name).values() if seen.ranges)
        since_hlc = max((seen.last_hlc for seen in runs), default=NO_STAMP) if before.hlc else NO_STAMP
        cause = "lost" if is_lost else "before_start"
        return UnfilledGap(batch.hlc, cause, until_ns, (lacking,), awaited_ns, since_hlc)

    def _has_other_run(self, batch: Batch) -> bool:
        source = batch.source
        return any(other != source for other in self._offset.runs_of(producer_key_of(source)))

    def _had_disk(self, batch: Batch, before: ProducerState) -> bool:
        """Return whether a node that knows of no earlier events has lost an outbox, and what waited in it."""
        if (
            batch.producer != batch.sender
            or batch.hlc < before.hlc
            or batch.incarnation == before.incarnation
        ):
            return False
        seen = self._offset.sources.get(
            source_key(batch.route.addr.tag, run_key(batch.producer, before.incarnation))
        )
        return seen is not None and stamp_ms(before.hlc) - stamp_ms(seen.first_hlc) > SYNCED_MS

    def skip(self, name: ProducerKey, cause: str) -> None:
        """Record that events of a producer, named by route tag + producer, were passed and not returned."""
        state = self._offset.producers.get(name) or ProducerState(producer_of(name))
        self._offset.set_producer(name, replace(state, skipped=cause, is_counted=False).complete_until(0))

    def with_replay(self, report: Batch, signer: str, producer_id: ProducerId | None) -> Batch:
        """If a report says that its producer replays, apply that to those of earlier nodes with its name."""
        name = producer_key(report.route.addr.tag, report.producer)
        if (
            not self.reads_progress
            or name in self._successors
            or (since_ns := replayed_since(report.meta)) is None
        ):
            return report
        if len(self._successors) >= SUCCESSORS_MAX:
            self._successors.clear()
        self._successors.add(name)
        reports = list(report.reports)
        for other, state in self._offset.producers_of(route_of(name)).items():
            if state.name == signer and state.writer not in (b"", report.sender):
                producer = state.writer if producer_id is None else producer_id.producer(state.writer)
                if other == producer_key(route_of(name), producer):
                    self._offset.set_producer(other, replace(state, replayed_ns=since_ns))
                    reports.append((producer, Report().replayed(since_ns).encode()))
        return replace(report, reports=tuple(reports))

    def retirement(self, batch: Batch, content: bytes) -> Batch:
        """Return a report that ends the producers of the writers that the voters have named.

        A producer of a consumer with failover ends with its last signer if it belongs to none of the tasks.

        :raises FrameRejected: if the content is malformed
        """
        retirements = RETIREMENTS.decode_untrusted(content)
        times_ns = retirements.times_ns
        tasks = {group: set(producers) for group, producers in retirements.continued.items()}

        def is_abandoned(producer: bytes, group: bytes, signer: bytes) -> bool:
            return signer in times_ns and group in tasks and producer not in tasks[group]

        tag = batch.route.addr.tag
        own = self.predecessors
        continued = own.tags if own and batch.stored_ns < own.replaced_ms * 10**6 + CONTINUE_NS else ()
        reports: list[tuple[bytes, bytes]] = []
        for name, state in self._offset.producers_of(tag).items():
            if time_ns := times_ns.get(WHOLE_SITE) or times_ns.get(state.writer):
                retired = replace(state, retired_ns=time_ns)
                if state.writer in retirements.confirmed:
                    retired = _confirmed(retired, producer_of(name))
                elif WHOLE_SITE in times_ns and not state.retired_ns:
                    # The link may have lacked later entries.
                    retired = retired.complete_until(0)
                if retired != state:
                    self._offset.set_producer(name, retired)
                # Its open windows would close before this node has read the rest of them again.
                if producer_of(name) not in continued:
                    reports.append((producer_of(name), _retired(retired, time_ns)))
            elif is_abandoned(producer_of(name), *tags_of(state.member)):
                # Another node could have continued it until now.
                reports.append((producer_of(name), _retired(state, batch.stored_ns)))
        if time_ns := self._route_retired_ns(tag, {producer for producer, _ in reports}, continued, times_ns):
            reports.append((ANY_PRODUCER, Report().retired(time_ns).encode()))
        return replace(batch, meta=b"", reports=tuple(reports))

    def _route_retired_ns(
        self, tag: bytes, retired: set[bytes], continued: Container[bytes], times_ns: dict[bytes, int]
    ) -> int:
        """Return when the last writer of a route with many producers was retired, or 0 if one is left.

        The offset may have evicted some of those producers, and a stage may have merged their gaps.
        """
        if len(retired) <= ROUTE_WRITERS:
            return 0
        time_ns = max(times_ns.values())
        states = {producer_of(name): state for name, state in self._offset.producers_of(tag).items()}
        names = {states[producer].name for producer in retired}
        for producer, state in states.items():
            is_predecessor = (
                state.name in names and 0 < state.stored_ns <= time_ns and producer not in continued
            )
            # Another node may continue the producer of a group.
            if state.name and producer not in retired and not (is_predecessor and state.writer):
                return 0
        return time_ns

    def with_own_retirements(self, report: Batch) -> Batch:
        """End the nodes that this one replaces once a report of its clock shows that it has caught up."""
        for tag in self.predecessors.tags if self.predecessors else ():
            state = self._offset.producers.get(producer_key(report.route.addr.tag, tag), _UNKNOWN)
            if state.retired_ns:
                self._offset.set_producer(
                    producer_key(report.route.addr.tag, tag), replace(state, retired_ns=0)
                )
                report = replace(report, reports=(*report.reports, (tag, _retired(state, state.retired_ns))))
        return report

    def expired_writers(self, route: Route[Any], state: RouteState, own_tag: bytes) -> Iterator[Batch]:
        """Yield a report in place of the last entry of each writer whose entries have all expired unread.

        Pass each to `add_expired` when it is returned.
        """
        offset = self._offset
        passed = offset.passed.get(route.address)
        has_missed = route.address in offset.unclaimed or (
            passed is not None and passed.events < state.expired_events
        )
        for writer in state.expired_writers:
            known = offset.producers.get(producer_key(route.addr.tag, writer.producer), _UNKNOWN)
            time_ns = writer.last.time_ns
            report = empty_report(route, writer.tag, writer.producer, writer.last.seq, time_ns)
            if writer.tag == own_tag or known.stored_ns >= time_ns or offset.has_passed(report):
                continue
            if has_missed or not known.hlc:
                report = replace(report, gaps=(Gap("lost" if has_missed else "before_start", None, time_ns),))
            if writer.offline_max_ns is not None and not known.hlc:
                report = replace(report, meta=Report().waits(writer.offline_max_ns).backlog(0).encode())
            yield report

    def add_expired(self, report: Batch) -> Batch:
        """Record a report of `expired_writers`, and return it."""
        name = producer_key(report.route.addr.tag, report.producer)
        before = self._offset.producers.get(name, _UNKNOWN)
        after = replace(before, writer=report.sender, stored_ns=report.stored_ns).complete_until(0)
        self._offset.set_producer(name, after)
        return replace(report, states=(before, after))


def _signed_ns(batch: Batch) -> int:
    return min(stamp_end_ns(batch.hlc), batch.stored_ns + CLOCK_SKEW_NS)


def _repeats(batch: Batch) -> Iterator[Gap]:
    """Yield the gaps of a batch that may repeat events or follow lost ones, as after a restore."""
    signed_ns = _signed_ns(batch)
    yield Gap("repeat", None, signed_ns)
    with contextlib.suppress(DecodeError):
        *_, first_ns, last_ns = batch_times(batch.meta)
        yield Gap("repeat", first_ns, min(last_ns, signed_ns + CLOCK_SKEW_NS))


def _precedes(batch: Batch, state: ProducerState, *, is_repeated: bool) -> bool:
    """Return whether the reader has followed the producer beyond the events of a batch."""
    if not (batch.count and state.is_counted):
        return False
    if batch.incarnation == state.incarnation:
        return batch.last_seq <= state.seq
    return is_repeated and batch.hlc < state.hlc


def _is_inside(batch: Batch, gap: UnfilledGap) -> bool:
    """Return whether a batch has events that were published before the end of a gap."""
    return batch.count > 0 and (
        batch.hlc < gap.hlc
        or any(run == batch.incarnation and batch.first_seq <= seq for run, seq in gap.ends)
    )


def _fill(
    gaps: tuple[UnfilledGap, ...], index: int, batch: Batch, lacking: _Event | None
) -> tuple[tuple[UnfilledGap, ...], tuple[Gap, ...]]:
    """Add a batch to one of the gaps. Return those that can still be filled, and the one that it fills."""
    gap = gaps[index]
    numbers = range(batch.first_seq, batch.last_seq + 1)
    ends = [(run, seq) for run, seq in gap.ends if run != batch.incarnation or seq not in numbers]
    if lacking is not None and not any(lacking in other.ends for other in gaps):
        ends.append(lacking)
    kept = (replace(gap, ends=tuple(ends)),) if 0 < len(ends) <= ENDS_MAX else ()
    if not ends and gap.awaited_until_ns:
        # The wait ends with the next frame, because these events would otherwise be late.
        kept = (replace(gap, hlc=NO_STAMP, ends=(), awaited_until_ns=1),)
    return (*gaps[:index], *kept, *gaps[index + 1 :]), () if ends else (_gap(gap, is_filled=True),)
