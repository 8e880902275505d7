"""`IncomingBridge`: reads a route of another node into the local graph. Frames are verified, opened and pushed into an inlet.

Invariants: only what passes every check of the opener reaches the graph; a refused frame is counted by its reason and changes
nothing; a gap in the numbers is counted as lost events.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, Literal

from meshfold._native import forget_producer, wall_ns
from meshfold.core import Event, Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import (
    DecodeError,
    FrameRejected,
    KeyMissing,
    SchemaMismatch,
    TaintExceeded,
    WouldBlock,
)
from meshfold.core.kernel.edge import sum_counters
from meshfold.core.model.registry import FrameKind, Taint
from meshfold.core.ports import Message, Subscribed
from meshfold.core.schema import rewrite_payloads
from meshfold.mesh.live.base import Bridge
from meshfold.mesh.live.catch_up import CatchUp, Producer
from meshfold.mesh.live.credit_sender import CreditSender
from meshfold.mesh.live.outgoing import TAP_EVENTS_MAX
from meshfold.mesh.live.rate import RateMeter
from meshfold.mesh.live.retained_client import Retained, RetainedClient
from meshfold.mesh.member.connection import BrokerConnection
from meshfold.mesh.member.policy_sync import PolicySync
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.route_claims import RouteUse
from meshfold.mesh.member.sealing import Sealing
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.protocol.records import Checkpoint, Credit, encode
from meshfold.mesh.protocol.route_rows import FlowRow
from meshfold.security import Opened
from meshfold.security.frame import FIRST_SEQ, N_EVENTS, SENDER, SENDER_TAG

__all__ = ("IncomingBridge",)

#: Incarnations of one producer whose last checkpoint is kept.
INCARNATIONS_MAX: Final = 64
#: With more incarnations than this, those that have a successor are forgotten. An inlet refuses more than 256.
TRACKED_MAX: Final = 192
#: For this time after a producer was told our position, frames may arrive twice.
REPEATED_MS: Final = 10_000
#: On a quiet route, only every so many heartbeats look for the first local reader that limits producers. Each frame does, too.
QUIET_BEATS: Final = 8
#: Seconds until losses are counted again, while frames wait for their key.
RECOUNT_S: Final = 1.0
#: Messages and bytes that are kept during a pause.
PAUSED_MAX: Final = 16_384
PAUSED_BYTES_MAX: Final = 16 * 1024 * 1024


class IncomingBridge(Bridge):
    """Reads a route of another node into this graph. `form` is `d` for whole events, `m` for metadata only."""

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
        refusals = records.refusals
        self._trust = trust
        self._sealing = sealing
        self._connection = connection
        self._graph = graph
        #: sender and incarnation in the header of this node's own frames
        self._own = graph.producer + graph.incarnation
        self._opener = sealing.opener
        self._clock = me.clock
        self._reject = refusals.reject
        self._policy_sync = policy_sync
        self._on_end = on_end
        self._subscription: Subscribed | None = None
        self._rate = RateMeter(self._clock.mono_ns())
        self._frames = 0
        #: events of frames whose key never arrived
        self._epoch_unknown = 0
        self._unknown_tails: dict[Producer, int] = {}
        #: the first events of producers that began while this bridge was reading, as far as they never arrived
        self._lost_heads: dict[Producer, int] = {}
        #: events that were counted as lost, and then came with the retained values
        self._refetched: Counter[Producer] = Counter()
        #: the events of incarnations that were forgotten
        self._former_delivered = 0
        self._former_dropped: Counter[str] = Counter()
        self._subscribed_ms = 0
        self._checkpoints: dict[Producer, Checkpoint] = {}
        #: producers whose checkpoint covers frames that wait for their key
        self._recounts: dict[Producer, asyncio.TimerHandle] = {}
        #: the checkpoint that was applied last, while applying it again would change nothing
        self._settled: Checkpoint | None = None
        #: how often it came again
        self._unchanged = 0
        #: until then a frame that was seen before is no sign of an attack
        self._repeats_until_ms = 0
        #: handles the frames and checkpoints that arrived during a pause, and their bytes
        self._paused: list[Callable[[], None]] | None = None
        self._paused_bytes = 0
        #: the last subject that was found to be one of this route
        self._subject = ""
        self._taints = (Taint.TRUST_PLAINTEXT,) if route.secrecy == "none" else ()
        self.inlet = graph.links.inlet(route, name="bridge")
        self._start(retained)

    def _start(self, retained: RetainedClient) -> None:
        route = self.route
        self._credit = CreditSender(
            self._graph,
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
            reject=self._reject,
        )
        self._scope.defer(self._close)
        self._scope.spawn_threadsafe("subscribing", self._subscribe)

    async def _subscribe(self) -> None:
        subject = self._connection.subjects.route_any_site(self.form, self.route.addr)
        self._subscription = await self._connection.transport.subscribe(subject, self._on_arrival)
        self._subscribed_ms = self._clock.mono_ms()
        self._catch_up.subscribed()

    async def _fetch(self, client: RetainedClient, owner: bytes, after: int) -> Retained:
        """Fetch retained values. Their `began` is kept only if the first frame should have arrived here."""
        self._make_room()
        reading_ms = self._clock.mono_ms() - self._subscribed_ms
        found = await client.fetch(owner, self.route.address, self.form, after)
        # Metadata is sent only after a reader has asked for it.
        if found.began is not None and (found.began.age_ms >= reading_ms or self.form == "m"):
            found.began = None
        return found

    def _make_room(self) -> None:
        """Forget the oldest incarnations, so that a producer may restart any number of times. Their events stay in `counters`."""
        tracked = self.inlet.producers()
        newest = {one.producer: one.incarnation for one in tracked}
        former = [one for one in tracked if one.incarnation != newest[one.producer]]
        for one in former[: max(0, len(tracked) - TRACKED_MAX)]:
            producer = Producer(one.producer, one.incarnation)
            self._former_delivered += one.counters.delivered
            self._former_dropped.update(one.counters.dropped, link_loss=self._lost_heads.pop(producer, 0))
            del self._refetched[producer]
            forget_producer(self._graph, self.route, *producer)

    async def _send_credit(self, credit: Credit) -> None:
        subject = self._connection.subjects.route("c", self.route.addr)
        frame = self._sealing.sealer.seal_members(
            FrameKind.CREDIT,
            encode(credit),
            hlc=self._clock.stamp(),
            policy_epoch=self._trust.policy_epoch,
            subject=subject,
        )
        await self._connection.transport.publish(subject, frame)

    def _check_ready(self, producer: Producer) -> None:
        """Become ready if the frames of a producer are accepted and delivered as they arrive."""
        if self._catch_up.follows(producer) and self._opener.replay.takes(*producer):
            self._become_ready()

    def _on_arrival(self, message: Message) -> None:
        if self._paused is None:
            self._on_message(message)
        else:
            self._keep_in_pause(partial(self._on_message, message), len(message.data))

    def _on_message(self, message: Message) -> None:
        if message.data[SENDER] == self._own:
            return  # our own frame: this node also shares the route
        if self._policy_sync.pending.holds(self.route.address, message.data[SENDER_TAG]):
            # An earlier frame of this sender waits for its key, so this one waits behind it.
            self._wait(message)
            return
        try:
            if message.subject != self._subject:
                self._check_subject(message.subject)
            opened = self._opener.open_events(
                self.form,
                self.route.addr,
                message.data,
                allow_plain=self.route.secrecy == "none",
                allow_unsigned=self.route.secrecy == "group",
            )
        except FrameRejected as error:
            if error.reason != "replay" or self._clock.mono_ms() > self._repeats_until_ms:
                self._reject(error.reason, self.route.text)
        except KeyMissing as error:
            if error.because == "epoch":
                self._wait(message)
            else:
                self._reject("epoch", self.route.text)
        else:
            if opened.partial:
                self._frames += 1
            else:
                self._catch_up.received(Producer(opened.sender.tag, opened.header.incarnation), opened)

    def _check_subject(self, subject: str) -> None:
        if self._connection.subjects.address_of(self.form, subject) != self.route.addr:
            raise FrameRejected("route", "the subject of another route")
        self._subject = subject

    def position(self, producer: Producer) -> int | None:
        """The number of the last event of a producer that is here. None if this bridge does not follow it."""
        if self._state != "ready" or not self._catch_up.follows(producer):
            return None
        self._repeats_until_ms = self._clock.mono_ms() + REPEATED_MS
        return self.inlet.last_seq(*producer)

    def pause(self) -> None:
        """Keep what arrives until `unpause`, or until it is too much, because earlier frames may be missing."""
        if self._paused is None:
            self._paused = []
            self._paused_bytes = 0

    def insert(self, missed: Iterable[Message]) -> None:
        """Handle frames before those that are kept. Does nothing if the pause has ended."""
        for message in missed if self._paused is not None else ():
            self._on_message(message)

    def unpause(self) -> None:
        """Handle what was kept, and from now on what arrives."""
        kept = self._paused or []
        self._paused = None
        for handle in kept:
            handle()

    def _keep_in_pause(self, handle: Callable[[], None], size_bytes: int) -> None:
        assert self._paused is not None
        self._paused.append(handle)
        self._paused_bytes += size_bytes
        if len(self._paused) >= PAUSED_MAX or self._paused_bytes >= PAUSED_BYTES_MAX:
            self.unpause()

    def _push(self, opened: Opened, taints: Sequence[Taint]) -> None:
        """Push a batch of events into the graph."""
        header = opened.header
        try:
            taken = self.inlet.push(
                opened.meta,
                self._upcast(header.schema_id, opened.payload),
                producer=header.sender_tag,
                incarnation=header.incarnation,
                taints=(*self._taints, *taints),
            )
        except FrameRejected as error:
            self._reject(error.reason, self.route.text)
        except DecodeError:
            self._reject("batch", self.route.text)
        except SchemaMismatch:
            self._reject("schema", self.route.text)
        except (WouldBlock, TaintExceeded):
            # The inlet is full because its readers are slow, or the route does not allow the events' taints. The events become a
            # gap in the sender's numbers, and count as lost on the link.
            self._reject("limit", self.route.text)
        else:
            self._frames += 1
            producer = Producer(header.sender_tag, header.incarnation)
            if taken.lost:
                self._catch_up.lost(producer, taken.first_seq - taken.lost - 1)
            self._credit.received(*producer, len(opened.payload or b""))
            self._clock.witness(opened.header.hlc)
            newest = self._graph.latest(self.route)
            latency_ns = (
                wall_ns(self._graph) - newest.time if newest is not None and taken.delivered else None
            )
            self._rate.note(self._clock.mono_ns(), taken.delivered, latency_ns)
            self._become_ready()

    def _push_retained(
        self, producer: Producer, found: Retained, next_seq: int, taints: Sequence[Taint]
    ) -> None:
        """Push the retained values of a producer into the graph."""
        events = found.events
        missing = set[int]()
        if self._catch_up.follows(producer) and (attach := self.inlet.attach_seq(*producer)):
            # An answer can overtake frames. Their events are still to come, or will be found missing and fetched then.
            next_seq = self.inlet.last_seq(*producer) + 1
            events = [event for event in events if event.seq < next_seq]
            missing = self._not_latest(producer, {event.seq for event in events if event.seq >= attach})
        batches = [
            (event.meta, self._upcast(found.schema_id, event.payload) if self.form == "d" else None)
            for event in events
        ]
        self.inlet.push_retained(
            batches,
            producer=producer.tag,
            incarnation=producer.incarnation,
            next_seq=next_seq,
            taints=(*self._taints, *taints),
        )
        self._refetched[producer] += len(missing - self._not_latest(producer, missing))
        if found.began is not None:
            first = found.began.first_seq
            attach = self.inlet.attach_seq(*producer)
            fetched = sum(first <= event.seq < attach for event in events)
            self._lost_heads.setdefault(producer, max(0, attach - first - fetched))

    def _not_latest(self, producer: Producer, numbers: set[int]) -> set[int]:
        """Return those event numbers of a producer that are not the latest of a key in this graph."""
        latest = self._graph.latest_by_key(self.route).values() if numbers else ()
        return numbers - {event.seq for event in latest if (event.producer, event.incarnation) == producer}

    def _upcast(self, identity: bytes, payload: bytes | None) -> bytes | None:
        """Convert payloads of an older schema version. One that its upcaster refuses is counted, and has no value here."""
        schema = self.route.schema
        if identity == schema.id:
            return payload
        if identity not in schema.upcasters:
            raise FrameRejected("schema", f"frame of schema {identity.hex()}")

        def upcast(data: bytes) -> bytes | None:
            try:
                return schema.upcast(identity, data)
            except DecodeError:
                self._reject("schema", self.route.text)
                return None

        return payload if payload is None else rewrite_payloads(payload, upcast)

    def _wait(self, message: Message) -> None:
        """Keep a frame until its key arrives."""
        if self._state == "closed":
            return
        sender = message.data[SENDER_TAG]
        now_ms = self._clock.mono_ms()
        self._policy_sync.pending.add(
            self.route.address, sender, message, now_ms, self._on_message, self._give_up
        )
        self._policy_sync.request_keys()

    def _give_up(self, message: Message) -> None:
        """Count the events of a frame whose key did not arrive."""
        self._epoch_unknown += int.from_bytes(message.data[N_EVENTS])
        self._reject("epoch", self.route.text)

    def on_checkpoint(self, producer: Producer, checkpoint: Checkpoint, *, look: bool) -> bool:
        """Apply a producer's checkpoint: events that it sent and this node does not have are lost.

        Frames that were sent before the checkpoint arrive before it, so this also detects a loss at the end. It is applied
        after the frames that have arrived. Return whether the route is quiet: the same checkpoint then changes nothing without `look`.

        :param look: whether a quiet route looks for a local reader that limits producers
        """
        if checkpoint is self._settled:
            self._unchanged += 1
            if (look or self._unchanged < QUIET_BEATS) and self._credit.heartbeat(*producer):
                self._unchanged = 0
            return self._unchanged >= QUIET_BEATS
        if self._paused is not None:
            self._keep_in_pause(partial(self._apply, producer, checkpoint), 0)
        elif self._subscription is not None:
            self._subscription.behind(lambda: self._apply(producer, checkpoint))
        else:
            self._apply(producer, checkpoint)
        return False

    def _apply(self, producer: Producer, checkpoint: Checkpoint) -> None:
        if self._state == "starting" and not self._reads(checkpoint.schema_id):
            self._fail(
                SchemaMismatch(
                    f"{self.route.text} is shared with another schema than the one declared here",
                    fix="declare the route with the producer's schema (`meshfold route show` prints it), or accept it",
                    route=self.route.text,
                    expected=self.route.schema.name,
                    found=checkpoint.schema_name,
                )
            )
            return
        self._keep(producer, checkpoint)
        self._catch_up.heartbeat(producer)
        self._count_lost(producer)
        self._credit.heartbeat(*producer)
        self._check_ready(producer)
        complete = self._catch_up.complete(producer) and producer not in self._recounts
        settled = self._state == "ready" and complete and not self.inlet.held
        self._settled = checkpoint if settled else None
        self._unchanged = 0

    def _count_lost(self, producer: Producer) -> None:
        """Count the events that a producer has sent, and that are neither here nor wait for their key."""
        if (timer := self._recounts.pop(producer, None)) is not None:
            timer.cancel()
        checkpoint = self._checkpoints.get(producer)
        if checkpoint is None or not self._catch_up.follows(producer) or self._state == "closed":
            return
        last_seq = checkpoint.sent_seq
        if (waiting := self._policy_sync.pending.first(self.route.address, producer.tag)) is not None:
            last_seq = min(last_seq, int.from_bytes(waiting.data[FIRST_SEQ]) - 1)
            # This checkpoint may be the last.
            self._recounts[producer] = self._scope.call_later(RECOUNT_S, partial(self._count_lost, producer))
        if last_seq > 0 and (lost := self.inlet.expect(*producer, last_seq)):
            self._catch_up.lost(producer, last_seq - lost)

    def _keep(self, producer: Producer, checkpoint: Checkpoint) -> None:
        """Keep the newest checkpoint of each of the last incarnations of a producer."""
        if producer not in self._checkpoints:
            known = [one for one in self._checkpoints if one.tag == producer.tag]
            for one in known[: max(0, len(known) + 1 - INCARNATIONS_MAX)]:
                del self._checkpoints[one]
                self._unknown_tails.pop(one, None)
        self._checkpoints[producer] = checkpoint
        # If it was only silent, its checkpoint tells how much it sent.
        self._unknown_tails.pop(producer, None)

    def _reads(self, schema_id: bytes) -> bool:
        """Whether the route has this schema, or converts events of it."""
        schema = self.route.schema
        return schema_id == schema.id or schema_id in schema.upcasters

    def _fail(self, error: BaseException) -> None:
        super()._fail(error)
        self._on_end()

    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """Note that an incarnation has ended. After an unclean stop it may have sent more than its last checkpoint says."""
        producer = Producer(tag, incarnation)
        self._settled = None
        self._catch_up.ended(producer)
        self._credit.ended(*producer)
        if not clean and producer in self._checkpoints:
            self._unknown_tails.setdefault(producer, TAP_EVENTS_MAX)

    def flow(self, reader: str) -> list[FlowRow]:
        """The accounting of each incarnation of a producer: `offered = delivered + dropped + pending`.

        Until an open bridge has heard a producer, it has one row without a producer. The node adds `producer_name` and `ended`.
        """
        rows = [
            self._row(reader, Producer(known.producer, known.incarnation), known.counters, known.last)
            for known in self.inlet.producers()
        ]
        if rows or self._state in ("closed", "failed"):
            return rows
        return [self._row(reader, Producer(b"", b""), sum_counters([]), 0)]

    def _row(self, reader: str, producer: Producer, counters: Any, last_seq: int) -> FlowRow:
        checkpoint = self._checkpoints.get(producer)
        lost = dict(counters.dropped)
        head = self._lost_heads.get(producer, 0)
        lost["link_loss"] = lost.get("link_loss", 0) + head
        offered = counters.offered
        pending = counters.pending
        published = counters.offered
        if checkpoint is not None and checkpoint.first_seq:
            attach = self.inlet.attach_seq(*producer)
            have = last_seq - attach + 1
            proven = checkpoint.first_seq + checkpoint.offered - attach
            # The checkpoint may be older than the last frames, whose events were published, too.
            published = max(checkpoint.published, last_seq)
            # The newer of the two views counts. Events that were pending at the producer may have arrived since. If more than
            # those are missing, the rest is unexplained.
            offered = max(proven, have)
            keyless = max(0, checkpoint.sent_seq - last_seq) if producer in self._recounts else 0
            pending = min(checkpoint.pending + keyless, offered - have)
            lost = _with_reasons(lost, checkpoint.dropped, unseen=offered - have - pending)
        offered += head
        unknown = min(lost.get("link_loss", 0), self._epoch_unknown)
        if unknown:
            lost["link_loss"] -= unknown
            lost["epoch_unknown"] = unknown
        lost = {reason: count for reason, count in lost.items() if count}
        return FlowRow(
            route=self.route.text,
            reader=reader,
            producer=producer.tag.hex(),
            incarnation=producer.incarnation.hex(),
            producer_name="",
            ended=False,
            published=published,
            offered=offered,
            delivered=counters.delivered,
            replayed=counters.replayed,
            dropped=lost,
            refetched=min(self._refetched[producer], lost.get("link_loss", 0)),
            pending=pending,
            unexplained=offered - counters.delivered - sum(lost.values()) - pending,
            unknown_tail=self._unknown_tails.get(producer, 0),
            rate_hz=self._rate.rate_hz(self._clock.mono_ns()),
            latency_ms=self._rate.latency_ms(),
            behind_s=0.0,
            behind_unknown=False,
        )

    def latest(self) -> Event[Any] | None:
        """The newest event of the route in this graph."""
        return self._graph.latest(self.route)

    @property
    def rate(self) -> RateMeter:
        """The measured rate and latency."""
        return self._rate

    @property
    def counters(self) -> dict[str, Any]:
        """Over all producers: `frames`, `delivered`, `dropped` by reason, `held` events that wait for credit, `credit_words`
        (messages sent), and `unanswered` queries for retained values.
        """
        total = sum_counters([producer.counters for producer in self.inlet.producers()])
        heads = Counter(link_loss=sum(self._lost_heads.values()))
        return {
            "frames": self._frames,
            "delivered": total.delivered + self._former_delivered,
            "dropped": dict(Counter(total.dropped) + heads + self._former_dropped),
            "held": self.inlet.held,
            "credit_words": self._credit.sent,
            "unanswered": self._catch_up.unanswered,
        }

    async def _close(self) -> None:
        self.unpause()
        self._become_closed()
        self._on_end()
        if self._subscription is not None:
            await self._subscription.close()


def _with_reasons(lost: dict[str, int], dropped: dict[str, int], *, unseen: int) -> dict[str, int]:
    """Move lost events to the reasons that the producer counted: first those of gaps, then those that no frame has shown yet."""
    found = dict(lost)
    for reason, count in dropped.items():
        gaps = min(found.get("link_loss", 0), count)
        if gaps:
            found["link_loss"] -= gaps
        ahead = min(unseen, count - gaps)
        unseen -= ahead
        found[reason] = found.get(reason, 0) + gaps + ahead
    return found
