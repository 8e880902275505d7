"""Reliable, ordered, congestion-controlled delivery of messages to the peer.

`PeerConnection` has no socket, clock or task. It survives reconnects and rekeying. When either end restarts,
both discard the messages in flight.
"""

from collections.abc import Callable
from typing import Final

from meshfold_core.errors import FrameRejected
from meshfold_core.record_codec import RUNNING_LEVEL_MIN, split_level
from meshfold_mesh.sites.connection.liveness import CALL_INTERVALS_MAX, Liveness
from meshfold_mesh.sites.connection.meter import BudgetMeter, Now
from meshfold_mesh.sites.connection.packets import PACKET, Packet, Ping, Segment
from meshfold_mesh.sites.connection.peer_clock import PeerClock
from meshfold_mesh.sites.connection.stream import ACKNOWLEDGE_MS, InboundStream, OutboundStream
from meshfold_mesh.sites.messages import MESSAGES, BundleFragment, Message, RpcFragment
from meshfold_mesh.sites.state.journal import LinkTotals
from meshfold_security.tunnel import KNOCK, Tunnel, is_handshake

__all__ = ("VERSION", "PeerConnection")

#: The subject of the problem that the peer has not been upgraded.
VERSION: Final = "version"
#: The minimum intervals between handshakes that an unauthenticated party on the path can trigger.
KNOCK_INTERVALS: Final = 2
#: After this many such handshakes in one conversation, another one also needs an unanswered probe.
KNOCKS_MAX: Final = 3
#: The age at which the peer's clock is read again.
READING_MS: Final = 300 * 1000
#: A segment is deflated if none of its messages is larger. Larger ones are mostly ciphertext.
DEFLATED_BYTES_MAX: Final = 2048
#: A segment with less room than this is full.
ROOM_BYTES_MIN: Final = 128


class _SegmentBuffer:
    """The messages of the next segment."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.size_bytes = 0
        self.deflate = True


class PeerConnection:
    """One end of the connection. Each round is `start`, any number of `send` calls, and `finish`."""

    def __init__(
        self,
        tunnel: Tunnel,
        totals: LinkTotals,
        meter: BudgetMeter,
        interval_ms: int,
        may_reply: Callable[[bool], bool],
    ) -> None:
        self._may_reply = may_reply
        self._tunnel = tunnel
        self._totals = totals
        self._meter = meter
        self._interval_ms = interval_ms
        self._liveness = Liveness(interval_ms)
        self._out: list[bytes] = []
        self._replies: dict[bytes, None] = {}
        self._online = False
        #: whether the peer seems not to know the current tunnel session
        self._knocked = False
        #: the `answer` field of the pending ping, or None if no ping is pending
        self._ping: bool | None = None
        #: whether the control allowance had room when this round began
        self._may_send_control = False
        #: reported in every packet
        self.lagging = False
        #: the number of conversations; a new one begins whenever either end restarts
        self.conversations = 0
        self._begin()

    def _begin(self) -> None:
        self._conversation = self._tunnel.conversation
        self._knocks_left = KNOCKS_MAX
        self._outbound = OutboundStream()
        self._inbound = InboundStream()
        self._buffer = _SegmentBuffer()
        self.peer_clock = PeerClock()

    @property
    def _response_timeout_ms(self) -> int:
        return ACKNOWLEDGE_MS + 2 * self._outbound.window.round_trip_ms

    def is_present(self, now: Now) -> bool:
        """Return whether the peer is responding."""
        return self._tunnel.connected and self._liveness.is_present(now.mono_ms, self._response_timeout_ms)

    def receive(self, message: bytes, now: Now) -> list[Message]:
        """Handle untrusted bytes from the network, and return the messages that are next in order.

        Invalid input is counted by reason.
        """
        try:
            if message == KNOCK:
                self._knocked = True
            elif is_handshake(message):
                self._greet(message, now)
            else:
                return self._take(message, now)
        except FrameRejected as error:
            self._totals.reject(error.reason)
            self._knocked |= error.reason == "tag" and not is_handshake(message)
        return []

    def _greet(self, message: bytes, now: Now) -> None:
        tunnel = self._tunnel
        rekey_ms = tunnel.rekey_ms
        reply = tunnel.greet(message, now.mono_ms, self._may_reply)
        if reply is not None:
            self._replies[reply] = None
        if tunnel.refusal:
            self._totals.their_problems = {"admission": tunnel.refusal}
        if self._follow_conversation() or tunnel.rekey_ms != rekey_ms:
            # The peer switches to the new keys once it receives a packet that is encrypted with them.
            self._knocked = False
            self._ping = False

    def _follow_conversation(self) -> bool:
        is_new = self._conversation != self._tunnel.conversation
        if is_new:
            self.conversations += 1
            self._begin()
        return is_new

    def _take(self, message: bytes, now: Now) -> list[Message]:
        counter, body = self._tunnel.open(message)
        self._follow_conversation()
        totals = self._totals
        if split_level(body)[0] < RUNNING_LEVEL_MIN:
            totals.problems[VERSION] = (
                "the other site runs Meshfold 0.4, and counts as offline until it is upgraded"
            )
            raise FrameRejected("version", "a packet of format level 3")
        acknowledgement, lagging, content = PACKET.decode_untrusted(body)
        totals.problems.pop(VERSION, None)
        totals.sender_lagging = lagging
        totals.received_bytes += len(message)
        totals.heard_ms = now.wall_ms
        self._knocked = False
        self._liveness.heard(now.mono_ms)
        self._inbound.saw(counter)
        self._outbound.take(acknowledgement, now.mono_ms)
        if isinstance(content, Ping):
            self.peer_clock.take(content.clock_ms, now.mono_ms)
            if not content.answer and self._ping is None:
                self._ping = True
        elif content is not None:
            self._liveness.active(now.mono_ms)
            self._inbound.take(content, now.mono_ms)
        messages: list[Message] = []
        for segment in self._inbound.ready():
            try:
                messages += MESSAGES.decode_untrusted(self._inbound.body_of(segment))
            except FrameRejected as error:
                totals.reject(error.reason)
        return messages

    def _call_due_ms(self) -> int:
        liveness = self._liveness
        oldest_ms = self._outbound.oldest_ms()
        read_ms = self.peer_clock.read_ms
        wanted_ms = (
            None if oldest_ms is None else oldest_ms + self._response_timeout_ms,
            0 if read_ms is None else read_ms + max(READING_MS, CALL_INTERVALS_MAX * self._interval_ms),
            self._tunnel.rekey_ms or 0,
        )
        due_ms = liveness.due_ms(
            min(at_ms for at_ms in wanted_ms if at_ms is not None), self._response_timeout_ms
        )
        if self._knocked and self._knocks_left:
            return min(due_ms, (liveness.called_ms or 0) + KNOCK_INTERVALS * self._interval_ms)
        return due_ms

    def due_ms(self, now: Now) -> int:
        """Return when the next round is due, unless something arrives before."""
        offline_ms = self._liveness.offline_ms(self._response_timeout_ms) if self.is_present(now) else None
        acknowledge_ms = self._inbound.due_ms if self._online else None
        owes = self._online and (self._ping is not None or self._replies or self._outbound.lost())
        times_ms = (self._call_due_ms(), offline_ms, acknowledge_ms, now.mono_ms if owes else None)
        return min(at_ms for at_ms in times_ms if at_ms is not None)

    def start(self, now: Now, *, online: bool) -> None:
        """Start a round by sending the handshakes, probes and retransmissions that are due.

        :param online: False while the relay is disconnected
        """
        tunnel = self._tunnel
        tunnel.expire(now.mono_ms)
        is_back = online and not self._online
        self._online = online
        self._may_send_control = online and self._meter.allows_control()
        if not tunnel.connected:
            self._ping = None
        if online:
            # Replies have their own budget, so that replayed hellos take nothing from events and receipts.
            self._out += self._replies
            self._totals.sent_bytes += sum(map(len, self._replies))
        self._replies = {}
        if (self._may_send_control or not online) and (is_back or now.mono_ms >= self._call_due_ms()):
            if online:
                self._call(now)
            self._liveness.called(now.mono_ms)
        if online and tunnel.connected:
            self._repair(now)

    def _call(self, now: Now) -> None:
        tunnel = self._tunnel
        is_overdue = self._liveness.is_overdue(now.mono_ms, self._response_timeout_ms)
        if (self._knocked and (self._knocks_left or is_overdue)) or now.mono_ms >= (tunnel.rekey_ms or 0):
            self._emit(tunnel.call(now.wall_ms), control=True)
            self._knocks_left = max(0, self._knocks_left - self._knocked)
            self._knocked = False
        if tunnel.connected:
            self._ping = False

    def _repair(self, now: Now) -> None:
        meter = self._meter
        for segment in self._outbound.lost():
            is_spent = meter.left_bytes() <= 0
            if is_spent and not meter.allows_control():
                return
            self._totals.repair_bytes += self._send_segment(segment, now, control=is_spent)

    @property
    def unsent_bytes(self) -> int:
        """The bytes that `send` has accepted but the meter has not counted yet."""
        return self._buffer.size_bytes

    def room_bytes(self, now: Now, *, urgent: bool) -> int:
        """Return how large the next message should be; 0 if none may be sent now."""
        is_open = self._online and self.is_present(now)
        return (
            self._unfilled_bytes(now)
            if is_open and self._outbound.has_room(now.mono_ms, urgent=urgent)
            else 0
        )

    def _unfilled_bytes(self, now: Now) -> int:
        return self._outbound.window.segment_bytes(now.mono_ms) - self._buffer.size_bytes

    def send(self, message: Message, now: Now) -> None:
        """Add a message to the stream. Call it only while there is room."""
        buffer = self._buffer
        size_bytes = len(MESSAGES.encode([message])) - 1  # without the header of the list
        buffer.messages.append(message)
        buffer.size_bytes += size_bytes
        # An RPC message can contain plaintext, which the length of a compressed segment would leak.
        buffer.deflate &= size_bytes <= DEFLATED_BYTES_MAX and not isinstance(message, RpcFragment)
        if not isinstance(message, BundleFragment | RpcFragment):
            self._meter.count_control(size_bytes)
        if self._unfilled_bytes(now) < ROOM_BYTES_MIN:
            self._flush(now)

    def _flush(self, now: Now) -> None:
        buffer = self._buffer
        self._buffer = _SegmentBuffer()
        segment = self._outbound.new_segment(MESSAGES.encode(buffer.messages), deflate=buffer.deflate)
        self._send_segment(segment, now, control=False)
        self._liveness.active(now.mono_ms)

    def finish(self, now: Now) -> list[bytes]:
        """Finish a round, and return the packets to send."""
        if self._buffer.messages:
            self._flush(now)
        if self._may_send_control and self._tunnel.connected:
            due_ms = self._inbound.due_ms
            if self._ping is not None:
                self._send_packet(Ping(self._ping, now.mono_ms), control=True)
            elif due_ms is not None and now.mono_ms >= due_ms:
                self._send_packet(None, control=True)
            self._ping = None
        self._totals.offline = not self.is_present(now)
        out = self._out
        self._out = []
        return out

    def _send_segment(self, segment: Segment, now: Now, *, control: bool) -> int:
        size_bytes = self._send_packet(segment, control=control)
        self._outbound.sent(segment, self._tunnel.sent, now.mono_ms)
        return size_bytes

    def _send_packet(self, content: Segment | Ping | None, *, control: bool) -> int:
        packet = Packet(self._inbound.acknowledge(), self.lagging, content)
        return self._emit(self._tunnel.seal(PACKET.encode(packet)), control=control)

    def _emit(self, message: bytes, *, control: bool) -> int:
        self._out.append(message)
        self._meter.count(len(message))
        if control:
            self._meter.count_control(len(message))
        return len(message)
