"""Sends heartbeats: twice a second, a node reports that it is alive, its grants and its route counters.

The voters receive full heartbeats, and contacts receive only what concerns them (`Contacts`). The broker's
permissions let nobody else subscribe. Heartbeats are encrypted with a key that all members have, and carry
only what has changed (`heartbeat_stream`).

Live routes, calls and the choice among several voters depend on prompt heartbeats. A node without those is
**idle** once nothing has changed for a while, and then sends one every `IDLE_HEARTBEAT_S`, or every
`LOW_RATE_S` (see `reporting_rate`).
"""

import asyncio
import contextlib
import os
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from msgspec import structs

from meshfold_core.budget import Budget, Limit
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import KeyMissing, TransportClosed
from meshfold_core.model.problems import watch_problems
from meshfold_core.model.registry import FrameKind
from meshfold_core.ports.transport import TransportEvent
from meshfold_core.record_codec import NEWEST_LEVEL
from meshfold_core.text import encodable
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.directory import HEARTBEAT_S, IDLE_HEARTBEAT_S
from meshfold_mesh.member.introduced import introduce
from meshfold_mesh.member.reporting_rate import LOW_RATE_CHECK_S, LOW_RATE_S
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.presence.contacts import Contacts, brief_of
from meshfold_mesh.presence.heartbeat_stream import BEAT_NOW, NAMES_MAX, HeartbeatWriter, announced
from meshfold_mesh.protocol.contacts import HEARTBEAT, FollowOwner, FollowOwnerResponse
from meshfold_mesh.protocol.elections import GroupRow
from meshfold_mesh.protocol.records import FAILURE_CHARS_MAX, Heartbeat, encode
from meshfold_mesh.protocol.summary import NodeSummary
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity, Sealer

__all__ = ("Heartbeats",)

#: The rate limit for early heartbeats that other nodes can trigger.
EARLY: Final = Limit("early_heartbeats", "heartbeats", 16, per_s=2)
#: The rate limit, in routes, for the full heartbeats that the recipients on a subject can request. It is half
#: of what they decode, so that they do not drop this node's heartbeats.
RESYNCS: Final = Limit("resynced_routes", "routes", 4 * NAMES_MAX, per_s=8192)
DELAYS_MAX: Final = 28
#: The maximum members that a voter reports as clones. The others follow once an operator has resolved these.
CLONES_MAX: Final = 256


class Heartbeats:
    """Sends the heartbeats of one node."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        sealer: Sealer,
        connection: BrokerConnection,
        scope: Scope,
        responder: Responder,
        bridges: Bridges,
        contacts: Contacts,
        groups: Callable[[], list[GroupRow]],
    ) -> None:
        self._me = me
        self._trust = trust
        self._sealer = sealer
        self._connection = connection
        self._scope = scope
        self._bridges = bridges
        self._contacts = contacts
        self._groups = groups
        self._counter = 0
        #: how many ms late the event loop was in each of the last periods of `HEARTBEAT_S`
        self.delays_ms: deque[int] = deque([0], DELAYS_MAX)
        #: the failure that stops the node, if any. The node then reports no clean stop, so that the voters
        #: report it as missing
        self.failure = ""
        #: returns what heartbeats at the low rate say about this node
        self.summarize: Callable[[], NodeSummary | None] = lambda: None
        self._last: Heartbeat | None = None
        #: what an idle node must report at once, when that last changed, and when a heartbeat was last sent
        self._situation: tuple[object, ...] = ()
        self._changed_ms = self._sent_ms = 0
        #: the same for the policy and the other nodes, and `Directory.revision` at the last heartbeat
        self._surroundings = (0, 0)
        self._sent_revision = 0
        self._beating: asyncio.Task[object] | None = None
        #: by the subjects that they are sent on
        self._streams: dict[tuple[str, ...], HeartbeatWriter] = {}
        #: the identity record that their whole heartbeats had
        self._introduced = b""
        self._early = Budget(EARLY, me.clock.mono_ns)
        self._resyncs = Budget(RESYNCS, me.clock.mono_ns)
        self._soon: asyncio.Handle | None = None
        #: what a voter has last sent to the nodes with the low rate, and when
        self._low_rate_sent: tuple[object, int] = (None, 0)
        #: Interrupts the long sleep at the low rate. Checks are then frequent until this time.
        self._wake = asyncio.Event()
        self._alert_until_s = 0.0
        me.reporting.check_soon = partial(scope.call_soon_threadsafe, self._check_soon)
        watch_problems(me.graph.problems, me.reporting.check_soon)
        scope.defer(partial(watch_problems, me.graph.problems, lambda: None))
        me.reporting.needs += (lambda: bridges.has_live_routes, lambda: trust.is_voter)
        connection.transport.on_event(self._on_transport_event)
        responder.serve(HEARTBEAT, self.answer)

    @property
    def running(self) -> bool:
        """Whether heartbeats are sent."""
        return self._beating is not None and not self._beating.done()

    def start(self) -> None:
        """Send a heartbeat every `HEARTBEAT_S` from now on, and a last one when the scope closes."""
        self._scope.defer(self._send_failure)
        self._scope.defer(self._send_last)
        self._beating = self._scope.spawn("sending", self._run())

    async def _run(self) -> None:
        while True:
            self._me.reporting.update(self._trust.policy.record.grace_ms)
            if self._connection.transport.connected and self._is_due():
                self._bridges.heartbeat_sent()
                self._try_beat()
            await self._sleep()

    async def _sleep(self) -> None:
        now = self._scope.loop.time
        if self._last is not None and self._last.low_rate and now() >= self._alert_until_s:
            due_s = self._scope.tick.after(LOW_RATE_CHECK_S)
            self._wake.clear()
            self.delays_ms.extend([0] * (round(LOW_RATE_CHECK_S / HEARTBEAT_S) - 1))
            timer = self._scope.loop.call_at(due_s, self._wake.set)
            try:
                await self._wake.wait()
            finally:
                timer.cancel()
        else:
            due_s = self._scope.tick.after(HEARTBEAT_S)
            await self._scope.tick.sleep(HEARTBEAT_S)
        self.delays_ms.append(max(0, int(1000 * (now() - due_s))))

    def _check_soon(self) -> None:
        self._alert_until_s = self._scope.loop.time() + LOW_RATE_CHECK_S
        self._wake.set()

    @property
    def interval_s(self) -> float:
        """The longest time between two heartbeats at the current rate."""
        return LOW_RATE_S if self._last is not None and self._last.low_rate else IDLE_HEARTBEAT_S

    def _is_due(self) -> bool:
        last = self._last
        if last is None or not last.idle or last.low_rate != self._me.reporting.is_low:
            return True
        # It is sent at the last check that is in time.
        early_s = (LOW_RATE_CHECK_S if last.low_rate else HEARTBEAT_S) - HEARTBEAT_S / 2
        if self._me.clock.mono_ms() - self._sent_ms >= 1000 * (self.interval_s - early_s):
            return True
        # A voter that has restarted waits for one heartbeat.
        has_news = last.low_rate and (
            self._sent_revision != self._trust.directory.revision or last.summary != self.summarize()
        )
        return has_news or not self._is_idle() or announced(last.groups) != announced(self._groups())

    def _is_idle(self) -> bool:
        me = self._me
        trust = self._trust
        situation = list(me.grants), me.wrap_record, len(trust.starts.fenced), len(self._bridges.outgoing)
        # These change for all members at once, so a fleet must not leave the low rate for them.
        surroundings = trust.policy_epoch, trust.directory.revision
        has_changed = situation != self._situation or not (
            me.reporting.is_low or surroundings == self._surroundings
        )
        self._situation = situation
        self._surroundings = surroundings
        is_needed = self._bridges.has_live_routes or (trust.is_voter and len(trust.known_voters.replicas) > 1)
        if is_needed or has_changed:
            self._changed_ms = me.clock.mono_ms()
        return me.clock.mono_ms() - self._changed_ms >= 1000 * IDLE_HEARTBEAT_S

    def _try_beat(self) -> None:
        self._soon = None
        if self.running:
            with contextlib.suppress(TransportClosed, KeyMissing):
                self._beat(closing=False)

    def _on_transport_event(self, event: TransportEvent) -> None:
        self._check_soon()
        if event.kind != "connected":
            return
        self.beat_soon()
        if self._trust.is_voter:
            # It may have missed that a node has changed to the low rate, and would report it as silent.
            with contextlib.suppress(TransportClosed):
                self._send(BEAT_NOW, (self._low_rate_subject,))

    @property
    def _low_rate_subject(self) -> str:
        return self._connection.subjects.voter_beat(self._me.identity.tag, is_low_rate=True)

    def beat_soon(self) -> None:
        """Send a heartbeat early, because a node is waiting for it.

        This does nothing if the rate limit is reached.
        """
        self._check_soon()
        if self._soon is None and self._early.try_charge("peers"):
            self._soon = self._scope.call_soon(self._try_beat)

    def resync(self, subject: str) -> None:
        """Send the next heartbeat on a subject in full, because a recipient has lost track.

        This does nothing if the rate limit is reached.
        """
        for subjects in [subjects for subjects in self._streams if subject in subjects]:
            if self._resyncs.try_charge(subjects[0], self._streams[subjects].names):
                del self._streams[subjects]
                self.beat_soon()

    async def beat(self) -> None:
        """Send a heartbeat now."""
        self._beat(closing=False)

    def _beat(self, *, closing: bool) -> None:
        self._counter += 1
        self._sent_ms = self._me.clock.mono_ms()
        self._sent_revision = self._trust.directory.revision
        self._last = self._compose(self._counter, closing)
        # A stream is kept only if its heartbeat was sent.
        streams = self._streams if self._introduced == self._me.identity.raw else {}
        self._introduced = self._me.identity.raw
        self._streams = {}
        for heartbeat, subjects in self._contacts.address(self._last):
            stream = streams.get(subjects) or HeartbeatWriter()
            short = stream.shorten(heartbeat, self._me.clock.now_ms(), self._trust.policy_epoch)
            for message in [short] if isinstance(short, bytes) else short:
                self._send(message, subjects)
            self._streams[subjects] = stream
        if self._trust.is_voter:
            self._send_at_low_rate(self._last)

    def _send_at_low_rate(self, heartbeat: Heartbeat) -> None:
        """Send a voter's brief heartbeat to the nodes with the low rate, if it is due or has news."""
        news = heartbeat.clones, heartbeat.wrap, heartbeat.closing, [row.leader for row in heartbeat.groups]
        last_news, sent_ms = self._low_rate_sent
        if news != last_news or self._sent_ms - sent_ms >= 1000 * LOW_RATE_S:
            brief = structs.replace(brief_of(heartbeat), idle=True, low_rate=True)
            self._send(brief, (self._low_rate_subject,))
            self._low_rate_sent = news, self._sent_ms

    def _compose(self, counter: int, closing: bool) -> Heartbeat:
        """Build the full heartbeat. `Contacts` filters it for each recipient."""
        me = self._me
        is_idle = self._is_idle()
        is_low_rate = is_idle and me.reporting.is_low
        return Heartbeat(
            name=me.identity.name,
            grants=[grant.raw for grant in me.grants.values()],
            pid=os.getpid(),
            counter=counter,
            heard={},
            routes=self._bridges.tallies(),
            reads=self._bridges.reads(),
            groups=self._groups(),
            clones=list(self._trust.starts.fenced)[:CLONES_MAX] if self._trust.is_voter else [],
            start=me.start_record.raw if me.start_record is not None else b"",
            wrap=me.wrap_record,
            idle=is_idle,
            low_rate=is_low_rate,
            summary=self.summarize() if is_low_rate else None,
            closing=closing,
            newest_level=NEWEST_LEVEL,
        )

    def _send(self, short: Heartbeat | bytes, subjects: tuple[str, ...]) -> None:
        data = short if isinstance(short, bytes) else self._seal(short)
        for subject in subjects:
            self._connection.transport.send(subject, data)

    def _seal(self, heartbeat: Heartbeat) -> bytes:
        own = self._me.identity.tag
        subject = self._connection.subjects.node("h", own)
        # Bind the frame to the sender's own subject, so that all recipients get the same bytes.
        frame = self._sealer.seal_members(
            FrameKind.HEARTBEAT,
            encode(heartbeat, self._me.format_level),
            hlc=self._me.clock.stamp(),
            policy_epoch=self._trust.policy_epoch,
            subject=subject,
        )
        return introduce(None if heartbeat.base else self._me.identity, frame)

    async def answer(self, sender: Identity, request: FollowOwner) -> FollowOwnerResponse:
        """Handle `heartbeat`: return the part of the last heartbeat that concerns the sender.

        The sender uses this node's routes, but sends no heartbeats itself.

        :raises FrameRejected: with reason `route` if the request names something that is not a route
        """
        uses = self._trust.claims.used(sender, request.uses)
        part = self._contacts.follow(uses, self._last or self._compose(0, False))
        heard = {sender.tag.hex(): request.incarnation}
        return FollowOwnerResponse(structs.replace(part, heard=heard), self._me.graph.incarnation)

    def _send_last(self) -> None:
        """Send the final counters, if the transport still works."""
        if self._connection.transport.connected:
            with contextlib.suppress(TransportClosed, KeyMissing):
                self._beat(closing=not self.failure)

    def _send_failure(self) -> None:
        """Report to the voters, and to nobody else, why this node is stopping.

        This heartbeat lists no routes, because they may be the cause of the failure.
        """
        if not self.failure or not self._connection.transport.connected:
            return
        heartbeat = Heartbeat(
            name=self._me.identity.name,
            grants=[],
            pid=os.getpid(),
            counter=self._counter + 1,
            heard={},
            routes=[],
            reads=[],
            failure=encodable(self.failure, FAILURE_CHARS_MAX),
        )
        with contextlib.suppress(TransportClosed, KeyMissing):
            self._send(heartbeat, (self._connection.subjects.node("h", self._me.identity.tag),))
