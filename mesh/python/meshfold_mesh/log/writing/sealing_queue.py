"""The events of a durable route that wait in memory until they are encrypted for its outbox.

Invariant: every offered event is encrypted, pending, or counted as lost. Each loss is raised as an error
once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from meshfold_core.errors import QueueFull, TooLarge
from meshfold_core.graph import Graph
from meshfold_core.model.policy import FlowPolicy
from meshfold_mesh.log.disk.write_ahead_log import Row
from meshfold_mesh.log.durable_log import DurableLog
from meshfold_mesh.log.entry import EntryHeader
from meshfold_mesh.log.writing.writer import RouteWriter
from meshfold_native import EdgeCounters

__all__ = ("TAP_EVENTS_MAX", "SealingQueue")

FRAME_EVENTS_MAX: Final = 4096
FRAME_BYTES_MAX: Final = 600 * 1024
#: Events that wait in memory for the disk. Beyond that `publish` raises or waits.
TAP_EVENTS_MAX: Final = 262_144


class SealingQueue:
    """The tap of one durable route.

    :param writer: has the outbox of the encrypted batches
    :param on_ready: called in the publisher's thread when the queue is no longer empty
    """

    def __init__(
        self,
        graph: Graph,
        log: DurableLog,
        writer: RouteWriter,
        envelope: EntryHeader,
        flow: FlowPolicy,
        on_ready: Callable[[], None],
    ) -> None:
        self._log = log
        self._writer = writer
        self._route = writer.route
        self._envelope = envelope
        self._published = graph.flow.published
        self._before_seq = self._published(self._route)
        self.tap = graph.links.tap(
            self._route, capacity=TAP_EVENTS_MAX, flow=flow, own=True, on_ready=on_ready
        )
        #: the last event that was encrypted, and the last one that somebody has waited for
        self.sealed_seq = 0
        self.awaited_seq = 0
        self.too_large = 0
        #: lost events that `raise_for_lost` has reported
        self._reported = 0
        self._final: EdgeCounters | None = None

    def last_seq(self) -> int:
        """The last event that was published since this queue was created, or 0 if there is none."""
        seq = self._published(self._route)
        return seq if seq > self._before_seq else 0

    def seal(self, events_max: int, stamp: int, rows: list[Row], *, as_draft: bool) -> int:
        """Encrypt the next batch as `DurableLog.seal` does, and add it to `rows`.

        Return the number of events that were taken.
        """
        batch = self.tap.drain(min(events_max, FRAME_EVENTS_MAX), FRAME_BYTES_MAX)
        if batch is None:
            return 0
        self.sealed_seq = batch.last_seq
        writer = self._writer
        try:
            frames = self._log.seal(
                self._route, batch, stamp, self._envelope, as_draft=as_draft, link=writer.outbox.link
            )
            rows.append(writer.outbox.add(frames, batch.count, stamp >> 16))
            writer.outbox.stamp = stamp
        except TooLarge:
            self.too_large += batch.count
        return batch.count

    def raise_for_lost(self) -> None:
        """Check that no events were lost since the last call.

        :raises QueueFull: if some were
        """
        if lost := self.too_large + sum(self.counters().dropped.values()) - self._reported:
            self._reported += lost
            what = f"{lost} events of {self._route.text} were dropped before they were stored"
            raise QueueFull(
                what,
                fix="see the `counters` of the publisher for the reasons",
                route=self._route.text,
                capacity=TAP_EVENTS_MAX,
            )

    def counters(self) -> EdgeCounters:
        """The events that were offered, taken and dropped, and those that wait."""
        return self._final or self.tap.counters()

    def close(self) -> int:
        """Close the tap. Return the number of events that are not on disk, and count them as dropped."""
        last = self.tap.counters()
        self.tap.close()
        lost = last.pending + sum(row.events for row in self._writer.staged)
        dropped = {**last.dropped, "closed": lost} if lost else last.dropped
        self._final = EdgeCounters(last.offered, last.delivered + last.pending - lost, dropped)
        return lost
