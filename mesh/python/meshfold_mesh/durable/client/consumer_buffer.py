"""What has arrived from a JetStream consumer, or from several that are merged in the stream's order."""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, cast

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.ports.transport import Message, Subscribed
from meshfold_mesh.durable.client.collector import Collector
from meshfold_mesh.durable.client.puller import Puller
from meshfold_mesh.durable.client.stream_message import StreamMessage, delivery_of
from meshfold_mesh.protocol.store import FollowResponse, StreamOffset

__all__ = ("WINDOW_MESSAGES", "ConsumerBuffer", "MergedBuffer")

#: A push consumer whose messages arrive this many seconds later than the minimum is replaced once flow
#: control has stopped it.
LATE_S: Final = 1.0
#: Bytes that may wait here, each message counted with 256 more.
#: The server's flow control normally stops it earlier.
QUEUE_BYTES_MAX: Final = 96 * 1024 * 1024
#: The window size in messages, and after how many messages the window advances. With 64 KiB of subject and of
#: headers each, a full window is half of what a server buffers for a client.
WINDOW_MESSAGES: Final = 256
WINDOW_STEP: Final = WINDOW_MESSAGES // 4


class ConsumerBuffer:
    """What has arrived from one consumer.

    :param after: the message after which it begins
    :param notify: is called whenever the reader has something to do
    """

    def __init__(
        self,
        following: FollowResponse,
        after: StreamOffset,
        outages: int,
        notify: Callable[[], object],
        *,
        windowed: bool,
    ) -> None:
        self.following = following
        self.outages = outages
        self._notify = notify
        self._windowed = windowed
        #: deliveries, subjects for flow control and acknowledgements,
        #: and None where the consumer had nothing left
        self.queue: deque[StreamMessage | str | None] = deque()
        self.size_bytes = 0
        self.delivered = 0
        #: the last message that has arrived
        self.last = after
        self._is_before_end = following.end_seq > 0
        self.broken = False
        self.needs_successor = False
        self.successor: ConsumerBuffer | None = None
        self.subscription: Subscribed | None = None
        self.collector: Collector | None = None
        #: None for a push consumer
        self.puller: Puller | None = None
        #: the shortest time from storing to arrival, including the offset of the server's clock;
        #: None if lateness has no effect
        self.transit_s: float | None = None
        self.is_late = False
        #: the last message that the reader wants, if it reads a range
        self.last_seq: int | None = None

    def by_inbox(self, inbox: str) -> dict[str, ConsumerBuffer]:
        """Return the buffers that receive messages, by the token of their inbox, given that of the query."""
        return {inbox: self}

    def record_taken(self, messages: Iterable[StreamMessage]) -> None:
        """Record that the reader has taken messages from the queue."""
        for message in messages:
            self.size_bytes -= len(message.data) + len(message.subject)
        if self.puller is not None:
            self.puller.resume()

    def finish(self) -> None:
        """See `PrefetchBuffer.finish`."""
        self.needs_successor = True
        self._notify()

    def fail(self) -> None:
        """See `PrefetchBuffer.fail`."""
        self.broken = True
        self._notify()

    def receive(self, message: Message, now_s: float) -> None:
        """Take a delivery or a status of the consumer."""
        self.broken |= self.size_bytes + 256 * len(self.queue) > QUEUE_BYTES_MAX
        if delivery := delivery_of(message):
            seq, number, time_ns, left = delivery
            self._is_before_end = seq < self.following.end_seq
            left = left or int(self._is_before_end)
            if self.last_seq is not None:
                left = max(0, min(left, self.last_seq - seq))
            self.broken |= number != self.delivered + 1
            if not self.broken:
                self._add(message, StreamOffset(seq, time_ns), left, now_s)
            if self.puller is not None:
                self.puller.on_entry(message, left)
        elif self.puller is not None:
            self.puller.on_status(message)
        elif not self.broken:
            self._on_status(message)
        self._notify()

    def _add(self, message: Message, stream_offset: StreamOffset, left: int, now_s: float) -> None:
        self.delivered += 1
        self.last = stream_offset
        subject, data, reply, headers, headers_bytes = message
        self.size_bytes += len(data) + len(subject)
        fields = stream_offset.seq, stream_offset.time_ns, subject, data, headers, left, headers_bytes
        self.queue.append(tuple.__new__(StreamMessage, fields))
        if self._windowed and not self.delivered % WINDOW_STEP:
            self.queue.append(reply)
        if self.transit_s is not None:
            transit_s = now_s - stream_offset.time_ns / 1e9
            self.transit_s = min(self.transit_s, transit_s)
            self.is_late = transit_s - self.transit_s > LATE_S

    def _on_status(self, message: Message) -> None:
        flow = message.reply or message.headers.get("Nats-Consumer-Stalled", "")
        last = message.headers.get("Nats-Last-Consumer", str(self.delivered))
        self.broken = message.headers.get("Status") != "100" or last != str(self.delivered)
        item = flow if flow.startswith("$JS.FC.") else None
        # Its replica lags, or the last message has been removed.
        self.broken |= item is None and self._is_before_end
        if self.broken:
            return
        if item is not None and self.is_late:
            # Responding would release more megabytes. A heartbeat arrives once everything that was sent has
            # arrived.
            self.needs_successor |= not message.reply
        elif not (self.queue and self.queue[-1] == item):
            self.queue.append(item)

    async def close(self) -> None:
        """Stop the delivery of this consumer. What has arrived stays."""
        if self.collector is not None:
            self.collector.discard()
        if self.subscription is not None:
            await self.subscription.close()
        if self.puller is not None:
            await self.puller.close()


class MergedBuffer(ConsumerBuffer):
    """Merges the pull consumers of `FollowResponse.parts`, and then needs a successor.

    Invariant: a message is queued only when no part can deliver an earlier one. That is known up to
    `following.end_seq`, because the end of each part was looked up after that of the stream.
    """

    def __init__(
        self, following: FollowResponse, after: StreamOffset, outages: int, notify: Callable[[], object]
    ) -> None:
        super().__init__(following, after, outages, notify, windowed=False)
        self._parts: list[ConsumerBuffer] = []
        #: the part of each message in the queue
        self._origins: deque[ConsumerBuffer] = deque()
        for part in following.parts:
            own = FollowResponse(part.backlog, pull_from=following.pull_from, end_seq=part.end_seq)
            self._parts.append(ConsumerBuffer(own, after, outages, self._merge, windowed=False))
            self._parts[-1].last_seq = following.end_seq

    def by_inbox(self, inbox: str) -> dict[str, ConsumerBuffer]:
        """See `ConsumerBuffer.by_inbox`."""
        return {part.inbox: own for part, own in zip(self.following.parts, self._parts, strict=True)}

    def _may_deliver_more(self, part: ConsumerBuffer) -> bool:
        return not part.delivered or part.last.seq < min(part.following.end_seq, self.following.end_seq)

    def _merge(self) -> None:
        while not (self.broken or self.needs_successor or self.successor):
            if awaited := [part for part in self._parts if not part.queue and self._may_deliver_more(part)]:
                if any(part.broken or part.needs_successor for part in awaited):
                    self.fail()
                break
            heads = [(cast("StreamMessage", part.queue[0]), part) for part in self._parts if part.queue]
            message, part = min(heads, key=lambda head: head[0].seq, default=(None, self))
            if message is None or message.seq > self.following.end_seq:
                self.finish()
                break
            part.queue.popleft()
            self._origins.append(part)
            # Only the successor can tell that nothing is left.
            self.queue.append(message._replace(left=max(1, message.left)))
            self.delivered += 1
            self.last = message.stream_offset
        self._notify()

    def record_taken(self, messages: Iterable[StreamMessage]) -> None:
        """See `ConsumerBuffer.record_taken`."""
        for message in messages:
            self._origins.popleft().record_taken([message])

    async def close(self) -> None:
        """See `ConsumerBuffer.close`."""
        await all_of(part.close() for part in self._parts)
