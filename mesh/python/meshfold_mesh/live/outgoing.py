"""`OutgoingBridge`: publishes a route of the local graph to the mesh, one batch per encrypted frame.

The engine does the per-event work, and this module runs once per frame. Events wait in the `SendQueue`, the
`Pacer` decides when a frame is due, and the `FrameWriter` encrypts, signs and publishes it. Signing and
verifying a frame costs 0.1 ms regardless of its size, so events are batched for 1 ms, up to 512 KiB.
`express` skips that wait.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from meshfold_core.concurrency.scope import Scope
from meshfold_core.model.policy import FlowPolicy
from meshfold_core.model.route import Route
from meshfold_mesh.base.reply import is_running_loop
from meshfold_mesh.live.activity import RouteActivity
from meshfold_mesh.live.audience import Announcer, Audience
from meshfold_mesh.live.base import Publisher
from meshfold_mesh.live.credit_receiver import CreditReceiver
from meshfold_mesh.live.frame_writer import FrameWriter
from meshfold_mesh.live.pacer import BATCH_WINDOW_S, Pacer
from meshfold_mesh.live.sealing_rule import SealingRule
from meshfold_mesh.live.send_queue import SendQueue
from meshfold_mesh.live.sent_frames import SentFrame, SentFrames
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.live import LiveStart
from meshfold_mesh.protocol.records import Tally
from meshfold_mesh.rpc.write_server import WriteServer
from meshfold_security.stamps import stamp_ms

__all__ = ("OutgoingBridge",)

#: Maximum bytes of events per frame, with 64 bytes of overhead counted per event. This is about half of the
#: broker's limit without compression.
FRAME_BYTES_MAX = 512 * 1024
FRAME_EVENTS_MAX = 4096
#: The batching window, in seconds, of a request route that no member reads. Its frames would only delay the
#: next responses.
UNREAD_WINDOW_S = 0.05
#: Seconds between attempts while keys or a confirmed policy are missing, and seconds until that is reported
#: as a problem.
RETRY_S = 0.25
REPORT_S = 5.0
#: Seconds between checks that the rules still allow a weaker secrecy.
SECRECY_CHECK_S = 5.0
#: Number of frames that are sent before yielding to the event loop.
FRAMES_AT_ONCE_MAX = 4


class OutgoingBridge(Publisher):
    """Publishes a route of this graph to the mesh."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealing: Sealing,
        connection: BrokerConnection,
        diagnostics: Diagnostics,
        scope: Scope,
        route: Route[Any],
        rule: SealingRule,
        audience: Audience,
        announcer: Announcer,
        sent: SentFrames,
        activity: RouteActivity,
        express: bool,
        on_demand: bool,
        flow: FlowPolicy,
        write_server: WriteServer | None,
    ) -> None:
        """Share a route.

        :param sent: keeps the frames that were sent
        :param on_demand: whether nothing is sent before a live reader is known,
            because the route is also stored
        :param write_server: accepts write requests while the bridge is open
        """
        super().__init__(route, scope)
        self._transport = connection.transport
        self._clock = me.clock
        self._rule = rule
        self._secrecy = trust.secrecy
        self._audience = audience
        self._activity = activity
        self._address = route.address
        self._express = express
        self._on_demand = on_demand
        self._stored_pending: Callable[[], int] = int
        if not on_demand or write_server is not None:
            activity.live.add(route.address)
        self._sends_retained = True
        self._write_server = write_server
        self._retry: asyncio.Handle | None = None
        #: Whether events are held back until the readers have reconnected after an outage.
        self._held = False
        self._closing = False
        self._credit = (
            CreditReceiver(me, trust.book, sealing.opener, connection, diagnostics.refusals, route)
            if flow.backpressure == "propagate"
            else None
        )
        #: whether any reader sends credit
        self._credited = False
        self._writer = FrameWriter(
            me=me,
            trust=trust,
            sealing=sealing,
            connection=connection,
            diagnostics=diagnostics,
            route=route,
            audience=audience,
            sent=sent,
        )
        # A publisher that can block on the tap must not also drain it. On the write plane, the response to a
        # request has priority.
        sends_in_publish = flow.overflow not in ("block", "reject") and route.addr.plane != "write"
        self._pacer = Pacer(self._scope, self._pump, self._pending, sends_in_publish=sends_in_publish)
        self._queue = SendQueue(me.graph, me.clock, route, flow, self._on_ready)

        if self._credit is not None:
            self._queue.tap.set_credit_callback(self._credit.credit.readers)
        self._scope.defer(self._close_queue)
        self._scope.defer(self._flush)
        if write_server is not None:
            self._scope.defer(write_server.close)
        self._scope.spawn_threadsafe("starting to send", partial(self._run, connection, announcer))

    def _pending(self) -> int:
        return self._queue.tap.pending

    def _on_ready(self) -> None:
        """Called in the publisher's thread when the queue is no longer empty."""
        if self._state != "ready" or not is_running_loop(self._scope.loop):
            self._scope.call_soon_threadsafe(self._pump)
        else:
            self._pacer.event_arrived()
        self._activity.changed.add(self._address)

    async def _run(self, connection: BrokerConnection, announcer: Announcer) -> None:
        """Prepare for the first frame.

        The broker must allow publishing, and the readers must know the owner.
        """
        if not self._rule.policy_sync.is_online:
            # Let the program continue. Its events wait in the queue, as in any outage.
            self._stop_waiting()
            await self._rule.policy_sync.wait_until_online()
        if self.route.secrecy != "sealed":
            self._scope.every(
                "secrecy",
                SECRECY_CHECK_S,
                partial(self._secrecy.require, self.route),
                problem=f"{self.route.text} is sent encrypted and signed instead",
            )
        if self._write_server is not None:
            # Writers send their requests as soon as the route is announced.
            await connection.wait_for_login()
            await self._write_server.start(self._scope)
        await connection.wait_for_login()
        await announcer.announced(self._address)
        if self._on_demand and self._audience.has_reader(self._address):
            self.reader_asked(metadata=False)
        elif self._on_demand and not self._closing:
            self._queue.suspend()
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
        """Retry sending the pending events."""
        self._scope.call_soon(self._pump)

    def hold(self) -> None:
        """Send nothing until `resume`, because the connection was lost."""
        self._held = True
        self._activity.changed.add(self._address)

    def resume(self, missing: list[SentFrame]) -> None:
        """Resend the frames that readers are missing, and then send the pending events."""
        self._held = False
        self._activity.changed.add(self._address)
        self._writer.repeat(missing)
        self.wake()

    def _retry_send(self) -> None:
        """Retry sending the pending events. A tap that is not empty does not signal new ones."""
        self._retry = None
        self._pump()
        if self._waits_too_long():
            self._scope.report(
                "waiting",
                (
                    f"{self.route.text} is not being sent, because it is waiting for keys or policy"
                    " from the voters"
                ),
            )
        else:
            self._scope.clear("waiting")

    def _waits_too_long(self) -> bool:
        return self._retry is not None and self._transport.connected and self.stalled_s() > REPORT_S

    def _pump(self) -> None:
        """Send the events in the tap, as far as the available keys and the readers' credit allow.

        The rest stays pending.
        """
        self._activity.changed.add(self._address)
        if self._held or self._state != "ready" or self._closing or self._on_demand:
            return
        now_s = self._loop.time()
        if not self._pacer.is_due(now_s, congested=self._transport.congested):
            return
        try:
            for _ in range(FRAMES_AT_ONCE_MAX):
                if not self._send_frame():
                    return
                self._pacer.collect_until(now_s + self._window_s())
                if not self._queue.tap.pending:
                    return
        except Exception as error:  # noqa: BLE001 - `ready` raises it
            self._scope.fail("sending", error)
        else:
            self._pacer.send_at(now_s)

    def _window_s(self) -> float:
        if self._express:
            return 0.0
        unread = self._write_server is not None and not self._audience.is_read(self._address)
        return UNREAD_WINDOW_S if unread else BATCH_WINDOW_S

    def _send_frame(self) -> bool:
        """Send the next batch. Return False if there is none, or it may not be sent now."""
        stamp = self._clock.stamp()
        if not (self._transport.connected and self._rule.may_seal(self.route, stamp_ms(stamp))):
            if self._retry is None and self._queue.tap.pending:
                self._retry = self._scope.call_later(RETRY_S, self._retry_send)
            return False
        batch = self._queue.take(*self._limits())
        if batch is None:
            if self._queue.limited and self._credit is not None and self._queue.tap.pending:
                self._credit.credit.record_wait()
            return False
        self._pacer.alone = False
        sent = self._writer.write(batch, stamp)
        self._queue.done(batch.last_seq, sent=sent)
        self._activity.changed.add(self._address)
        if self._credit is not None:
            self._credit.credit.sent(batch.last_seq, len(batch.payload))
        self._pacer.alone = batch.count == 1
        return True

    def _limits(self) -> tuple[int, int]:
        """Return the `(events, bytes)` limits for the next frame.

        The final frames before a close ignore credit, because inlets can buffer some events.
        """
        if self._credit is None or not self._credited or self._closing:
            return FRAME_EVENTS_MAX, FRAME_BYTES_MAX
        events, size = self._credit.credit.left()
        return min(FRAME_EVENTS_MAX, events), min(FRAME_BYTES_MAX, size)

    def reader_asked(self, *, metadata: bool) -> None:
        """Start sending, because a reader has requested the route. Its heartbeat may still be in flight."""
        self._on_demand = False
        if self._queue.is_suspended:
            self._queue.resume()
        self._activity.live.add(self._address)
        if metadata:
            self._writer.metadata_requested()

    def record_stored(self, pending: Callable[[], int]) -> None:
        """Record that events have come to the empty queue of the route's durable bridge.

        :param pending: returns how many are in that queue
        """
        if self._queue.is_suspended:
            self._stored_pending = pending
            self._queue.record_passed(pending())
            self._activity.changed.add(self._address)

    @property
    def has_unreported_events(self) -> bool:
        """Whether events can be published without a call of `record_stored`."""
        return self._queue.is_suspended and self._stored_pending() > 0

    @property
    def sends_retained(self) -> bool:
        """Whether a new reader first gets the values that the route retains."""
        return self._sends_retained

    def withhold_retained(self) -> None:
        """Stop sending retained values to new readers."""
        self._sends_retained = False

    @property
    def next_seq(self) -> int:
        """The sequence number of the next event to be sent. A new reader must fetch earlier events."""
        return self._queue.next_seq

    def beginning(self) -> LiveStart | None:
        """See `SendQueue.beginning`."""
        return self._queue.beginning()

    def recent_frames(self) -> tuple[LiveStart, ...]:
        """See `SendQueue.recent_frames`."""
        return self._queue.recent_frames()

    def stalled_s(self) -> float:
        """See `SendQueue.stalled_s`."""
        return self._queue.stalled_s()

    def heartbeat_sent(self) -> None:
        """Record that this node sent a heartbeat, to which readers must respond with their credit."""
        if self._credited and self._credit is not None and not self._held:
            self._credit.heartbeat_sent()

    def tally(self) -> Tally:
        """The counters for a heartbeat."""
        return self._queue.tally(*self._writer.standing(), held=self._held)

    @property
    def counters(self) -> dict[str, Any]:
        """The counters of this bridge.

        The keys are `offered`, `delivered` (sent), `dropped` (by reason), `pending`, `frames`, `repeated`
        (frames resent after an outage), `too_large` and `credit`. A request route also has `writes`.
        """
        counters = self._queue.counters()
        more = {} if self._write_server is None else {"writes": self._write_server.counters}
        return more | {
            "offered": counters.offered,
            "delivered": counters.delivered,
            "dropped": dict(counters.dropped),
            "pending": counters.pending,
            "frames": self._writer.frames,
            "repeated": self._writer.repeated,
            "too_large": self._writer.too_large,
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

    async def _flush(self) -> None:
        self._closing = True
        if self._on_demand and not self._queue.is_suspended:
            self._queue.suspend()
        while not self._on_demand and self._send_frame():
            if self._transport.congested:
                await self._transport.drained()

    def _close_queue(self) -> None:
        self._activity.live.discard(self._address)
        self._become_closed()
        self._held = False
        self._activity.changed.add(self._address)
        self._queue.close()
