"""`AbsentWriters`: writes progress reports on behalf of the writers from which a reader gets no frame.

A graph keeps its windows open until each producer has passed them. Suppose that the node `kiln` loses its
disk, and a **successor** gets its name. The old producer never reports again, so the voters store its
**retirement**. The reader turns that into a report, which closes the windows and marks what the old node may
not have sent. If the successor replays its sources, another report limits that gap.

A writer is also absent if all its entries have expired unread. This module uses no network and no clock.
"""

from collections.abc import Container, Iterable, Iterator
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace

from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import ProducerKey, producer_key, producer_of, tags_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.producer_state import UNREAD, ProducerState
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, ProducerId
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.position import CLOCK_SKEW_NS, NO_INCARNATION
from meshfold_mesh.member.enrolment.enrolment import Predecessors
from meshfold_mesh.protocol.retirements import RETIREMENTS, WHOLE_SITE
from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.protocol.supersessions import ALL_TIMES, NEVER
from meshfold_native import ANY_PRODUCER, ROUTE_WRITERS, Gap, Report, replayed_since
from meshfold_security.stamps import first_stamp, stamp_end_ns, stamp_ns

__all__ = ("AbsentWriters", "empty_report", "signed_ns")

SUCCESSORS_MAX: Final = 4096
#: For this long after a node has replaced another, its own readers expect it to continue that one.
CONTINUE_NS: Final = 600 * 10**9


def empty_report(route: Route[Any], sender: bytes, producer: bytes, seq: int, stored_ns: int) -> Batch:
    """Return a progress report that takes the place of an entry which the stream no longer has."""
    report = Batch(seq, route, sender, producer, NO_INCARNATION, 1, 0, PROGRESS_SCHEMA, b"", b"")
    return replace(report, hlc=first_stamp(stored_ns // 10**6), stored_ns=stored_ns)


def signed_ns(batch: Batch) -> int:
    """Return by when a batch was signed. Its storage limits that time, because its writer's clock may err."""
    return min(stamp_end_ns(batch.hlc), batch.stored_ns + CLOCK_SKEW_NS)


def _retirement_report(state: ProducerState, time_ns: int) -> bytes:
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
    return state.complete_until(NEVER) if producer == state.writer or state.complete_until_ns else state


class AbsentWriters:
    """The absent writers of one reader.

    :param predecessors: the nodes that this one replaces, if its outboxes are read
    """

    def __init__(self, offset: ReaderOffset, predecessors: Predecessors | None) -> None:
        self._offset = offset
        self._predecessors = predecessors
        #: The retired nodes of which an operator had confirmed, when the reader began, that they have no
        #: unsent events. A replay needs that before it gets to their retirements.
        self.confirmed = frozenset[bytes]()
        #: the producers whose predecessors were looked up, which takes a pass over those of the route
        self._successors: set[ProducerKey] = set()

    def begin(self, confirmed: Iterable[bytes]) -> None:
        """Record the confirmations in the response that created a JetStream consumer."""
        self.confirmed = frozenset(confirmed)

    def apply_confirmation(self, batch: Batch, state: ProducerState) -> tuple[Batch, ProducerState]:
        """Return a batch of a `confirmed` writer, and the state after it, so that its end leaves no gap."""
        if state.complete_until_ns:
            # After this report, its silence would otherwise be a gap once it outlasts its `offline_max`.
            batch = replace(batch, meta=Report().stopped().encode())
        return batch, _confirmed(state, batch.producer)

    def retire(self, batch: Batch) -> Batch:
        """Turn the voters' entry about retirements into reports that end the producers of those writers.

        :raises FrameRejected: if the entry is malformed
        """
        retirements = RETIREMENTS.decode_untrusted(batch.meta)
        times_ns = retirements.times_ns
        tasks = {group: set(producers) for group, producers in retirements.continued.items()}
        tag = batch.route.addr.tag
        # Their open windows would close before this node has read the rest again. See `retire_predecessors`.
        own = self._predecessors
        continued = own.tags if own and batch.stored_ns < own.replaced_ms * 10**6 + CONTINUE_NS else ()
        reports: dict[bytes, bytes] = {}
        for key, state in self._offset.producers_of(tag).items():
            producer = producer_of(key)
            group, signer = tags_of(state.member)
            if time_ns := times_ns.get(WHOLE_SITE) or times_ns.get(state.writer):
                retired = replace(state, retired_ns=time_ns)
                if state.writer in retirements.confirmed:
                    retired = _confirmed(retired, producer)
                elif WHOLE_SITE in times_ns and not state.retired_ns:
                    # The link may have lacked later entries.
                    retired = retired.complete_until(0)
                if retired != state:
                    self._offset.set_producer(key, retired)
                if producer not in continued:
                    reports[producer] = _retirement_report(retired, time_ns)
            elif signer in times_ns and group in tasks and producer not in tasks[group]:
                # No task of its group has this producer any more. Until now, another node could continue it.
                reports[producer] = _retirement_report(state, batch.stored_ns)
        # The offset may have evicted some of so many producers, and a stage may have merged their gaps.
        time_ns = max(times_ns.values()) if len(reports) > ROUTE_WRITERS else 0
        if time_ns and not self._has_writer_left(tag, reports, continued, time_ns):
            reports[ANY_PRODUCER] = Report().retired(time_ns).encode()
        return replace(batch, meta=b"").with_findings(reports=tuple(reports.items()))

    def _has_writer_left(
        self, tag: bytes, retired: Container[bytes], continued: Container[bytes], time_ns: int
    ) -> bool:
        """Return whether a route has a producer that is neither retired, nor a predecessor of such a one."""
        states = {producer_of(key): state for key, state in self._offset.producers_of(tag).items()}
        names = {state.name for producer, state in states.items() if producer in retired}
        for producer, state in states.items():
            is_predecessor = (
                state.name in names and 0 < state.stored_ns <= time_ns and producer not in continued
            )
            # Another node may continue the producer of a group, which has no `writer`.
            if state.name and producer not in retired and not (is_predecessor and state.writer):
                return True
        return False

    def retire_predecessors(self, report: Batch) -> Batch:
        """End the nodes that this one replaces, once a report of its clock shows that it has caught up."""
        for tag in self._predecessors.tags if self._predecessors else ():
            key = producer_key(report.route.addr.tag, tag)
            if (state := self._offset.producers.get(key, UNREAD)).retired_ns:
                self._offset.set_producer(key, replace(state, retired_ns=0))
                ended = tag, _retirement_report(state, state.retired_ns)
                report = report.with_findings(reports=(*report.findings.reports, ended))
        return report

    def apply_replay(self, report: Batch, signer: str, producer_id: ProducerId | None) -> Batch:
        """If a successor reports that it replays, repeat that for the same producer of its predecessors."""
        key = producer_key(report.route.addr.tag, report.producer)
        if key in self._successors or (since_ns := replayed_since(report.meta)) is None:
            return report
        if len(self._successors) >= SUCCESSORS_MAX:
            self._successors.clear()
        self._successors.add(key)
        reports = list(report.findings.reports)
        for other, state in self._offset.producers_of(report.route.addr.tag).items():
            if state.name == signer and state.writer not in (b"", report.sender):
                producer = state.writer if producer_id is None else producer_id.producer(state.writer)
                if producer == producer_of(other):
                    self._offset.set_producer(other, replace(state, replayed_ns=since_ns))
                    reports.append((producer, Report().replayed(since_ns).encode()))
        return report.with_findings(reports=tuple(reports))

    def inherited_gap(self, batch: Batch, signer: str) -> Iterator[Gap]:
        """Yield the gap of a predecessor for the first events of its successor, whose name is `signer`.

        A stage applies the gaps of a writer only to that writer. So it would not taint the states that the
        successor continues, nor the keys whose only earlier events were lost.
        """
        earlier = (
            state
            for key, state in self._offset.producers_of(batch.route.addr.tag).items()
            if state.name == signer
            and producer_of(key) == state.writer != batch.sender
            and state.hlc < batch.hlc
        )
        last = max(earlier, key=attrgetter("hlc"), default=UNREAD)
        # The voters may store the retirement after these events.
        until_ns = last.retired_ns or signed_ns(batch)
        if last.events and last.replayed_ns is None and until_ns > last.complete_until_ns:
            since_ns = min(stamp_ns(last.hlc), last.stored_ns)
            yield Gap("retired", since_ns, max(since_ns, until_ns))

    def expired(self, route: Route[Any], state: RouteState, own_tag: bytes) -> Iterator[Batch]:
        """Yield a report in place of the last entry of each writer whose entries have all expired unread.

        Pass each to `add_expired` when it is returned, so that no earlier checkpoint covers it.
        """
        offset = self._offset
        passed = offset.passed.get(route.address)
        has_missed = route.address in offset.unclaimed or (
            passed is not None and passed.events < state.expired_events
        )
        for writer in state.expired_writers:
            known = offset.producers.get(producer_key(route.addr.tag, writer.producer), UNREAD)
            time_ns = writer.last.time_ns
            report = empty_report(route, writer.tag, writer.producer, writer.last.seq, time_ns)
            if writer.tag == own_tag or known.stored_ns >= time_ns or offset.has_passed(report):
                continue
            if has_missed or not known.hlc:
                report = report.with_findings(
                    gaps=(Gap("lost" if has_missed else "before_start", None, time_ns),)
                )
            if writer.offline_max_ns is not None and not known.hlc:
                report = replace(report, meta=Report().waits(writer.offline_max_ns).backlog(0).encode())
            yield report

    def add_expired(self, report: Batch) -> Batch:
        """Add a report of `expired` to the offset, and return it."""
        key = producer_key(report.route.addr.tag, report.producer)
        before = self._offset.producers.get(key, UNREAD)
        after = replace(before, writer=report.sender, stored_ns=report.stored_ns).complete_until(0)
        self._offset.set_producer(key, after)
        return report.with_findings(states=(before, after))
