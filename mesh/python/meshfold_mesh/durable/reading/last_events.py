"""Finds the gaps in a route of another site that no position reveals, because no frame follows them.

A route statement says when the last events of silent writers were stored, and which events the store has
lost. They have preceded the statement, so a reader whose last frame of that writer is older lacks them.

This module uses no network and no clock.
"""

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from meshfold_mesh.base.producer_keys import producer_key, producer_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.producer_state import ProducerState
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.position import CLOCK_SKEW_NS
from meshfold_mesh.durable.reading.absent_writers import empty_report
from meshfold_mesh.protocol.route_statements import ROUTE_STATEMENT, LastEvents
from meshfold_native import Gap, Report
from meshfold_security.stamps import stamp_ns

__all__ = ("report_of_statement",)

#: The producer under which an offset records the events that were compared.
_PRODUCER: Final = b"\xffwriters"
#: A frame is usually stored within this time after it was signed.
STORED_WITHIN_NS: Final = 10**9


def report_of_statement(offset: ReaderOffset, batch: Batch) -> Batch | None:
    """Return a report with the gaps that the statement in a batch reveals, or None if there are none.

    :raises FrameRejected: if the statement is malformed
    """
    writers = ROUTE_STATEMENT.decode_untrusted(batch.meta).writers
    tag = batch.route.addr.tag
    before = offset.producers.get(producer_key(tag, _PRODUCER), ProducerState())
    after = ProducerState(compared_ns=tuple(last.until_ns for last in writers))
    if after == before:
        return None
    states = {producer_of(name): state for name, state in offset.producers_of(tag).items()}
    reports = tuple(
        report
        for last in writers
        if last.until_ns not in before.compared_ns
        for report in _reports(offset, tag, last, states, batch.stored_ns)
    )
    offset.set_producer(producer_key(tag, _PRODUCER), after)
    report = empty_report(batch.route, _PRODUCER, _PRODUCER, batch.seq, batch.stored_ns)
    report = replace(report, home_ns=batch.home_ns).with_findings(reports=reports, states=(before, after))
    return report if reports else None


def _reports(
    offset: ReaderOffset, tag: bytes, last: LastEvents, states: dict[bytes, ProducerState], stored_ns: int
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the reports about one writer, each with its producer.

    A producer that results will wait for is added to the offset, so that a retirement ends the wait.
    """
    known = {name: own for name, own in states.items() if own.stored_ns and own.writer in (last.writer, b"")}
    signed_ns = max((stamp_ns(own.hlc) for own in known.values()), default=0)
    times_ns = (own.home_ns or own.stored_ns for own in known.values())
    # The timestamp of a frame also counts, because the clock of this site limits those times.
    read_ns = max(offset.since_ns or 0, signed_ns + STORED_WITHIN_NS, *times_ns)
    if last.until_ns <= read_ns or (known and last.is_refillable):
        return
    until_ns = min(last.until_ns, stored_ns + CLOCK_SKEW_NS)
    is_lost = bool(known) or last.lost_since_ns is not None or 0 < offset.began_ns < until_ns
    if is_lost and last.is_appender:
        since_ns = min(until_ns, max(last.lost_since_ns or 0, signed_ns, offset.since_ns or 0))
        stamped = Gap("lost", since_ns or None, until_ns, scope="all", id=until_ns + 1)
        yield last.writer, Report().gap(stamped).encode()
    for producer in dict.fromkeys((*known, *last.producers)):
        gap = Gap("lost" if is_lost else "before_start", None, until_ns, id=until_ns)
        yield producer, Report().gap(gap).encode()
        if last.offline_max_ns is not None and not known:
            if producer not in states:
                offset.set_producer(
                    producer_key(tag, producer), ProducerState(producer if producer == last.writer else b"")
                )
            yield producer, Report().waits(last.offline_max_ns).backlog(0).encode()
