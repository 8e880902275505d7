"""`EntryReader`: reads the messages of the stream in order.

A JetStream consumer numbers its deliveries and sends heartbeats. If a number is missing or the heartbeats
stop, the reader creates a new consumer that starts after the last message that it took. The reader responds
to a flow control message once it has taken the messages before it.

A push consumer sends megabytes before flow control stops it, which takes minutes on a slow connection. A node
therefore reads a backlog from a pull consumer (`Puller`), and only new messages from a push consumer. Each
consumer gets its successor before its last messages are taken, and nothing that has arrived is fetched again.

The server's flow control does not count the bytes of subjects. A consumer of subjects that members can choose
therefore also has a message window, which acknowledgements advance.
"""

import asyncio
import contextlib
import math
import os
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple, cast

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.problems import Problems
from meshfold_core.ports.transport import Message, MessageHandler
from meshfold_mesh.durable.client.collector import Collector
from meshfold_mesh.durable.client.consumer_buffer import ConsumerBuffer, MergedBuffer
from meshfold_mesh.durable.client.jetstream import JetStream
from meshfold_mesh.durable.client.puller import Downlink, Puller
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import FollowResponse, StreamOffset

__all__ = (
    "HEARTBEAT_S",
    "RETRY_S",
    "UNHEARD_S",
    "WINDOWED_HEARTBEAT_S",
    "EntryReader",
    "Lag",
)

#: Seconds between the heartbeats of an idle consumer.
HEARTBEAT_S: Final = 1.0
#: The same for a consumer with a window. Only the voters have one, and no event waits for it.
WINDOWED_HEARTBEAT_S: Final = 4.0
#: A consumer is replaced after this many missed heartbeats. Time during which the connection is busy does not
#: count.
SILENT_BEATS: Final = 3
#: Seconds before a failed request is retried. The longer backoff applies after the time that a cluster needs
#: to elect a leader.
RETRY_S: Final = 0.1
RETRY_S_MAX: Final = 0.8
ELECTION_S: Final = 12.0
#: Milliseconds after a message was stored in which its writer may still be sending a backlog.
RECENT_MS: Final = 2000
#: Seconds without a message or a heartbeat after which the reader's lag is unknown.
UNHEARD_S: Final = 2.5
#: Seconds after which a temporary consumer is replaced. See `FollowResponse.is_temporary`.
TEMPORARY_S: Final = 30.0

_IS_MESSAGE: Final = StreamMessage.__instancecheck__


class Lag(NamedTuple):
    """The lag of a store reader."""

    #: how long ago its next event was written; 0 if none is known to wait
    lag_s: float = 0.0
    #: Whether the server is silent, so that there may be events that the reader does not know about.
    lag_unknown: bool = False


class EntryReader:
    """Reads messages from the stream. One task at a time may use it.

    :param create: creates a consumer that delivers to this token of the node's inbox,
        and begins after the stream offset
    :param windowed: whether those consumers have a window
    :param downlink: lets `create` return a pull consumer
    """

    def __init__(
        self,
        me: ThisNode,
        connection: BrokerConnection,
        problems: Problems,
        jetstream: JetStream,
        create: Callable[[str, StreamOffset], Awaitable[FollowResponse]],
        after: StreamOffset,
        *,
        windowed: bool = False,
        downlink: Downlink | None = None,
    ) -> None:
        self._downlink = downlink
        self._windowed = windowed
        self._me = me
        self._connection = connection
        self._problems = problems
        self._loop = asyncio.get_running_loop()
        self._jetstream = jetstream
        self._create = create
        self._after = after
        self._consumer: ConsumerBuffer | None = None
        self._arrived = asyncio.Event()
        self._silent = 0
        self._renew_at = 0.0
        #: The response to a ping that was sent during the current silence.
        self._pong: asyncio.Future[bool] | None = None
        self._heard_at = self._loop.time()
        #: the last message taken, until the consumer is idle
        self._last: StreamMessage | None = None
        #: Whether no message was stored after the last one taken.
        self.caught_up = False
        #: The response that created the current consumer.
        self.following = FollowResponse(0)

    @property
    def is_bypassed(self) -> bool:
        """Whether the voters have found that it needs no consumer. It then returns no messages."""
        return self._consumer is not None and self.following.is_bypassed

    def renew(self, *, must_end: bool) -> None:
        """Query the voters for another consumer.

        :param must_end: whether the current one ends even if they do not respond
        """
        if (consumer := self._consumer) is not None:
            (consumer.fail if must_end else consumer.finish)()

    def skip_to(self, stream_offset: StreamOffset) -> None:
        """Let the next consumer begin after a message. Only before `open`, or while `is_bypassed`."""
        self._after = stream_offset
        if self._consumer is not None:
            self._consumer.last = stream_offset

    @property
    def last_seq(self) -> int | None:
        """The number at which the current consumer ends. None if it follows the stream."""
        return None

    @property
    def has_more(self) -> bool:
        """Whether something has arrived that `poll` has not taken."""
        consumer = self._consumer
        return consumer is not None and bool(consumer.queue or consumer.successor)

    @property
    def puller(self) -> Puller | None:
        """The puller of the current consumer, if it is a pull consumer."""
        return None if self._consumer is None else self._consumer.puller

    def waiting(self) -> list[StreamMessage]:
        """Return the messages that have arrived, and that `poll` has not taken."""
        queue = () if self._consumer is None else self._consumer.queue
        return [item for item in queue if isinstance(item, StreamMessage)]

    def upcoming(self) -> Iterator[StreamMessage]:
        """Return the messages that `poll` would return next without doing anything else.

        Do not take any messages while iterating.
        """
        consumer = self._consumer
        queue = () if consumer is None or consumer.needs_successor else consumer.queue
        return cast("Iterator[StreamMessage]", takewhile(_IS_MESSAGE, queue))

    @property
    def first(self) -> StreamMessage | None:
        """The first of `upcoming`."""
        consumer = self._consumer
        if consumer is None or consumer.needs_successor or not consumer.queue:
            return None
        return item if isinstance(item := consumer.queue[0], StreamMessage) else None

    def take(self, count: int) -> list[StreamMessage]:
        """Return the first messages of `upcoming`, which must have this many, and at least one."""
        consumer = self._consumer
        assert consumer is not None
        messages: list[Any] = [consumer.queue.popleft() for _ in range(count)]
        self._last = last = messages[-1]
        self._after = last.stream_offset
        self.caught_up = not last.left
        consumer.record_taken(messages)
        return messages

    def take_upcoming(self, count: int) -> list[StreamMessage]:
        """Take at most this many of `upcoming`."""
        count = len(list(islice(self.upcoming(), count)))
        return self.take(count) if count else []

    @property
    def heard_at(self) -> float:
        """When the last message or heartbeat came, by the clock of the event loop."""
        return self._heard_at

    @property
    def is_open(self) -> bool:
        """Whether a consumer exists. `following` then describes it."""
        return self._consumer is not None

    @property
    def is_idle(self) -> bool:
        """Whether the consumer has said that it has nothing left, and nothing has arrived since."""
        return self.caught_up and self._last is None and not self.has_more

    def lag(self, frames_left: int = 0) -> Lag:
        """Return the age of the next frame.

        This compares the clocks of the writer and the server with the local clock.

        If the next frame has not arrived, the last one is used, provided that the server had more or stored
        it just now.

        :param frames_left: frames of the last message that the caller has not worked on yet. One message can
            cover minutes
        """
        now_ms = self._me.clock.now_ms()
        last = self._last
        queue = self._consumer.queue if self._consumer is not None else ()
        if last is not None and frames_left:
            written_ms = last.written_ms(-frames_left)
        elif waiting := next((item for item in queue if isinstance(item, StreamMessage)), None):
            written_ms = waiting.written_ms(0)
        elif last is not None and (last.left or now_ms - last.time_ns // 1_000_000 <= RECENT_MS):
            written_ms = last.written_ms(-1)
        else:
            return Lag(lag_unknown=self._loop.time() - self._heard_at > UNHEARD_S)
        return Lag(round(max(0, now_ms - written_ms) / 1e3, 1))

    async def open(self) -> None:
        """Create a consumer if there is none, and retry until the broker and a voter respond.

        :raises MeshfoldError: the errors of `create` that are not retryable
        """
        problems = self._problems
        subject = f"consumer {id(self)}"
        pause_s = RETRY_S
        began = self._loop.time()
        try:
            while self._consumer is None:
                next_at = self._loop.time() + pause_s
                try:
                    await self._open()
                except MeshfoldError as error:
                    if not error.retryable:
                        raise
                    problems.report(subject, f"a reader of the store is waiting: {error}")
                    await asyncio.sleep(next_at - self._loop.time())
                    pause_s = 2 * RETRY_S if next_at - began < ELECTION_S else RETRY_S_MAX
        finally:
            problems.clear(subject)

    async def _open(self) -> None:
        self._use(await self._new_consumer(self._after))

    def _use(self, consumer: ConsumerBuffer) -> None:
        self._consumer = consumer
        self.following = consumer.following
        self._renew_at = self._loop.time() + TEMPORARY_S
        if self.following.is_bypassed:
            self._heard_at = self._loop.time()
        self._silent = 0
        self._pong = None
        self.caught_up = not self.following.backlog

    async def _new_consumer(self, after: StreamOffset) -> ConsumerBuffer:
        token = os.urandom(16).hex()
        outages = self._jetstream.outages
        # A push consumer sends nothing before the subscription, so its messages never delay the voter's
        # response.
        following = await self._create(token, after)
        consumer: ConsumerBuffer
        if following.parts:
            consumer = MergedBuffer(following, after, outages, self._arrived.set)
        else:
            consumer = ConsumerBuffer(following, after, outages, self._arrived.set, windowed=self._windowed)
            consumer.last_seq = self.last_seq
        try:
            for inbox, buffer in () if following.is_bypassed else consumer.by_inbox(token).items():
                await self._subscribe(inbox, buffer)
                consumer.puller = consumer.puller or buffer.puller
        except BaseException:
            await consumer.close()
            raise
        return consumer

    async def _subscribe(self, token: str, consumer: ConsumerBuffer) -> None:
        following = consumer.following
        subject = f"{self._connection.subjects.inbox(self._me.identity.tag)}.{token}"
        if self._downlink is not None and following.pull_from:
            subject += ".*"
            consumer.puller = Puller(
                self._downlink,
                consumer,
                following.pull_from,
                token,
                following.backlog,
                is_bounded=consumer.last_seq is not None,
            )
        elif self._downlink is not None:
            consumer.transit_s = math.inf
        receive: MessageHandler = partial(self._on_message, consumer)
        if consumer.puller is None and not self._windowed:
            consumer.collector = Collector(receive, lambda: self.caught_up)
            receive = consumer.collector.add
        consumer.subscription = await self._connection.transport.subscribe(subject, receive)
        if consumer.puller is not None:
            consumer.puller.resume()

    async def _open_successor(self, consumer: ConsumerBuffer) -> None:
        """Make one attempt to open the successor of a consumer.

        Without a voter, a push consumer continues, and a pull consumer is replaced when its queue is empty.
        """
        last = consumer.last
        try:
            if consumer.puller is not None and not consumer.delivered and consumer.following.end_seq:
                # Its replica lags, and the next one may be the same.
                await asyncio.sleep(RETRY_S)
            consumer.successor = await self._new_consumer(last)
        except MeshfoldError:
            consumer.needs_successor = consumer.is_late = False
            consumer.broken |= consumer.puller is not None
            return
        consumer.needs_successor = False
        consumer.queue = deque(
            item for item in consumer.queue if isinstance(item, StreamMessage) and item.seq <= last.seq
        )
        await consumer.close()
        if consumer is not self._consumer:
            # The reader was closed meanwhile.
            await consumer.successor.close()

    def _on_message(self, consumer: ConsumerBuffer, message: Message) -> None:
        self._heard_at = self._loop.time()
        consumer.receive(message, self._heard_at)

    @property
    def is_ready(self) -> bool:
        """Whether `poll` has something to work on without waiting."""
        consumer = self._consumer
        return consumer is not None and bool(consumer.queue) and not consumer.needs_successor

    async def wait(self) -> None:
        """Wait as `poll` does, without taking a message. It raises the errors of `open`."""
        consumer = self._consumer
        if consumer is None:
            await self.open()
            return
        if not consumer.queue and not consumer.needs_successor:
            await self._wait(consumer)
        if consumer.needs_successor and consumer is self._consumer:
            await self._open_successor(consumer)

    async def poll(self) -> StreamMessage | None:
        """Return the next message, or None after a heartbeat at the latest.

        It raises the errors of `open`.
        """
        consumer = self._consumer
        await self.wait()
        # Messages from a consumer that was abandoned in the meantime are delivered again.
        if consumer is None or not consumer.queue or consumer is not self._consumer:
            return None
        item = consumer.queue[0]
        if isinstance(item, StreamMessage):
            return self.take(1)[0]
        consumer.queue.popleft()
        if item is None:
            self.caught_up = not consumer.queue
            self._last = None
        else:
            await self._connection.transport.publish(item, b"")
        return None

    async def _wait(self, consumer: ConsumerBuffer) -> None:
        if consumer.successor is not None:
            self._use(consumer.successor)
            return
        if consumer.broken or consumer.outages != self._jetstream.outages:
            self.caught_up = False
            await self.close()
            if not consumer.delivered:
                await asyncio.sleep(RETRY_S)
            return
        if self.following.is_temporary and not consumer.delivered and self._loop.time() >= self._renew_at:
            self._renew_at = self._loop.time() + TEMPORARY_S
            consumer.finish()
            return
        self._arrived.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HEARTBEAT_S):
                await self._arrived.wait()
        if consumer.following.is_bypassed:
            self._heard_at = self._loop.time()
        if self._arrived.is_set() or consumer.puller is not None or consumer.following.is_bypassed:
            self._silent = 0
            self._pong = None
            return
        self._silent += 1
        if self._pong is not None:
            # Whatever the consumer had sent would have arrived before the pong.
            consumer.broken |= self._pong.done()
        elif self._silent >= SILENT_BEATS - 1 + self._windowed * WINDOWED_HEARTBEAT_S / HEARTBEAT_S:
            self._pong = self._connection.transport.ping()

    async def close(self) -> None:
        """Stop the delivery. The server then removes the consumer. Idempotent."""
        consumer = self._consumer
        self._consumer = None
        if consumer is not None:
            try:
                await consumer.close()
            finally:
                if consumer.successor is not None:
                    await consumer.successor.close()
