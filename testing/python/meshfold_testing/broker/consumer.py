"""JetStream consumers, which deliver the messages of a stream once and in order.

A push consumer delivers while a client subscribes to exactly its inbox, and is deleted after a period without
a subscriber. Two mechanisms apply backpressure: flow control limits the bytes sent until the client responds
to a flow control request, and the window limits the number of unacknowledged messages.

A pull consumer has no inbox. It delivers what each pull request specifies, and is deleted after a period
without requests.

Consumers are kept in memory, so they do not survive a restart of the broker.
"""

import asyncio
import os
from collections import deque
from collections.abc import Callable
from typing import Annotated, Final, Literal

import msgspec

from meshfold_testing.broker.errors import ApiError
from meshfold_testing.broker.router import Packet, Router
from meshfold_testing.broker.store import Record, Stream
from meshfold_testing.broker.subjects import PatternTree
from meshfold_testing.broker.timers import Timer
from meshfold_testing.broker.times import parse_time

__all__ = ("Consumer", "ConsumerConfig", "PullRequest")

#: The initial and the maximum number of bytes in flight under flow control.
#: The limit doubles with each response.
FLOW_BYTES: Final = 2 * 1024 * 1024
FLOW_BYTES_MAX: Final = 32 * 1024 * 1024


class ConsumerConfig(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The settings of a consumer that are implemented. Durations are in ns."""

    name: str
    #: empty for a pull consumer
    deliver_subject: str = ""
    mem_storage: bool
    filter_subjects: list[str] | None = None
    deliver_policy: Literal["all", "by_start_sequence", "by_start_time"] = "all"
    opt_start_seq: int = 0
    opt_start_time: str | None = None
    ack_policy: Literal["none", "all"] = "none"
    ack_wait: int = 30 * 10**9
    max_ack_pending: int = 1000
    max_deliver: int = -1
    flow_control: bool = False
    idle_heartbeat: int = 0
    inactive_threshold: int = 5 * 10**9
    headers_only: bool = False
    num_replicas: Literal[0, 1] = 0

    @property
    def filters(self) -> list[bytes]:
        """The subjects as on the wire."""
        return [subject.encode() for subject in self.filter_subjects or ()]


class PullRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A pull request. Only requests that set both limits and do not wait are implemented."""

    batch: Annotated[int, msgspec.Meta(gt=0)]
    max_bytes: Annotated[int, msgspec.Meta(gt=0)]
    no_wait: bool


class _FlowControl:
    def __init__(self) -> None:
        self.limit_bytes = FLOW_BYTES
        self.unanswered_bytes = 0
        #: the reply subject of the open request, and the bytes that its response confirms
        self.request = b""
        self.requested_bytes = 0

    def answered(self) -> None:
        self.limit_bytes = min(2 * self.limit_bytes, FLOW_BYTES_MAX)
        self.unanswered_bytes -= self.requested_bytes
        self.request = b""


def _tree_of(filters: list[bytes]) -> PatternTree[bytes]:
    tree: PatternTree[bytes] = PatternTree()
    for pattern in filters or [b">"]:
        tree.add(pattern, pattern)
    return tree


class Consumer:
    """A consumer. It begins with `start`.

    :param unused: called when the consumer has been inactive for too long
    :raises ValueError: if the start time is malformed
    """

    def __init__(
        self, config: ConsumerConfig, stream: Stream, router: Router, unused: Callable[[], None]
    ) -> None:
        self.config = config
        self._stream = stream
        self._router = router
        self._loop = asyncio.get_running_loop()
        self._inbox = config.deliver_subject.encode()
        self._filters = config.filters
        self._wanted = _tree_of(self._filters)
        self._names = f"{stream.config.name}.{config.name}".encode()
        if config.opt_start_time is None:
            self._next_seq = max(config.opt_start_seq, stream.first_seq, 1)
        else:
            self._next_seq = stream.seq_at(parse_time(config.opt_start_time))
        self._delivered = 0
        self._listened_to = False
        self._flow = _FlowControl()
        #: number in the stream, and when it leaves the window by the clock of the event loop
        self._window: deque[tuple[int, float]] = deque()
        self._delivered_at = self._loop.time()
        self._heartbeat = Timer(self._beat)
        self._window_timer = Timer(self._expire_window)
        self._unused_timer = Timer(unused, restart_after_jump=True)

    def start(self) -> None:
        """Deliver from now on."""
        self._router.watch(self._inbox, self._check_interest)
        if self.config.idle_heartbeat:
            self._heartbeat.start(self.config.idle_heartbeat / 1e9)
        self._check_interest()

    def update(self, config: ConsumerConfig) -> None:
        """Continue at the same message with other settings.

        :raises ApiError: if they have another inbox, and a client still subscribes to the present one
        """
        inbox = config.deliver_subject.encode()
        if inbox != self._inbox and self._listened_to:
            raise ApiError(400, 10013, "consumer name already in use")
        self._router.unwatch(self._inbox, self._check_interest)
        self.config = config
        self._inbox = inbox
        self._filters = config.filters
        self._wanted = _tree_of(self._filters)
        self._router.watch(self._inbox, self._check_interest)
        self._check_interest()

    def stop(self) -> None:
        """End it."""
        self._router.unwatch(self._inbox, self._check_interest)
        for timer in (self._heartbeat, self._window_timer, self._unused_timer):
            timer.stop()

    def info(self) -> dict[str, object]:
        """Return the response to a consumer info request."""
        return {
            "stream_name": self._stream.config.name,
            "name": self.config.name,
            "config": self.config,
            "delivered": {"consumer_seq": self._delivered, "stream_seq": self._next_seq - 1},
            "num_ack_pending": len(self._window),
            "num_pending": self._stream.count_from(self._filters, self._next_seq),
        }

    def on_stored(self, subject: bytes) -> None:
        """The stream has a new message."""
        if self._wanted.match(subject):
            self.deliver()

    def on_flow_answer(self, subject: bytes) -> None:
        """The client has responded to a flow control request."""
        if subject == self._flow.request:
            self._flow.answered()
            self.deliver()

    def on_acknowledged(self, seq: int) -> None:
        """The client has acknowledged all messages up to a number."""
        while self._window and self._window[0][0] <= seq:
            self._window.popleft()
        self.deliver()

    def on_removed(self) -> None:
        """Messages were removed from the stream, and so from the window."""
        self._window = deque(entry for entry in self._window if entry[0] in self._stream.records)
        self.deliver()

    def deliver(self) -> None:
        """Send as many messages as it may."""
        while (
            self._listened_to
            and self._flow.unanswered_bytes <= self._flow.limit_bytes
            and not 0 < self.config.max_ack_pending <= len(self._window)
        ):
            record = self._stream.next_from(self._filters, self._next_seq)
            if record is None:
                break
            self._send(record)
        if self._window and not self._window_timer.running:
            self._window_timer.start(self._window[0][1] - self._loop.time())

    def pull(self, request: PullRequest, inbox: bytes) -> None:
        """Deliver a batch, and a status that says why it has ended.

        There is none if it has exactly `max_bytes`.
        """
        self._unused_timer.start(self.config.inactive_threshold / 1e9)
        if not self._router.match(inbox):
            return
        messages = request.batch
        size_bytes = request.max_bytes
        status = b"409 Batch Completed"
        while messages and size_bytes:
            record = self._stream.next_from(self._filters, self._next_seq)
            if record is None:
                self._router.push(inbox, Packet(inbox, headers=b"NATS/1.0 404 No Messages\r\n\r\n"))
                return
            packet = self._packet(record)
            if sum(map(len, packet)) > size_bytes:
                status = b"409 Message Size Exceeds MaxBytes"
                break
            messages -= 1
            size_bytes -= sum(map(len, packet))
            self._push(inbox, record, packet)
        if size_bytes:
            pending = b"Nats-Pending-Messages: %d\r\nNats-Pending-Bytes: %d" % (messages, size_bytes)
            self._router.push(inbox, Packet(inbox, headers=b"NATS/1.0 %b\r\n%b\r\n\r\n" % (status, pending)))

    def _packet(self, record: Record) -> Packet:
        """The next delivery."""
        left = self._stream.count_from(self._filters, record.seq + 1)
        number = self._delivered + 1
        reply = b"$JS.ACK.%b.1.%d.%d.%d.%d" % (self._names, record.seq, number, record.time_ns, left)
        headers = record.headers
        data = record.data
        if self.config.headers_only:
            headers = b"%bNats-Msg-Size: %d\r\n\r\n" % (
                headers[:-2] if headers else b"NATS/1.0\r\n",
                len(data),
            )
            data = b""
        return Packet(record.subject, reply, headers, data)

    def _push(self, inbox: bytes, record: Record, packet: Packet) -> None:
        self._next_seq = record.seq + 1
        self._delivered += 1
        self._delivered_at = self._loop.time()
        self._router.push(inbox, packet)

    def _send(self, record: Record) -> None:
        packet = self._packet(record)
        self._push(self._inbox, record, packet)
        if self.config.ack_policy == "all":
            self._window.append((record.seq, self._delivered_at + self.config.ack_wait / 1e9))
        if self.config.flow_control:
            self._count_flow(len(self._inbox) + len(packet.reply) + len(packet.headers) + len(packet.data))

    def _count_flow(self, size_bytes: int) -> None:
        flow = self._flow
        flow.unanswered_bytes += size_bytes
        if flow.request:
            if flow.unanswered_bytes - flow.requested_bytes >= flow.limit_bytes:
                # Otherwise the response would not be enough to resume delivery.
                flow.requested_bytes += size_bytes
        elif flow.unanswered_bytes > flow.limit_bytes // 2:
            flow.request = b"$JS.FC.%b.%b" % (self._names, os.urandom(2).hex().encode())
            flow.requested_bytes = flow.unanswered_bytes
            status = b"NATS/1.0 100 FlowControl Request\r\n\r\n"
            self._router.push(self._inbox, Packet(self._inbox, flow.request, status))

    def _expire_window(self) -> None:
        # The loop may call a timer a little early, by the resolution of its clock.
        while self._window and self._window[0][1] <= self._loop.time() + 1e-3:
            self._window.popleft()
        self.deliver()

    def _beat(self) -> None:
        interval_s = self.config.idle_heartbeat / 1e9
        wait_s = self._delivered_at + interval_s - self._loop.time()
        if wait_s > 1e-3:
            self._heartbeat.start(wait_s)
            return
        self._heartbeat.start(interval_s)
        if not self._listened_to:
            return
        idle = not self._stream.count_from(self._filters, self._next_seq)
        status = b"NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: %d\r\nNats-Last-Stream: %d\r\n" % (
            self._delivered,
            self._stream.last_seq if idle else self._next_seq - 1,
        )
        if self._flow.request:
            status += b"Nats-Consumer-Stalled: %b\r\n" % self._flow.request
        self._router.push(self._inbox, Packet(self._inbox, headers=status + b"\r\n"))

    def _check_interest(self) -> None:
        subscriptions = self._router.match(self._inbox) if self._inbox else ()
        self._listened_to = any(subscription.pattern == self._inbox for subscription in subscriptions)
        if self._listened_to:
            self._unused_timer.stop()
            self.deliver()
        elif not self._unused_timer.running:
            self._unused_timer.start(self.config.inactive_threshold / 1e9)
