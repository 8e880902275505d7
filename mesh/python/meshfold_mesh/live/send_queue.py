"""The queue of a shared route's unsent events, and its send progress.

Invariant: every offered event is sent, dropped or pending, even after `close`. While the queue is suspended,
it has no tap, and each event counts as sent.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from meshfold_core.graph import Graph
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.model.route import Route
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.protocol.live import RECENT_FRAMES_MAX, LiveStart
from meshfold_mesh.protocol.records import SHORT_TEXT_MAX, Tally
from meshfold_native import EdgeCounters

__all__ = ("TAP_EVENTS_MAX", "SendQueue")

#: Capacity of the tap while events cannot be sent. Beyond it, the oldest events are dropped and counted.
TAP_EVENTS_MAX = 65_536


class SendQueue:
    """The tap of one outgoing bridge.

    :param on_ready: called in the publisher's thread when the queue is no longer empty
    """

    def __init__(
        self,
        graph: Graph,
        clock: HybridClock,
        route: Route[Any],
        flow: FlowPolicy,
        on_ready: Callable[[], None],
    ) -> None:
        self._graph = graph
        self._clock = clock
        self._route = route
        self._notify = on_ready
        #: the first number that was offered to readers, and when the first events left the tap
        self._first_seq = 0
        self._first_ms: int | None = None
        #: the first number and the time of the newest frames
        self._recent: deque[tuple[int, int]] = deque(maxlen=RECENT_FRAMES_MAX)
        self._sent_seq = 0
        self._progress_ns = clock.mono_ns()
        #: whether readers limit the route now
        self.limited = False
        self._final: EdgeCounters | None = None
        self._open_tap = partial(
            graph.links.tap, route, capacity=TAP_EVENTS_MAX, flow=flow, own=True, on_ready=self._on_ready
        )
        self.tap = self._open_tap()
        self.is_suspended = False
        #: the events that were published before this queue was created, and those since then without the tap
        self._before_seq = graph.flow.published(route)
        self._passed = 0
        #: Events below this sequence number were sent, or were published before this queue was created.
        self.next_seq = self._before_seq + 1

    def suspend(self) -> None:
        """Close the tap, because nobody reads the route. Only before the first `take`."""
        pending = self.tap.pending
        self.tap.close()
        self.is_suspended = True
        self.record_passed(pending)

    def record_passed(self, events: int) -> None:
        """Record the time of the last events that were published while it is suspended."""
        self._pass(self._graph.flow.published(self._route))
        if events:
            self._recent.append((self.next_seq - events, self._clock.mono_ns()))

    def _pass(self, last_seq: int) -> None:
        self._passed = last_seq - self._before_seq
        self.next_seq = last_seq + 1
        if self._passed:
            self._sent_seq = last_seq
        if self._passed and not self._first_seq:
            self._first_seq = self._before_seq + 1
            self._first_ms = self._clock.mono_ms()

    def resume(self) -> None:
        """Queue the events that are published from now on."""
        self.tap = self._open_tap()
        self.is_suspended = False
        published = partial(self._graph.flow.published, self._route)
        while True:
            last_seq = published()
            offered = self.tap.counters().offered
            # Another thread may publish.
            if last_seq == published():
                return self._pass(last_seq - offered)

    def _on_ready(self) -> None:
        self._notify()
        self._progress_ns = self._clock.mono_ns()

    def take(self, events: int, size_bytes: int) -> Any:
        """Return the next batch within these limits. Return None if nothing waits, or a limit is 0."""
        self.limited = not (events and size_bytes)
        batch = None if self.limited else self.tap.drain(events, size_bytes)
        if batch is not None and not self._first_seq:
            self._first_seq = batch.first_seq - self.tap.counters().dropped.get("overflow_oldest", 0)
            self._first_ms = self._clock.mono_ms()
        return batch

    def done(self, last_seq: int, *, sent: bool) -> None:
        """Record that the batch from `take` was sent or dropped."""
        if sent:
            self._progress_ns = self._clock.mono_ns()
            self._recent.append((self.next_seq, self._progress_ns))
        self._sent_seq = last_seq
        self.next_seq = last_seq + 1

    def beginning(self) -> LiveStart | None:
        """Return the first sequence number that was offered to readers, and its age in milliseconds."""
        if self._first_ms is None:
            return None
        return LiveStart(self._first_seq, self._clock.mono_ms() - self._first_ms)

    def recent_frames(self) -> tuple[LiveStart, ...]:
        """Return the first sequence numbers of the newest frames, with their ages in milliseconds."""
        now_ns = self._clock.mono_ns()
        return tuple(LiveStart(seq, (now_ns - sent_ns) // 1_000_000) for seq, sent_ns in self._recent)

    def stalled_s(self) -> float:
        """Return the seconds since the last send, or 0 if no event is pending or readers apply
        backpressure.
        """
        waits = self.tap.pending and not self.limited
        return (self._clock.mono_ns() - self._progress_ns) / 1e9 if waits else 0.0

    def tally(self, generation: int, frame_ctr: int, *, held: bool) -> Tally:
        """The counters for a heartbeat. They are consistent, because nothing is awaited here."""
        published = self._graph.flow.published(self._route)
        if self.is_suspended:
            self._pass(published)
        counters = self.counters()
        return Tally(
            address=self._route.addr.text,
            schema_id=self._route.schema.id,
            schema_name=self._route.schema.name[:SHORT_TEXT_MAX],
            published=published,
            first_seq=self._first_seq,
            offered=counters.offered,
            # Otherwise readers would count the frames that are about to be resent as lost.
            sent_seq=0 if held else self._sent_seq,
            pending=counters.pending,
            dropped=dict(counters.dropped),
            generation=generation,
            frame_ctr=frame_ctr,
        )

    def counters(self) -> EdgeCounters:
        """The events that were offered, taken and dropped, and those that wait."""
        if self._final is not None:
            return self._final
        if self.is_suspended:
            passed = self._graph.flow.published(self._route) - self._before_seq
            return EdgeCounters(passed, passed, {})
        own = self.tap.counters()
        offered = own.offered + self._passed
        return EdgeCounters(
            offered, own.delivered + self._passed, own.dropped, own.pending, replayed=own.replayed
        )

    def close(self) -> None:
        """Close the tap. Events that still wait are counted as dropped, for the last heartbeat."""
        if self.is_suspended:
            self.record_passed(0)
        last = self.counters()
        self.tap.close()
        self.is_suspended = False
        lost = {"closed": last.pending} if last.pending else {}
        self._final = EdgeCounters(
            last.offered, last.delivered, {**last.dropped, **lost}, replayed=last.replayed
        )
