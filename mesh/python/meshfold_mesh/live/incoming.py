"""`IncomingBridge`: reads a live route of another node into the local graph.

`FrameVerifier` checks each frame, `CatchUp` orders it relative to the retained values, and `InletFeeder`
pushes it into the graph. This module connects those stages and applies the producers' tallies: a gap in the
sequence numbers is counted as lost events.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, Literal

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import (
    SchemaMismatch,
)
from meshfold_core.model.event import Event
from meshfold_core.model.registry import FrameKind, Taint
from meshfold_core.model.route import Route
from meshfold_core.ports.transport import Message, Subscribed
from meshfold_mesh.live.accounts import LiveAccounts, MissingKeys
from meshfold_mesh.live.base import Subscriber
from meshfold_mesh.live.catch_up import CatchUp, Producer
from meshfold_mesh.live.credit_sender import CreditSender
from meshfold_mesh.live.frame_verifier import FrameVerifier
from meshfold_mesh.live.inlet_feeder import InletFeeder
from meshfold_mesh.live.mismatches import SchemaMismatches
from meshfold_mesh.live.pause_buffer import PauseBuffer
from meshfold_mesh.live.rate import RateMeter
from meshfold_mesh.live.retained_client import RetainedClient, RetainedValues
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.policy_sync import PolicySync
from meshfold_mesh.member.route_claims import RouteUse
from meshfold_mesh.member.sealing import Sealing
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.records import Credit, Tally, encode
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_security import Opened

__all__ = ("IncomingBridge",)

#: On an idle route, only every Nth heartbeat checks whether a local reader has started to apply backpressure.
#: Every frame also triggers that check.
QUIET_BEATS: Final = 8
#: Seconds until losses are counted again, while frames wait for their key.
RECOUNT_S: Final = 1.0


class IncomingBridge(Subscriber):
    """Reads a route of another node into this graph.

    `form` is `d` for whole events, `m` for metadata only.
    """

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
        form: Literal["d", "m"],
        policy_sync: PolicySync,
        retained: RetainedClient,
        on_end: Callable[[], None],
    ) -> None:
        """Read a route.

        :param on_end: called when the bridge has failed or is closed
        """
        super().__init__(route, scope)
        self.form: Literal["d", "m"] = form
        #: how heartbeats name this bridge
        self.use = str(RouteUse(form, route.address))
        graph = me.graph
        self._trust = trust
        self._me = me
        self._sealing = sealing
        self._connection = connection
        self._clock = me.clock
        self._on_end = on_end
        self._subscription: Subscribed | None = None
        self._subscribed_ms = 0
        #: producers whose tally covers frames that wait for their key
        self._recounts: dict[Producer, asyncio.TimerHandle] = {}
        #: The last applied tally, as long as applying it again would change nothing.
        self._settled: Tally | None = None
        #: How many times that tally was received again.
        self._unchanged = 0
        self._pause = PauseBuffer()
        self._mismatches = SchemaMismatches(self._scope)
        self._verifier = FrameVerifier(
            me=me,
            opener=sealing.opener,
            subjects=connection.subjects,
            refusals=diagnostics.refusals,
            policy_sync=policy_sync,
            secrecy=trust.secrecy,
            route=route,
            form=form,
            on_opened=self._on_opened,
        )
        self.inlet = graph.links.inlet(route, name="bridge")
        self._accounts = LiveAccounts(graph, self._clock, route, self.inlet)
        reject = diagnostics.refusals.reject
        self._feeder = InletFeeder(
            graph,
            self._clock,
            route,
            self.inlet,
            self._accounts,
            diagnostics.refusals,
            with_payloads=form == "d",
        )
        self._credit = CreditSender(
            graph,
            route,
            self.inlet,
            scope=self._scope,
            send=self._send_credit,
            with_payloads=self.form == "d",
        )
        self._catch_up = CatchUp(
            route.text,
            self._scope,
            fetch=partial(self._fetch, retained),
            push_retained=self._push_retained,
            push=self._push,
            on_following=self._check_ready,
            reject=reject,
        )
        self._scope.defer(self._close)
        self._scope.spawn_threadsafe("subscribing", partial(self._subscribe, policy_sync))

    async def _subscribe(self, policy_sync: PolicySync) -> None:
        await policy_sync.wait_until_online()
        subject = self._connection.subjects.route_any_site(self.form, self.route.addr)
        self._subscription = await self._connection.subscribe_with_retry(subject, self._on_arrival)
        self._subscribed_ms = self._clock.mono_ms()
        self._catch_up.subscribed()

    async def _fetch(self, client: RetainedClient, owner: bytes, after: int) -> RetainedValues:
        """Fetch retained values. Their `began` is kept only if the first frame should have arrived here."""
        self._accounts.make_room()
        reading_ms = self._clock.mono_ms() - self._subscribed_ms
        retained = await client.fetch(owner, self.route, self.form, after)
        now_ms = self._clock.mono_ms()
        frames = [frame for frame in (retained.began, *retained.recent) if frame is not None]
        retained.send_times = [(frame.first_seq, now_ms - frame.age_ms) for frame in frames]
        # Metadata is sent only after a reader has requested it.
        if retained.began is not None and (retained.began.age_ms >= reading_ms or self.form == "m"):
            retained.began = None
        return retained

    def is_retained_from_before(self, event: Event[Any], since_ms: int) -> bool:
        """Return whether an event came with the retained values, and may have been sent before a time.

        Its timestamp does not matter, because that comes from another clock.

        :param since_ms: a time of this node's monotonic clock
        """
        if event.seq >= self.inlet.attach_seq(event.producer, event.incarnation):
            return False
        frames = self._accounts.send_times.get(Producer(event.producer, event.incarnation), ())
        return not any(seq <= event.seq and sent_ms >= since_ms for seq, sent_ms in frames)

    async def _send_credit(self, credit: Credit) -> None:
        subject = self._connection.subjects.route("c", self.route.addr)
        frame = self._sealing.sealer.seal_members(
            FrameKind.CREDIT,
            encode(credit, self._me.format_level),
            hlc=self._clock.stamp(),
            policy_epoch=self._trust.policy_epoch,
            subject=subject,
        )
        await self._connection.transport.publish(subject, frame)

    def _check_ready(self, producer: Producer) -> None:
        """Become ready if the frames of a producer are accepted and delivered as they arrive."""
        readable = producer not in self._mismatches and self._catch_up.follows(producer)
        if readable and self._verifier.accepts(producer):
            self._on_readable(producer)

    @property
    def listens(self) -> bool:
        """Whether the bridge still accepts frames.

        It does after a schema mismatch, because the producer may be upgraded.
        """
        if self._state == "failed":
            return not self._broken and isinstance(self._failure, SchemaMismatch)
        return self._state != "closed"

    def _on_readable(self, producer: Producer) -> None:
        if self._mismatches:
            self._mismatches.replaced(producer.tag)
        if self._state == "failed" and self.listens:
            self._recover()
        self._become_ready()

    def _on_mismatch(self, producer: Producer, error: SchemaMismatch) -> None:
        """Record a schema mismatch.

        A bridge that was never ready fails until it has a compatible producer.
        """
        self._mismatches.add(producer, error)
        if self._state == "starting":
            self._fail(error)

    def _on_arrival(self, message: Message) -> None:
        if self._pause.is_on:
            self._pause.keep(partial(self._verifier.take, message), len(message.data))
        # A reader that applies backpressure never skips frames.
        elif not self._verifier.is_too_late(message.data) or self.inlet.window() is not None:
            self._verifier.take(message)

    def _on_opened(self, opened: Opened) -> None:
        if opened.partial:
            self._accounts.frames += 1
        else:
            self._catch_up.received(Producer(opened.sender.tag, opened.header.incarnation), opened)

    def offset(self, producer: Producer) -> int | None:
        """Return the sequence number of the last event received from a producer.

        Return None if this bridge has not caught up with that producer.
        """
        if self._state != "ready" or not self._catch_up.follows(producer):
            return None
        self._verifier.expect_duplicates()
        return self.inlet.last_seq(*producer)

    def pause(self) -> None:
        """Buffer incoming frames until `unpause` or until the buffer is full, because earlier ones may be
        missing.
        """
        self._pause.begin()

    def insert(self, missed: Iterable[Message]) -> None:
        """Process missed frames ahead of the buffered ones. This does nothing if the pause has ended."""
        if self._pause.is_on:
            for message in missed:
                self._verifier.take(message)

    def unpause(self) -> None:
        """Process the buffered frames, and resume processing frames as they arrive."""
        self._pause.end()

    def _push(self, opened: Opened, taints: Sequence[Taint]) -> None:
        header = opened.header
        producer = Producer(header.sender_tag, header.incarnation)
        try:
            taken = self._feeder.push(opened, taints)
        except SchemaMismatch as error:
            if self._feeder.intake.converters.knows(header.schema_id):
                self._on_mismatch(producer, error)
            else:
                self._settled = None
            return
        if taken is None:
            return
        if taken.lost:
            self._catch_up.lost(producer, taken.first_seq - taken.lost - 1)
        self._credit.received(*producer, len(opened.payload or b""))
        if self._state != "ready" or self._mismatches:
            self._on_readable(producer)

    def _push_retained(
        self, producer: Producer, retained: RetainedValues, next_seq: int, taints: Sequence[Taint]
    ) -> None:
        try:
            self._feeder.intake.converters.find(retained.schema_id, retained.description)
        except SchemaMismatch as error:
            self._on_mismatch(producer, error)
            retained.events = []
            retained.began = None
        else:
            self._mismatches.ended(producer)
        self._accounts.send_times.setdefault(producer, retained.send_times)
        follows = self._catch_up.follows(producer)
        if not follows and (waiting_seq := self._verifier.first_waiting_seq(producer)) is not None:
            # The rest comes with the frames that wait for their key.
            next_seq = min(next_seq, max(1, waiting_seq))
            retained.events = [event for event in retained.events if event.seq < next_seq]
        self._feeder.push_retained(producer, retained, next_seq, taints, follows=follows)

    def on_tally(self, producer: Producer, tally: Tally, *, look: bool) -> bool:
        """Apply a producer's tally: events that it has sent but that have not arrived are counted as lost.

        Frames that were sent before the tally arrive before it, so this also detects the loss of the newest
        events. The tally is applied after the frames that have already arrived. Return whether the route is
        idle, which means that the same tally changes nothing unless `look` is set.

        :param look: whether an idle route checks for a local reader that applies backpressure
        """
        if tally is self._settled:
            self._unchanged += 1
            if (look or self._unchanged < QUIET_BEATS) and self._credit.heartbeat(*producer):
                self._unchanged = 0
            return self._unchanged >= QUIET_BEATS
        if self._pause.is_on:
            self._pause.keep(partial(self._apply, producer, tally), 0)
        elif self._subscription is not None:
            self._subscription.behind(lambda: self._apply(producer, tally))
        else:
            self._apply(producer, tally)
        return False

    def _apply(self, producer: Producer, tally: Tally) -> None:
        if self._state == "closed":
            # The producer does not know about the close yet. Its later events are not offered to this bridge.
            return
        if self._catch_up.follows(producer) and not self._feeder.intake.converters.knows(tally.schema_id):
            what = (
                f"{self.route.text} is shared with another schema, {tally.schema_name},"
                " whose description is not available"
            )
            self._mismatches.add(producer, SchemaMismatch(what, route=self.route.text))
            # The description comes with the retained values.
            self._catch_up.lost(producer, 0)
        self._accounts.keep(producer, tally)
        self._catch_up.heartbeat(producer)
        self._count_lost(producer)
        self._credit.heartbeat(*producer)
        self._check_ready(producer)
        complete = self._catch_up.complete(producer) and producer not in self._recounts
        settled = self._state == "ready" and complete and not self.inlet.held
        self._settled = tally if settled else None
        self._unchanged = 0

    def _count_lost(self, producer: Producer) -> None:
        """Count the events that a producer has sent, and that have not arrived or been buffered for a key."""
        if (timer := self._recounts.pop(producer, None)) is not None:
            timer.cancel()
        tally = self._accounts.newest_tally(producer)
        if tally is None or not self._catch_up.follows(producer) or self._state == "closed":
            return
        last_seq = tally.sent_seq
        if (waiting_seq := self._verifier.first_waiting_seq(producer)) is not None:
            last_seq = min(last_seq, waiting_seq - 1)
            # No further tally may arrive, so count again later.
            self._recounts[producer] = self._scope.call_later(RECOUNT_S, partial(self._count_lost, producer))
        if last_seq > 0 and (lost := self.inlet.expect(*producer, last_seq)):
            self._feeder.mark_loss(producer, last_seq + 1)
            self._catch_up.lost(producer, last_seq - lost)

    def _fail(self, error: BaseException) -> None:
        super()._fail(error)
        self._on_end()

    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """Record that an incarnation has ended.

        After an unclean stop it may have sent more than its last tally says.
        """
        producer = Producer(tag, incarnation)
        self._settled = None
        self._catch_up.ended(producer)
        self._credit.ended(*producer)
        if self._state != "failed":
            self._mismatches.ended(producer)
        if not clean:
            self._accounts.crashed(producer)

    def flow(self, reader: str) -> list[FlowRow]:
        """Return the accounting for each incarnation of a producer:
        `offered = delivered + dropped + pending`.

        An open bridge that has not seen a producer yet returns one row without a producer. The node fills in
        `producer_name` and `ended`.
        """
        keyless = MissingKeys(self._recounts, self._verifier.epoch_unknown)
        rows = self._accounts.rows(reader, keyless)
        if rows or self._state in ("closed", "failed"):
            return rows
        return [self._accounts.empty_row(reader, keyless)]

    def latest(self) -> Event[Any] | None:
        """The newest event of the route in this graph."""
        return self._feeder.latest()

    @property
    def rate(self) -> RateMeter:
        """The measured rate and latency."""
        return self._accounts.rate

    @property
    def counters(self) -> dict[str, Any]:
        """Totals for all producers.

        The keys are `frames`, `delivered`, `dropped` (by reason), `held` (events that wait for credit),
        `credit_words` (credit messages sent) and `unanswered` (queries for retained values).
        """
        delivered, dropped = self._accounts.totals()
        return {
            "frames": self._accounts.frames,
            "delivered": delivered,
            "dropped": dropped,
            "held": self.inlet.held,
            "credit_words": self._credit.sent,
            "unanswered": self._catch_up.unanswered,
        }

    async def _close(self) -> None:
        self.unpause()
        self._become_closed()
        self._verifier.close()
        self._on_end()
        if self._subscription is not None:
            await self._subscription.close()
