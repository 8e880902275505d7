"""Finds the first event for a reader that starts at a position which the broker cannot find."""

import contextlib
from typing import Literal

from msgspec.structs import replace

from meshfold_core.errors import DecodeError
from meshfold_core.model.clocks import SystemClock
from meshfold_mesh.base.producer_keys import ProducerKey, producer_key
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.options import ReadOptions
from meshfold_mesh.durable.reading.log_reader import LogReader
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_native import Gap, batch_times

__all__ = ("Seeker", "has_passed")


def has_passed(time_ns: int, log_reader: LogReader, *, is_online: bool) -> bool:
    """Return whether a reader that starts at an event time stops skipping earlier events.

    From then on, a late upload is an event like any other, as it is for a consumer.

    :param is_online: whether the broker is reachable. Without it, there may be further stored events
    """
    return log_reader.caught_up and is_online and time_ns <= SystemClock.wall_ns()


class Seeker:
    """One search for the `last` event or for a sequence number."""

    def __init__(self, since: Literal["last"] | int) -> None:
        self._since: Literal["last"] | int = since
        #: the batch with the first event, and the entry before it.
        #: The earlier events of the batch count as seen
        self.start: tuple[Batch, StreamOffset] | None = None
        #: the highest time of each producer's skipped events
        self._skipped_ns: dict[ProducerKey, int] = {}

    @classmethod
    def of(cls, options: ReadOptions) -> Seeker | None:
        """Return the search for `since`, or None if the broker finds that place by itself."""
        if options.position.kind == "seq":
            return cls(options.position.value)
        return cls("last") if options.position.kind == "last" else None

    async def poll(self, log_reader: LogReader) -> bool:
        """Continue reading. Return whether the search is over. It raises the errors of `LogReader.poll`."""
        since = self._since
        if since == "last" and log_reader.caught_up:
            return self._finish(log_reader)
        stream_offset = log_reader.offset.stream_offset
        batch = await log_reader.poll()
        if batch is None or batch.is_progress:
            return False
        if since == "last" or batch.last_seq >= since:
            first = batch.last_seq if since == "last" else since
            if self.start is not None:
                self._skip(self.start[0], self.start[0].count)
            batch = batch.with_findings(missed=0, recovered=0, resent=0)
            self.start = replace(batch, seen=max(batch.seen, first - batch.first_seq)), stream_offset
            return since != "last" and self._finish(log_reader)
        self._skip(batch, batch.count)
        return False

    def _skip(self, batch: Batch, count: int) -> None:
        name = producer_key(batch.route.addr.tag, batch.producer)
        with contextlib.suppress(DecodeError):
            time_ns = min(batch_times(batch.part(0, count).meta)[3], batch.stored_ns)
            self._skipped_ns[name] = max(time_ns, self._skipped_ns.get(name, time_ns))

    def _finish(self, log_reader: LogReader) -> bool:
        """Turn the skipped events into gaps."""
        if self.start is not None:
            batch, stream_offset = self.start
            if batch.seen:
                self._skip(batch, batch.seen)
            if (
                time_ns := self._skipped_ns.pop(producer_key(batch.route.addr.tag, batch.producer), None)
            ) is not None:
                self.start = (
                    batch.with_findings(gaps=(*batch.findings.gaps, Gap("before_start", None, time_ns))),
                    stream_offset,
                )
        for name in self._skipped_ns:
            log_reader.deduplicator.gaps.skip(name, "before_start")
        return True
