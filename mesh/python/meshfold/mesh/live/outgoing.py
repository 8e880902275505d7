"""`OutgoingBridge`: publishes a route of the local graph to the mesh, one batch of events in each sealed frame.

The engine does the work for each event; this file runs once for each frame. A single event is sent at once. For 1 ms after
a frame, while that is on its way, further events are collected, up to 512 KiB. Signing and verifying a frame costs 0.1 ms whatever
its size, so larger frames are cheaper. `express` skips that wait.

While the events of a route come one at a time, and are published in the node's event loop, each is sent before `publish` returns.
Otherwise the publisher first finishes its step of the loop, so that a burst becomes one frame.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from threading import get_ident
from typing import Any

from meshfold.core import EdgeCounters, Route, Tracing
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import TooLarge
from meshfold.core.model.policy import FlowPolicy
from meshfold.mesh.live.activity import Activity
from meshfold.mesh.live.base import Bridge
from meshfold.mesh.live.credit_receiver import CreditReceiver
from meshfold.mesh.live.sent_frames import SentFrame, SentFrames
from meshfold.mesh.member.connection import BrokerConnection
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.sealing import Sealing
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.protocol.live import Beginning
from meshfold.mesh.protocol.records import SHORT_TEXT_MAX, Checkpoint
from meshfold.mesh.rpc.write_server import WriteServer
from meshfold.security import EventFrame
from meshfold.security.seal import BatchFields

__all__ = ("OutgoingBridge",)

#: Bytes of events in one frame, each counted with 64 more: about half of the broker's limit without compression.
FRAME_BYTES_MAX = 512 * 1024
FRAME_EVENTS_MAX = 4096
#: A larger batch, which is one large event, is sent in chunks: the broker accepts 1 MiB, headers included.
INLINE_BYTES_MAX = 900 * 1024
BATCH_WINDOW_S = 0.001
#: The same for a request route that no member reads. Its frames would only delay the next answers.
UNREAD_WINDOW_S = 0.05
#: Seconds between two attempts while keys or a confirmed policy are missing, and until that is reported as a problem.
RETRY_S = 0.25
REPORT_S = 5.0
#: Frames that are sent before other work of the event loop gets its turn.
FRAMES_AT_ONCE_MAX = 4
#: Events that the tap holds while they cannot be sent. Beyond that the oldest are dropped, and counted.
TAP_EVENTS_MAX = 65_536
#: Metadata is sent for this time after a reader has asked for retained metadata. After it, the reader's heartbeats count.
META_REQUESTED_NS = 5_000_000_000


class OutgoingBridge(Bridge):
    """Publishes a route of this graph to the mesh."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        records: Records,
        scope: Scope,
        route: Route[Any],
        *,
        may_send: Callable[[Route[Any], int], bool],
        wants_metadata: Callable[[str], bool],
        prepare: Callable[[Route[Any]], Awaitable[None]],
        sent: SentFrames,
        activity: Activity,
        express: bool,
        flow: FlowPolicy,
        write_server: WriteServer | None,
    ) -> None:
        """Share a route.

        :param may_send: whether a frame may be sealed at a time, in ms
        :param wants_metadata: whether a node reads the metadata of an address without its payloads
        :param prepare: runs before the first frame
        :param sent: keeps the frames that were sent
        :param write_server: accepts write requests while the bridge is open
        """
        super().__init__(route, scope)
        self._graph = me.graph
        self._transport = connection.transport
        self._sealer = sealing.sealer
        self._clock = me.clock
        self._trust = trust
        self._connection = connection
        self._records = records
        self._wants_metadata = wants_metadata
        self._may_send = may_send
        self._prepare = prepare
        self._whole_subject = connection.subjects.route("d", route.addr)
        self._meta_subject = connection.subjects.route("m", route.addr)
        self._express = express
        #: whether nothing is sent before a live reader is known, because the route is also stored
        self.on_demand = False
        #: whether a new reader first gets the values that the route retains
        self.sends_retained = True
        self._write_server = write_server
        self._sent = sent
        self._sent_seq = 0
        self._loop_thread = 0
        #: no frame is sent before this time of the event loop
        self._next_s = 0.0
        self._timer: asyncio.Handle | None = None
        self._retry: asyncio.Handle | None = None
        #: whether the last event came alone
        self._alone = False
        # A publisher that can wait for the tap must not also be its reader. On the write plane, the answer to a request comes first.
        self._sends_in_publish = flow.overflow not in ("block", "reject") and route.addr.plane != "write"
        #: whether events wait until the readers are back after an outage
        self._held = False
        self._repeated = 0
        self._activity = activity
        self._address = route.address
        self._closing = False
        self._first_seq = 0
        #: when the first events left the tap
        self._first_ms: int | None = None
        self._frames = 0
        self._too_large = 0
        self._progress_ns = self._clock.mono_ns()
        self._tracing = Tracing(self._graph)
        propagates = flow.backpressure == "propagate"
        self._credit = (
            CreditReceiver(me, trust.book, sealing.opener, connection, records.refusals, route)
            if propagates
            else None
        )
        #: whether any reader sends credit
        self._credited = False
        #: whether readers limit the route now
        self._limited = False
        self._final: EdgeCounters | None = None
        self._tap = self._graph.links.tap(
            route, capacity=TAP_EVENTS_MAX, flow=flow, own=True, on_ready=self._on_ready
        )
        #: events below this number were sent, or published before this bridge
        self._next_seq = self._graph.flow.published(route) + 1
        self._meta_requested_ns: int | None = None
        self._start()

    def _start(self) -> None:
        if self._credit is not None:
            self._tap.tell_credit(self._credit.credit.readers)
        self._scope.defer(self._close_tap)
        self._scope.defer(self._flush)
        if self._write_server is not None:
            self._scope.defer(self._write_server.close)
        self._scope.spawn_threadsafe("starting to send", self._run)

    def _on_ready(self) -> None:
        """Called in the publisher's thread when the tap is no longer empty."""
        in_loop = get_ident() == self._loop_thread and self._state == "ready"
        if in_loop and self.on_demand:
            # Nobody waits for these events, so the store gets them first.
            self._timer = self._timer or self._scope.call_later(UNREAD_WINDOW_S, self._on_timer)
        elif in_loop and self._alone and self._sends_in_publish and self._timer is None:
            self._pump()
            self._timer = self._timer or self._scope.call_soon(self._send_burst)
        elif in_loop:
            self._scope.call_soon(self._pump)
        else:
            self._scope.call_soon_threadsafe(self._pump)
        self._progress_ns = self._clock.mono_ns()
        self._activity.changed.add(self._address)

    def _send_burst(self) -> None:
        """Send the events that followed one that seemed to be alone."""
        self._timer = None
        if self._tap.pending:
            self._on_timer()
            self._alone = False

    async def _run(self) -> None:
        self._loop_thread = get_ident()
        if self._write_server is not None:
            # Writers send their requests as soon as the route is announced.
            await self._connection.wait_for_login()
            await self._write_server.start(self._scope)
        await self._prepare(self.route)
        if self._credit is not None:
            self._scope.defer(self._credit.close)
            await self._credit.start(self._on_credit)
        self._become_ready()
        self._pump()

    def _on_credit(self) -> None:
        self._credited = self._credit is not None and len(self._credit.credit) > 0
        if self._credited:
            self._activity.credited.add(self._address)
        else:
            self._activity.credited.discard(self._address)
        self.wake()

    def wake(self) -> None:
        """Try again to send the events that wait."""
        self._scope.call_soon(self._pump)

    def hold(self) -> None:
        """Send nothing until `resume`, because the connection was lost."""
        self._held = True
        self._activity.changed.add(self._address)

    def resume(self, missing: list[SentFrame]) -> None:
        """Send again the frames that readers lack, then the events that waited."""
        self._held = False
        self._activity.changed.add(self._address)
        for frame in missing:
            self._transport.send(frame.subject, frame.data)
        self._repeated += len(missing)
        self.wake()

    def _on_timer(self) -> None:
        self._timer = None
        self._next_s = 0.0
        self._pump()

    def _try_again(self) -> None:
        """Send events that had to wait. A tap that is not empty does not report further ones."""
        self._retry = None
        self._pump()
        if self._waits_too_long():
            self._scope.report(
                "waiting", f"{self.route.text} is not sent: it waits for keys or policy from the voters"
            )
        else:
            self._scope.clear("waiting")

    def _waits_too_long(self) -> bool:
        return self._retry is not None and self._transport.connected and self.stalled_s() > REPORT_S

    def _pump(self) -> None:
        """Send the events of the tap, as far as their keys are here and the readers accept them. The rest stays pending."""
        self._activity.changed.add(self._address)
        if self._timer is not None or self._held or self._state != "ready" or self._closing:
            return
        now_s = self._loop.time()
        if now_s < self._next_s or self._transport.congested:
            self._timer = self._scope.call_at(max(self._next_s, now_s + BATCH_WINDOW_S / 2), self._on_timer)
            return
        try:
            for _ in range(FRAMES_AT_ONCE_MAX):
                if not self._send_frame():
                    return
                self._next_s = now_s + self._window_s()
                if not self._tap.pending:
                    return
        except Exception as error:  # noqa: BLE001 - `ready` raises it
            self._scope.fail("sending", error)
        else:
            self._timer = self._scope.call_at(now_s, self._on_timer)

    def _window_s(self) -> float:
        if self.on_demand:
            return UNREAD_WINDOW_S / 5
        if self._express:
            return 0.0
        users = self._trust.directory.users
        address = self.route.address
        unread = self._write_server is not None and not users("d", address) and not users("m", address)
        return UNREAD_WINDOW_S if unread else BATCH_WINDOW_S

    def _send_frame(self) -> bool:
        """Send the next batch. Return False if there is none, or it may not be sent now."""
        stamp = self._clock.stamp()
        if not self._transport.connected or not self._may_send(self.route, stamp >> 16):
            if self._retry is None and self._tap.pending:
                self._retry = self._scope.call_later(RETRY_S, self._try_again)
            return False
        events, size = self._limits()
        self._limited = not (events and size)
        batch = None if self._limited else self._tap.drain(events, size)
        if batch is None:
            if self._limited and self._credit is not None and self._tap.pending:
                self._credit.credit.note_wait()
            return False
        self._alone = False
        if not self._first_seq:
            self._first_seq = batch.first_seq - self._tap.counters().dropped.get("overflow_oldest", 0)
            self._first_ms = self._clock.mono_ms()
        self._send(batch, stamp)
        self._sent_seq = batch.last_seq
        self._next_seq = batch.last_seq + 1
        self._activity.changed.add(self._address)
        if self._credit is not None:
            self._credit.credit.sent(batch.last_seq, len(batch.payload))
        self._alone = batch.count == 1
        return True

    def _limits(self) -> tuple[int, int]:
        """(events, bytes) that the next frame may have. The last frames ignore credit, because inlets can hold some events."""
        if self._credit is None or not self._credited or self._closing:
            return FRAME_EVENTS_MAX, FRAME_BYTES_MAX
        events, size = self._credit.credit.left()
        return min(FRAME_EVENTS_MAX, events), min(FRAME_BYTES_MAX, size)

    def _send(self, batch: Any, stamp: int) -> None:
        if self.on_demand:
            self._progress_ns = self._clock.mono_ns()
            if batch.sampled:
                self._tracing.bridged(batch, None)
            return
        try:
            frames, metadata = self._sealed(batch, stamp)
            headers = self._records.recorder.hops.headers(batch) if batch.sampled else None
            for frame in frames:
                self._publish(self._whole_subject, frame.whole(), batch.last_seq, stamp, headers)
                headers = None
            if self._sends_metadata():
                self._publish(self._meta_subject, metadata().meta_only(), batch.last_seq, stamp)
            self._frames += len(frames)
            self._progress_ns = self._clock.mono_ns()
            error = None
        except TooLarge as too_large:
            # One event that is too large even for chunks. The reader sees the gap, and the counters show it here.
            self._too_large += batch.count
            error = too_large.code
        if batch.sampled:
            self._tracing.bridged(batch, error)

    def _publish(
        self, subject: str, data: bytes, last_seq: int, stamp: int, headers: dict[str, str] | None = None
    ) -> None:
        self._transport.send(subject, data, headers=headers)
        self._sent.add(SentFrame(subject, data, last_seq, stamp >> 16))

    def metadata_requested(self) -> None:
        """Send metadata from now on, because a reader asked for it whose heartbeat may not have arrived yet."""
        self._meta_requested_ns = self._clock.mono_ns()

    def _sends_metadata(self) -> bool:
        requested_ns = self._meta_requested_ns
        if requested_ns is not None and self._clock.mono_ns() - requested_ns < META_REQUESTED_NS:
            return True
        return self._wants_metadata(self.route.addr.text)

    @property
    def next_seq(self) -> int:
        """The first event that is still to be sent. A new reader has to fetch those before it."""
        return self._next_seq

    def beginning(self) -> Beginning | None:
        """The first number that was offered to readers, and how many ms ago."""
        if self._first_ms is None:
            return None
        return Beginning(self._first_seq, self._clock.mono_ms() - self._first_ms)

    def _sealed(self, batch: Any, stamp: int) -> tuple[list[EventFrame], Callable[[], EventFrame]]:
        """The frames of a batch, one or several chunks, and a function that returns the frame for readers of metadata.

        :raises TooLarge: if it is too large even for chunks
        """
        schema = self.route.schema
        fields: BatchFields = {
            "schema_id": schema.id,
            "first_seq": batch.first_seq,
            "count": batch.count,
            "hlc": stamp,
            "policy_epoch": self._trust.policy_epoch,
            "compress": schema.compress == "safe" and not batch.mixed_sources,
            "secrecy": self.route.secrecy,
        }
        sealer = self._sealer
        address = self.route.addr
        meta = batch.meta
        payload = batch.payload
        if len(meta) + len(payload) <= INLINE_BYTES_MAX:
            frame = sealer.events(address, meta=meta, payload=payload, **fields)
            return [frame], lambda: frame
        chunks = sealer.chunks(address, meta=meta, payload=payload, **fields)
        # Readers of metadata get a frame without the payload.
        return chunks, lambda: sealer.events(address, meta=meta, payload=b"", **fields)

    def stalled_s(self) -> float:
        """Seconds since the last event was sent, while events wait; 0 if none waits, or readers limit the route."""
        waits = self._tap.pending and not self._limited
        return (self._clock.mono_ns() - self._progress_ns) / 1e9 if waits else 0.0

    def heartbeat_sent(self) -> None:
        """Note that we sent a heartbeat, which readers have to answer with their credit."""
        if self._credited and self._credit is not None and not self._held:
            self._credit.heartbeat_sent()

    def checkpoint(self) -> Checkpoint:
        """The counters for a heartbeat. They are consistent, because nothing is awaited here."""
        published = self._graph.flow.published(self.route)
        counters = self._counted()
        generation, frame_ctr = self._sealer.standing(self.route.addr)
        return Checkpoint(
            address=self.route.addr.text,
            schema_id=self.route.schema.id,
            schema_name=self.route.schema.name[:SHORT_TEXT_MAX],
            published=published,
            first_seq=self._first_seq,
            offered=counters.offered,
            # Readers would count the frames that are to be sent again as lost.
            sent_seq=0 if self._held else self._sent_seq,
            pending=counters.pending,
            dropped=dict(counters.dropped),
            generation=generation,
            frame_ctr=frame_ctr,
        )

    @property
    def counters(self) -> dict[str, Any]:
        """`offered`, `delivered` (sent), `dropped` by reason, `pending`, `frames`, `repeated` (frames sent again after an
        outage), `too_large` and `credit`; for a request route also `writes`.
        """
        counters = self._counted()
        more = {} if self._write_server is None else {"writes": self._write_server.counters}
        return more | {
            "offered": counters.offered,
            "delivered": counters.delivered,
            "dropped": dict(counters.dropped),
            "pending": counters.pending,
            "frames": self._frames,
            "repeated": self._repeated,
            "too_large": self._too_large,
            "credit": self._credit_counters(),
        }

    def _credit_counters(self) -> dict[str, object]:
        if self._credit is None:
            return {}
        credit = self._credit.credit
        readers = {row.name: row.available for row in credit.readers()}
        return {
            "told": credit.received,
            "revoked": credit.revoked,
            "expired": credit.expired,
            "readers": readers,
        }

    def _counted(self) -> EdgeCounters:
        return self._tap.counters() if self._final is None else self._final

    async def _flush(self) -> None:
        self._closing = True
        while self._send_frame():
            if self._transport.congested:
                await self._transport.drained()

    def _close_tap(self) -> None:
        self._become_closed()
        self._held = False
        self._activity.changed.add(self._address)
        last = self._tap.counters()
        self._tap.close()
        # For the last heartbeat: events that could not be sent are lost with the tap.
        lost = {"closed": last.pending} if last.pending else {}
        self._final = EdgeCounters(
            last.offered, last.delivered, {**last.dropped, **lost}, replayed=last.replayed
        )
