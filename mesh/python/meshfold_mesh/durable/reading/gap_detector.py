"""`GapDetector`: finds the events of a producer that a reader lacks, and notices when they arrive after all.

Each stored frame states its **position**: the producer's last event before it. The detector compares that
with the last event that the reader has. Suppose that the store loses the events 4 to 6, and is refilled:

| events read | position | `_Place` | `ReaderFindings`                                   |
|-------------|----------|----------|----------------------------------------------------|
| 7 to 9      | 6        | `ahead`  | 3 are missed; a gap begins; results wait for it    |
| 4 to 6      | 3        | `in_gap` | 3 are recovered; the gap is filled                 |
| 10          | 9        | `ahead`  | results no longer wait                             |
| 11          | 10       | `next`   | none                                               |

Without a position, as from `append`, only the gaps inside a run show. The offset keeps a `ProducerState` for
each producer, so that a gap is found once. This module uses no network and no clock.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from meshfold_core.errors import DecodeError
from meshfold_mesh.base.producer_keys import (
    ProducerKey,
    group_of,
    member_key,
    producer_key,
    producer_of,
    run_key,
    source_key,
)
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.producer_state import NO_MEMBER, UNREAD, ProducerState, UnfilledGap
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.position import CLOCK_SKEW_NS, EVENTS_MAX, NO_INCARNATION, ProducerPosition
from meshfold_mesh.durable.reading.absent_writers import AbsentWriters, signed_ns
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import Gap, batch_times, has_stopped
from meshfold_security.replay import SEQ_GAP_MAX
from meshfold_security.stamps import NO_STAMP, stamp_ms

__all__ = ("GAPS_MAX", "REFILL_NS", "GapDetector")

#: Results wait for missing events until their producer stores a newer frame this much later. By then it has
#: learned of the loss, and has stored again what its outbox has.
REFILL_NS: Final = 120 * 10**9
#: The gaps of a producer that can still be filled, and the ranges of missing events in each. Beyond these
#: limits, a gap is forgotten: results stop waiting for it, and it is never reported as filled.
GAPS_MAX: Final = 16
ENDS_MAX: Final = 64
#: A producer that has been writing for this long has a position on its disk, even if it is killed.
SYNCED_MS: Final = 5000

#: Where a frame belongs among those that the reader has of its producer:
#: - `next`: directly after the last one, and no gap is open
#: - `ahead`: after the last one; events may be missing between them, or a wait may end
#: - `in_gap`: inside a gap that can still be filled
#: - `behind`: before the last one, but in no such gap
_Place = Literal["next", "ahead", "in_gap", "behind"]
_Gaps = tuple[UnfilledGap, ...]


class _Frame(Struct, gc=False):
    """A frame that is being checked. See `GapDetector.check` for the fields without a comment."""

    batch: Batch
    position: ProducerPosition | None
    #: the incarnation and the number of the producer's event before the frame; the number is 0 if none is
    previous: tuple[bytes, int]
    #: the state of the producer before the frame
    before: ProducerState
    is_repeated: bool
    has_overtaken: bool

    def place(self) -> _Place:
        batch = self.batch
        before = self.before
        if self.previous == (before.incarnation, before.seq) and not (before.gaps or before.skipped):
            return "next"
        if before.gaps and self.enclosing_gap() is not None:
            return "in_gap"
        if batch.incarnation == before.incarnation:
            is_passed = batch.last_seq <= before.seq
        else:
            is_passed = self.is_repeated and batch.hlc < before.hlc
        return (
            "behind" if batch.findings.late or (batch.count and before.is_counted and is_passed) else "ahead"
        )

    def enclosing_gap(self) -> int | None:
        """Return the index of the first open gap that ends after one of the frame's events."""
        batch = self.batch
        is_newer = batch.incarnation == self.before.incarnation and batch.first_seq > self.before.seq
        if batch.count and (batch.findings.late or not is_newer):
            for index, gap in enumerate(self.before.gaps):
                is_before_end = any(
                    run == batch.incarnation and batch.first_seq <= seq for run, seq in gap.ends
                )
                if batch.hlc < gap.hlc or is_before_end:
                    return index
        return None


class GapDetector:
    """The gaps of one reader.

    :param route_state: returns what the voters have last said about the route with an address
    """

    def __init__(
        self,
        offset: ReaderOffset,
        settings: ReaderSettings,
        absent: AbsentWriters,
        route_state: Callable[[str], RouteState | None],
    ) -> None:
        self._offset = offset
        self._settings = settings
        self._absent = absent
        self._route_state = route_state

    def is_ahead(self, key: ProducerKey, position: ProducerPosition | None, first_seq: int) -> bool:
        """Return whether the position of a frame counts more events than the reader has of its producer."""
        known = self._offset.producers.get(key, UNREAD)
        if position is None or not known.is_counted:
            return False
        return (
            position.earlier_events + (position.seq if position.incarnation else first_seq - 1) > known.events
        )

    def skip(self, key: ProducerKey, cause: str) -> None:
        """Record that events of a producer were passed and not returned. Its next frame then has a gap."""
        state = self._offset.producers.get(key) or ProducerState(producer_of(key))
        self._offset.set_producer(key, replace(state, skipped=cause, is_counted=False).complete_until(0))

    def check(
        self,
        batch: Batch,
        position: ProducerPosition | None,
        signer: str,
        *,
        is_repeated: bool = False,
        has_overtaken: bool = False,
        complete_until_ns: int = 0,
    ) -> Batch:
        """Return a new batch or a report with its findings. Call it before its numbers are in the offset.

        :param signer: the name of its sender
        :param is_repeated: whether an earlier run of the reader has read it, and has not finished it
        :param has_overtaken: whether it has overtaken earlier frames on a link, which will follow
        :param complete_until_ns: the result of `stop_until_ns`
        """
        offset = self._offset
        progress = self._settings.progress
        key = producer_key(batch.route.addr.tag, batch.producer)
        before = offset.producers.get(key, UNREAD)
        # Any node of a group may continue its producer, so that does not end with one writer.
        group = group_of(batch.seed)
        writer = b"" if group else batch.sender
        member = member_key(group, batch.sender) if group else NO_MEMBER

        # 1. A report without a position, or a repeated one, shows only who signs for the producer.
        if not batch.count and (position is None or batch.hlc <= before.hlc):
            self._record_signer(key, batch, ProducerState(writer, name=signer, member=member))
            return batch

        # 2. Find the place of the frame, and open or fill a gap.
        previous = batch.incarnation, batch.first_seq - 1
        if position is not None and position.incarnation:
            previous = position.incarnation, position.seq
        frame = _Frame(batch, position, previous, before, is_repeated, has_overtaken)
        place = frame.place()
        gaps = before.gaps
        if place != "next":
            batch, gaps = self._advance(frame) if place == "ahead" else self._fill(frame)
            if progress and (gaps or before.gaps) and _is_awaited(gaps) != _is_awaited(before.gaps):
                batch = batch.with_findings(is_missing=_is_awaited(gaps))
        findings = batch.findings

        # 3. Without progress, only a saved offset needs a state. Callers of the HTTP API can be many, so
        # their sequence numbers suffice until they have a gap.
        if not (
            progress or (self._settings.lasting and (position is not None or before.hlc or findings.missed))
        ):
            if before.skipped:
                del offset.producers[key]
            return batch

        # 4. Record the state after the frame. Only the newest frame moves it forward.
        missing = min(before.missing + findings.missed - findings.recovered, EVENTS_MAX)
        may_repeat = findings.may_repeat
        if place in ("in_gap", "behind"):
            after = replace(before, gaps=gaps, missing=missing, member=member)
        else:
            last, events, is_restored = _position_after(frame)
            may_repeat |= is_restored and batch.count > 0
            is_stopped = progress and not (batch.count or complete_until_ns) and has_stopped(batch.meta)
            after = ProducerState(
                writer,
                *last,
                batch.hlc,
                batch.stored_ns,
                gaps,
                name=signer,
                replayed_ns=NEVER if is_stopped else None,
                events=events,
                may_repeat=is_restored,
                is_counted=True,
                missing=missing,
                home_ns=batch.home_ns,
                member=member,
                compared_ns=(complete_until_ns,) if complete_until_ns and writer else (),
            )
            if writer in self._absent.confirmed:
                batch, after = self._absent.apply_confirmation(batch, after)

        # 5. Add the gaps that no position shows: possible repeats, and the end of the node that it replaces.
        is_first = batch.count > 0 and not before.events and batch.producer == writer
        if progress and (may_repeat or is_first):
            repeats = _repeats(batch) if may_repeat else ()
            inherited = self._absent.inherited_gap(batch, signer) if is_first else ()
            findings = replace(findings, gaps=(*findings.gaps, *repeats, *inherited))
        offset.set_producer(key, after)
        return replace(batch, findings=replace(findings, states=(before, after)))

    def check_next(
        self, key: ProducerKey, batch: Batch, signer: str, earlier_events: int
    ) -> tuple[ProducerState, ProducerState] | None:
        """Like `check`, for a batch of a node whose position is the event before it. Return its `states`.

        Return None, and change nothing, if the batch may have other findings.
        """
        producers = self._offset.producers
        before = producers.get(key, UNREAD)
        seq = batch.first_seq - 1
        events = earlier_events + seq + batch.count
        if (
            (before.incarnation, before.seq, before.events) != (batch.incarnation, seq, earlier_events + seq)
            or before.skipped
            or before.may_repeat
            or (before.gaps and any(gap.awaited_until_ns or not gap.ends for gap in before.gaps))
            or batch.sender in self._absent.confirmed
            or events > EVENTS_MAX
        ):
            return None
        after = producers[key] = ProducerState(
            batch.sender,
            batch.incarnation,
            seq + batch.count,
            batch.hlc,
            batch.stored_ns,
            before.gaps,
            name=signer,
            events=events,
            is_counted=True,
            missing=before.missing,
        )
        return before, after

    def _record_signer(self, key: ProducerKey, report: Batch, new: ProducerState) -> None:
        """Add a producer so that a retirement can end it, or update the group member that signs for it."""
        if (known := self._offset.producers.get(key)) is not None:
            # A newer report shows that it has run again since it stopped.
            until_ns = 0 if report.hlc > known.hlc else known.complete_until_ns
            new = replace(known, member=new.member).complete_until(until_ns)
        if self._settings.progress and new != known:
            self._offset.set_producer(key, new)

    def _lacks_previous(self, frame: _Frame) -> bool:
        """Return whether the producer has an event before the frame, and the offset does not."""
        batch = frame.batch
        run, seq = frame.previous
        source = source_key(batch.route.addr.tag, run_key(batch.producer, run))
        return bool(seq) and not (batch.seen or self._offset.has(source, seq, seq))

    def _fill(self, frame: _Frame) -> tuple[Batch, _Gaps]:
        """For a frame that is `in_gap` or `behind`: return its batch, and the gaps that remain open."""
        batch = frame.batch
        gaps = frame.before.gaps
        index = frame.enclosing_gap()
        # Only lost events were counted as missed, and the earlier run has counted a repeated batch.
        if not frame.is_repeated and (index is None or gaps[index].cause == "lost"):
            batch = batch.with_findings(recovered=min(batch.count - batch.seen, frame.before.missing))
        if index is None:
            return batch, gaps
        # The frame closes the ranges whose ends it has. The event before it may be the end of a new one.
        gap = gaps[index]
        numbers = range(batch.first_seq, batch.last_seq + 1)
        ends = [(run, seq) for run, seq in gap.ends if run != batch.incarnation or seq not in numbers]
        if self._lacks_previous(frame) and not any(frame.previous in other.ends for other in gaps):
            ends.append(frame.previous)
        kept = (replace(gap, ends=tuple(ends)),) if 0 < len(ends) <= ENDS_MAX else ()
        if not ends:
            batch = batch.with_findings(
                gaps=(Gap(gap.cause, None, gap.until_ns, id=gap.hlc, is_filled=True),)
            )
            if gap.awaited_until_ns:
                # The wait ends only with the next frame, because these events would otherwise be late.
                kept = (replace(gap, hlc=NO_STAMP, ends=(), awaited_until_ns=1),)
        return batch, (*gaps[:index], *kept, *gaps[index + 1 :])

    def _advance(self, frame: _Frame) -> tuple[Batch, _Gaps]:
        """For a frame that is `ahead`: return its batch, and the open gaps, which may include a new one."""
        batch = frame.batch
        before = frame.before
        # A frame that is out of its order in the stream does not show that the time for a refill is over.
        now_ns = 0 if frame.has_overtaken or batch.is_refilled else batch.home_ns or batch.stored_ns
        gaps = tuple(
            replace(gap, awaited_until_ns=0) if 0 < gap.awaited_until_ns < now_ns else gap
            for gap in before.gaps
            if gap.ends
        )
        # After a crash, the broker can have more than the producer's disk. Its position then goes back.
        run, seq = frame.previous
        is_lacking = not (run == before.incarnation and seq <= before.seq) and self._lacks_previous(frame)
        missed = self._count_missed(frame) if is_lacking else 0
        # Without a position, a run can begin with any number.
        is_lacking = is_lacking and (frame.position is not None or missed > 0)
        if (gap := self._new_gap(frame, missed, is_lacking=is_lacking)) is None:
            return batch, gaps
        batch = batch.with_findings(missed=missed, gaps=(Gap(gap.cause, None, gap.until_ns, id=gap.hlc),))
        return batch, (*gaps[1 - GAPS_MAX :], gap) if gap.ends else gaps

    def _count_missed(self, frame: _Frame) -> int:
        """Return the number of events between the reader's last one and the frame, or 0 if it has none."""
        before = frame.before
        run, seq = frame.previous
        seen = self._offset.sources.get(
            source_key(frame.batch.route.addr.tag, run_key(frame.batch.producer, run))
        )
        highest = 0 if seen is None or seen.is_skipped else seen.last
        if before.is_counted and before.incarnation == run:
            highest = max(highest, before.seq)
        events = 0
        if highest:
            events = seq - highest
        elif before.is_counted and frame.position is not None:
            events = frame.position.earlier_events + seq - before.events
        # A writer chooses its numbers, and the sum of all gaps must fit into the 64 bits of a checkpoint.
        return min(max(0, events), SEQ_GAP_MAX)

    def _new_gap(self, frame: _Frame, missed: int, *, is_lacking: bool) -> UnfilledGap | None:
        """Return the gap before a frame that is `ahead`. One without `ends` can never be filled."""
        offset = self._offset
        batch = frame.batch
        position = frame.position
        before = frame.before
        if position is not None and position.incarnation == NO_INCARNATION and self._had_outbox(frame):
            # What was lost with the outbox is from before this run, which can be long before its first event.
            until_ns = signed_ns(batch)
            return UnfilledGap(batch.hlc, "lost", min(position.time_ns or until_ns, until_ns), ())
        if not (is_lacking or before.skipped):
            return None
        until_ns = signed_ns(batch)
        if position is not None:
            until_ns = min(position.time_ns, until_ns + CLOCK_SKEW_NS)
        if before.skipped:
            return UnfilledGap(batch.hlc, before.skipped, until_ns, ())
        # The events precede the reader's start, unless something shows that it should have got them.
        state = self._route_state(batch.route.address)
        runs = offset.runs_of(producer_key(batch.route.addr.tag, batch.producer))
        is_lost = bool(
            before.hlc
            or missed
            or offset.unclaimed.get(batch.route.address)
            or (state is not None and state.is_incomplete)
            or 0 < offset.began_ns < until_ns
            or (not self._settings.progress and runs.keys() - {batch.source})
        )
        cause = "lost" if is_lost else "before_start"
        if not (is_lost or frame.has_overtaken):
            return UnfilledGap(batch.hlc, cause, until_ns, () if offset.since_ns else (frame.previous,))
        # Results wait if the last missing event can still arrive: if it was stored after all that has
        # expired, and after the reader's start.
        gone_ns = max(offset.since_ns or 0, 0 if state is None else state.expired_ns)
        stored_ns = max(before.stored_ns, 0 if position is None else until_ns - CLOCK_SKEW_NS)
        is_awaited = frame.has_overtaken or (batch.seq and (not gone_ns or gone_ns < stored_ns))
        awaited_ns = batch.first_stored_ns + REFILL_NS if is_awaited else 0
        since_hlc = max(
            (seen.last_hlc for seen in runs.values() if seen.ranges and before.hlc), default=NO_STAMP
        )
        return UnfilledGap(batch.hlc, cause, until_ns, (frame.previous,), awaited_ns, since_hlc)

    def _had_outbox(self, frame: _Frame) -> bool:
        """Return whether a node that knows of no earlier events has lost an outbox, and what waited in it."""
        batch = frame.batch
        before = frame.before
        if (
            batch.producer != batch.sender
            or batch.hlc < before.hlc
            or batch.incarnation == before.incarnation
        ):
            return False
        source = source_key(batch.route.addr.tag, run_key(batch.producer, before.incarnation))
        seen = self._offset.sources.get(source)
        return seen is not None and stamp_ms(before.hlc) - stamp_ms(seen.first_hlc) > SYNCED_MS


def _is_awaited(gaps: _Gaps) -> bool:
    return any(gap.awaited_until_ns for gap in gaps)


def _position_after(frame: _Frame) -> tuple[tuple[bytes, int], int, bool]:
    """Return the producer's last event, its events in all runs, and `ProducerState.may_repeat`."""
    batch = frame.batch
    position = frame.position
    run, seq = last = frame.previous
    events = 0 if position is None else position.earlier_events + seq
    # A newer frame with fewer events before it comes from a disk that was restored.
    may_repeat = frame.before.may_repeat or (events < frame.before.events and batch.hlc > frame.before.hlc)
    if batch.count:
        last = batch.incarnation, batch.last_seq
        events += last[1] - (seq if run == batch.incarnation else 0)
        may_repeat = may_repeat and position is not None and position.is_unchecked
    return last, min(max(0, events), EVENTS_MAX), may_repeat


def _repeats(batch: Batch) -> Iterator[Gap]:
    """Yield the gaps of a batch that may repeat events or follow lost ones, as after a restore."""
    yield Gap("repeat", None, signed_ns(batch))
    with contextlib.suppress(DecodeError):
        *_, first_ns, last_ns = batch_times(batch.meta)
        yield Gap("repeat", first_ns, min(last_ns, signed_ns(batch) + CLOCK_SKEW_NS))
