"""Receives the heartbeats of other nodes, and applies what their senders are authorised to report.

The authorisation is checked for each full heartbeat, and again when the sender's grants or the policy change.
For a delta, only the new routes are checked.
"""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import FrameRejected, KeyMissing, TransportClosed
from meshfold_core.model.address import Address
from meshfold_core.model.registry import FrameKind
from meshfold_core.ports.transport import Message, Subscribed, TransportEvent
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.live.catch_up import Producer
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.introduced import IdentityEnvelope
from meshfold_mesh.member.pattern_uses import uses_among
from meshfold_mesh.member.policy_sync import OTHER_LIFE, PolicySync
from meshfold_mesh.member.route_claims import RouteUse, parse_address
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.presence.heartbeat_stream import BEAT_NOW, PULSE, RESYNC, HeartbeatReader
from meshfold_mesh.presence.heartbeats import Heartbeats
from meshfold_mesh.protocol.limits import HEARTBEAT_BYTES
from meshfold_mesh.protocol.records import Heartbeat, HeartbeatDelta, Tally, decode
from meshfold_mesh.rpc.clock_check import ClockCheck
from meshfold_security import Header, Identity, Opener, StartRecord
from meshfold_security.stamps import first_stamp, stamp_ms

__all__ = ("HeartbeatReceiver",)

#: The rejection reasons for a frame whose timestamp is too far from this node's clock.
WRONG_TIME: Final = frozenset(("clock", "age"))
#: Rechecking one route of a heartbeat is charged as this many bytes.
RECHECK_BYTES: Final = 32
#: A heartbeat is checked again after this time, because grants expire.
RECHECK_MS: Final = 60_000


class _Followed(msgspec.Struct):
    """The heartbeats on one subject."""

    sender: Identity
    incarnation: bytes
    stream: HeartbeatReader
    #: bytes of its first message, which has the grants
    size: int
    #: the sender's authorisation state when the whole heartbeat passed the check, and until when that is
    #: valid; None if it did not pass
    standing: object = None
    until_ms: int = 0


class HeartbeatReceiver:
    """Receives the heartbeats of one node."""

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        opener: Opener,
        connection: BrokerConnection,
        diagnostics: Diagnostics,
        scope: Scope,
        bridges: Bridges,
        clock_check: ClockCheck,
        heartbeats: Heartbeats,
        policy_sync: PolicySync,
    ) -> None:
        self._policy_sync = policy_sync
        self._me = me
        self._trust = trust
        self._opener = opener
        self._connection = connection
        self._diagnostics = diagnostics
        self._bridges = bridges
        self._clock_check = clock_check
        self._heartbeats = heartbeats
        self._subscriptions: dict[str, Subscribed] = {}
        self._subscribing = asyncio.Lock()
        self._scope = scope
        #: by subject: at most three for each member of the directory
        self._followed: dict[str, _Followed] = {}
        self._read_bytes = me.budgets.create(HEARTBEAT_BYTES)
        self._echo_ns: int | None = None
        connection.transport.on_event(self._on_transport_event)
        trust.known_voters.on_change(self._follow_role)
        me.reporting.listeners.append(self._follow_rate)
        #: since the node has last connected
        self.has_heard_voter = False
        me.reporting.needs.append(self._needs_fast_rate)

    async def start(self) -> None:
        """Subscribe to what a node of this role receives, and to nothing else. Idempotent."""
        async with self._subscribing:
            wanted = self._subjects()
            for subject in sorted(wanted - self._subscriptions.keys()):
                self._subscriptions[subject] = await self._connection.transport.subscribe(
                    subject, self._on_message
                )
            for subject in sorted(self._subscriptions.keys() - wanted):
                await self._subscriptions.pop(subject).close()

    def _on_transport_event(self, event: TransportEvent) -> None:
        # A node logs in again when it becomes a voter, or stops being one.
        if event.kind == "connected":
            self.has_heard_voter = False
            self._follow_role()

    def _needs_fast_rate(self) -> bool:
        """Whether it has heard no voter on this connection, or may be a clone."""
        problems = self._diagnostics.problems.open()
        is_clone = any(self._trust.sees_us_twice.values()) or any(
            own.subject == OTHER_LIFE for own in problems
        )
        return is_clone or not self.has_heard_voter

    def _follow_rate(self) -> None:
        if self._me.reporting.is_low:
            self._trust.directory.expect_low_rate(self._trust.voters_by_tag)
        self._follow_role()

    def _follow_role(self) -> None:
        if self._subscriptions and self._subscriptions.keys() != self._subjects():
            self._scope.isolate("subscribing to heartbeats", self.start())

    def _subjects(self) -> set[str]:
        """A voter receives all heartbeats.

        Other nodes receive those of the voters, those sent to them, and their own.
        """
        subjects = self._connection.subjects
        own = self._me.identity.tag
        if self._me.quiet:
            return {subjects.voter_beat(None)}
        if self._trust.is_voter:
            return {subjects.beats, subjects.beats_to(own)}
        of_voters = subjects.voter_beat(None, is_low_rate=self._me.reporting.is_low)
        return {of_voters, subjects.node("h", own), subjects.beats_to(own)}

    def echo_age_s(self) -> float | None:
        """Seconds since one of our own heartbeats came back, which proves that our messages arrive.

        None if none did yet.
        """
        return None if self._echo_ns is None else (self._me.clock.mono_ns() - self._echo_ns) / 1e9

    def _on_message(self, message: Message) -> None:
        try:
            if message.data.startswith(PULSE):
                self._on_pulse(message)
            elif message.data == BEAT_NOW:
                self._heartbeats.beat_soon()
            elif message.data.startswith(RESYNC):
                self._heartbeats.resync(message.data[len(RESYNC) :].decode(errors="replace"))
            else:
                self._on_signed(message)
        except FrameRejected as error:
            self._diagnostics.refusals.reject(error.reason, message.subject)
        except KeyMissing:
            self._diagnostics.refusals.reject("epoch", message.subject)
            self._policy_sync.keys_wanted.set()
            if IdentityEnvelope.parse(message.data).sender_tag in self._trust.voters_by_tag:
                # It may confirm a policy that this node has missed.
                self._policy_sync.request_keys()

    def _on_pulse(self, message: Message) -> None:
        followed = self._followed.get(message.subject)
        now_ms = self._me.clock.now_ms()
        mono_ms = self._me.clock.mono_ms()
        if followed is None or not followed.stream.take_pulse(message.data, now_ms):
            self._ask_for_whole(message.subject)
            return
        if self._trust.is_retired(followed.sender):
            raise FrameRejected("revoked", f"{followed.sender.name} was retired")
        try:
            self._opener.starts.check(
                followed.sender.tag, followed.incarnation, first_stamp(now_ms), now_ms, mono_ms
            )
        except FrameRejected:
            # Only a signed timestamp can show whether the pulse was late or a clone is running.
            self._ask_for_whole(message.subject)
        else:
            self._advance(followed, mono_ms)

    def _on_signed(self, message: Message) -> None:
        introduced = IdentityEnvelope.parse(message.data)
        directory = self._trust.directory
        # Only a whole heartbeat has the identity record.
        sender = (
            directory.admit(introduced.identity)
            if introduced.identity
            else directory.lookup(introduced.sender_tag)
        )
        if sender is None:
            self._ask_for_whole(message.subject)
            return
        header, heartbeat = self._open(message, sender, introduced.sealed)
        followed = self._followed.get(message.subject)
        signed_ms = stamp_ms(header.hlc)
        if followed is not None and followed.incarnation != header.incarnation:
            followed = None
        if not heartbeat.base:
            stream = HeartbeatReader(heartbeat, signed_ms)
            followed = _Followed(sender, header.incarnation, stream, len(message.data))
            self._followed[message.subject] = followed
        elif followed is None or not followed.stream.take_changes(heartbeat, signed_ms):
            # Once for each heartbeat, however many messages it has.
            if not heartbeat.more:
                self._ask_for_whole(message.subject)
            return
        self._advance(followed, self._me.clock.mono_ms(), paid=not heartbeat.base)
        if followed.stream.heartbeat.closing and not heartbeat.more:
            del self._followed[message.subject]

    def _ask_for_whole(self, subject: str) -> None:
        """Request a full heartbeat from the sender on a subject.

        The request needs no signature, because it affects only the size of the next heartbeat.
        """
        subjects = self._connection.subjects
        with contextlib.suppress(TransportClosed):
            to = subjects.beat(self._me.identity.tag, subjects.sender_of_beat(subject))
            self._connection.transport.send(to, RESYNC + subject.encode())

    def _advance(self, followed: _Followed, mono_ms: int, *, paid: bool = False) -> None:
        """Apply the newest heartbeat of a stream, if it is complete.

        :param paid: whether all of it came in one message, which was already charged to the sender's rate
            limit
        """
        difference = followed.stream.difference
        if difference is None:
            return
        me = self._me
        sender = followed.sender
        incarnation = followed.incarnation
        heartbeat = followed.stream.heartbeat
        if incarnation == me.graph.incarnation and me.is_ours(sender):
            self._echo_ns = mono_ms * 1_000_000
            return
        for row in heartbeat.groups:
            if row.policy:
                self._policy_sync.take_heartbeat(sender.tag, row.policy)
        if self._is_still_entitled(followed, difference, mono_ms):
            self._opener.record_tallies(sender.tag, incarnation, _floors(difference.routes))
            if self._uses_ours(difference.reads):
                self._heartbeats.beat_soon()
            self._take(sender, incarnation, heartbeat, difference)
            return
        followed.standing = None
        if not paid:
            # The checks take as long as for the whole heartbeat, however short this message was.
            size = followed.size + RECHECK_BYTES * (len(heartbeat.routes) + len(heartbeat.reads))
            self._charge(sender, size)
        if self.apply(sender, incarnation, heartbeat):
            followed.standing = self._trust.book.standing_of(sender.tag)
            followed.until_ms = mono_ms + RECHECK_MS

    def _charge(self, sender: Identity, size_bytes: int) -> None:
        if not self._read_bytes.try_charge(sender.name, size_bytes):
            raise FrameRejected("limit", f"{sender.name} is over its budget")

    def _is_still_entitled(self, followed: _Followed, difference: HeartbeatDelta, mono_ms: int) -> bool:
        """Return whether the sender is authorised for its last heartbeat and for the additions."""
        trust = self._trust
        sender = followed.sender
        if mono_ms >= followed.until_ms or followed.standing != trust.book.standing_of(sender.tag):
            return False
        if followed.stream.heartbeat.groups and sender.tag not in trust.voters_by_tag:
            return False
        if not difference.shared and not difference.reads:
            return True
        try:
            owned = trust.claims.owned(sender, difference.shared)
            used = trust.claims.used(sender, difference.reads)
        except FrameRejected:
            # The check of the full heartbeat will reject and count it.
            return False
        return len(owned) == len(difference.shared) and len(used) == len(difference.reads)

    def _open(self, message: Message, sender: Identity, sealed: bytes) -> tuple[Header, Heartbeat]:
        me = self._me
        subjects = self._connection.subjects
        if self._trust.is_retired(sender):
            raise FrameRejected("revoked", f"{sender.name} was retired")
        theirs = subjects.node("h", sender.tag)
        to_us = subjects.beat(sender.tag, me.identity.tag)
        to_all = subjects.voter_beat(sender.tag), subjects.voter_beat(sender.tag, is_low_rate=True)
        if message.subject not in (theirs, to_us, *to_all):
            raise FrameRejected("role", "a heartbeat on another node's subject")
        try:
            opened = self._opener.open_members(sealed, theirs)
        except FrameRejected as error:
            if error.reason in WRONG_TIME:
                self._clock_check.suspect(sender)
            raise
        if opened.header.kind != FrameKind.HEARTBEAT or opened.sender.tag != sender.tag:
            raise FrameRejected("kind", "not this node's heartbeat")
        self._charge(sender, len(sealed))
        self._clock_check.observe(sender, stamp_ms(opened.header.hlc))
        me.clock.witness(opened.header.hlc)
        heartbeat = decode(opened.body, Heartbeat)
        if heartbeat.name != sender.name:
            raise FrameRejected("member", f"{sender.name} calls itself {heartbeat.name[:60]!r}")
        return opened.header, heartbeat

    def apply(self, sender: Identity, incarnation: bytes, heartbeat: Heartbeat) -> bool:
        """Check and apply a heartbeat from any incarnation other than this process.

        Return whether all of it was accepted.
        """
        self._trust.add_grants(sender, heartbeat.grants)
        try:
            entitled = self._entitled(sender, heartbeat)
            self._apply_security(sender, incarnation, entitled)
        except FrameRejected as error:
            self._diagnostics.refusals.reject(error.reason, f"heartbeat of {sender.name}")
            return False
        if self._me.is_ours(sender) and not self._me.quiet:
            return False
        if self._is_new_user(sender, incarnation, entitled):
            self._heartbeats.beat_soon()
        self._take(sender, incarnation, entitled)
        return entitled is heartbeat and all(
            self._trust.book.has(sender.tag, raw) for raw in heartbeat.grants
        )

    def _is_new_user(self, sender: Identity, incarnation: bytes, heartbeat: Heartbeat) -> bool:
        """Whether the sender has begun to use one of our routes, and so waits for our heartbeat."""
        directory = self._trust.directory
        last = directory.last(sender.tag) if directory.incarnation(sender.tag) == incarnation else None
        return self._uses_ours(set(heartbeat.reads).difference(last.reads if last is not None else ()))

    def _uses_ours(self, uses: Iterable[str]) -> bool:
        return any(uses_among(list(map(RouteUse.parse, uses)), self._bridges.outgoing))

    def _take(
        self,
        sender: Identity,
        incarnation: bytes,
        heartbeat: Heartbeat,
        difference: HeartbeatDelta | None = None,
    ) -> None:
        """Pass a checked heartbeat to the directory and the bridges."""
        directory = self._trust.directory
        former = directory.incarnation(sender.tag)
        last = directory.last(sender.tag)
        if directory.heard(sender.tag, incarnation, heartbeat, difference) and former is not None:
            self._bridges.producer_ended(sender.tag, former, clean=last is not None and last.closing)
        if sender.tag in self._trust.voters_by_tag:
            self.has_heard_voter = True
            if former != incarnation:
                # A voter that has restarted waits for a heartbeat.
                self._me.reporting.check_soon()
            if self._me.reporting.is_low:
                # One at the fast rate may have been in transit when the rate changed.
                directory.expect_low_rate([sender.tag])
        self._bridges.on_tallies(Producer(sender.tag, incarnation), heartbeat.routes, difference)
        if heartbeat.closing:
            self._bridges.producer_ended(sender.tag, incarnation, clean=True)

    def _entitled(self, sender: Identity, heartbeat: Heartbeat) -> Heartbeat:
        """Return the heartbeat without the parts that its sender may not report.

        The same object is returned if nothing was removed. Only a route's owner may report its counters and
        schema, only a node that may use a route counts as its user, and only a voter may report the state of
        the control log.

        :raises FrameRejected: with reason `route` if the heartbeat names something that is not a route
        """
        claims = self._trust.claims
        owned = set(claims.owned(sender, (route.address for route in heartbeat.routes)))
        entitled = structs.replace(
            heartbeat,
            routes=[route for route in heartbeat.routes if route.address in owned],
            reads=[str(use) for use in claims.used(sender, heartbeat.reads)],
            groups=heartbeat.groups if sender.tag in self._trust.voters_by_tag else [],
        )
        return heartbeat if entitled == heartbeat else entitled

    def _apply_security(self, sender: Identity, incarnation: bytes, heartbeat: Heartbeat) -> None:
        """Apply what a heartbeat says of its sender's incarnation, wrapping key and frame counters.

        :raises FrameRejected: if a record in it does not verify
        """
        me = self._me
        opener = self._opener
        if heartbeat.start:
            self._record_start(sender, incarnation, heartbeat.start)
            # Heartbeats of the previous run can arrive late. They are accepted only if they predate this run.
            start = me.start_record
            is_twin = me.is_ours(sender) and start is not None and incarnation != start.predecessor
            if is_twin and not opener.starts.is_refused(sender.tag, incarnation):
                alarm = f"ALARM: another process is this node, in its run {incarnation.hex()}"
                self._diagnostics.problems.report(OTHER_LIFE, alarm)
        if sender.tag in self._trust.voters_by_tag:
            self._trust.sees_us_twice[sender.tag] = me.identity.tag in heartbeat.clones
        if heartbeat.wrap:
            self._trust.directory.take_wrap(sender.tag, heartbeat.wrap)
        floors = _floors(heartbeat.routes)
        opener.record_tallies(sender.tag, incarnation, floors)
        hears_us = heartbeat.heard.get(me.identity.tag.hex()) == me.graph.incarnation
        if hears_us and opener.replay.guarded:
            opener.replay.prove(
                sender.tag, incarnation, {address.digest: floor for address, floor in floors.items()}
            )

    def _record_start(self, sender: Identity, incarnation: bytes, raw: bytes) -> None:
        starts = self._opener.starts
        newest = starts.newest(sender.tag)
        if newest is not None and newest.raw == raw:
            return
        record = StartRecord.parse(raw, cluster=self._me.context.cluster)
        if record.node_pub != sender.node_pub or record.incarnation != incarnation:
            raise FrameRejected("incarnation", "the start record of another incarnation")
        clock = self._me.clock
        may_restore = sender.tag not in self._trust.known_voters.replicas
        starts.add_start(record, clock.mono_ms(), wall_ms=clock.now_ms(), may_restore=may_restore)

    def mark_silent(self) -> None:
        """Record that producers that went silent have stopped uncleanly."""
        directory = self._trust.directory
        for tag in directory.tags():
            heartbeat = directory.last(tag)
            incarnation = directory.incarnation(tag)
            silent = heartbeat is not None and not heartbeat.closing and not directory.alive(tag)
            if silent and incarnation is not None:
                self._bridges.producer_ended(tag, incarnation, clean=False)


def _floors(routes: list[Tally]) -> dict[Address, tuple[int, int]]:
    """The frame counters of the routes on which something was sent."""
    sent = (route for route in routes if route.generation or route.frame_ctr)
    return {parse_address(route.address): (route.generation, route.frame_ctr) for route in sent}
