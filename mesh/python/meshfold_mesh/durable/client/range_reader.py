"""`RangeReader`: reads ranges of the stream, with one JetStream consumer for each."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Final

from msgspec import structs

from meshfold_core.model.problems import Problems
from meshfold_mesh.durable.client.consumer_buffer import ConsumerBuffer
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.durable.client.jetstream import JetStream
from meshfold_mesh.durable.client.puller import Downlink
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.ranges import END, SeqRange
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import FollowResponse, StreamOffset

__all__ = ("KeptTail", "RangeReader")

#: A larger tail is fetched again.
TAIL_BYTES_MAX: Final = 2 * 1024 * 1024


class KeptTail:
    """What one reader has fetched up to the end of the stream, for the next reader of the same query."""

    def __init__(self) -> None:
        #: where they begin. `END` if they are not kept
        self.first_seq = END
        self.messages: list[StreamMessage] = []
        self._size_bytes = 0
        #: the response that created their consumer, once they are complete
        self.following: FollowResponse | None = None

    def add(self, messages: list[StreamMessage]) -> None:
        """Add the next messages of the first reader."""
        messages = [message for message in messages if message.seq >= self.first_seq]
        self.messages += messages
        self._size_bytes += sum(len(message.data) + message.headers_bytes + 256 for message in messages)
        if self._size_bytes > TAIL_BYTES_MAX:
            self.first_seq = END
            self.messages.clear()


class RangeReader(EntryReader):
    """Reads the messages that a range has when the reader reaches it. It is `caught_up` after the last range.

    :param follow: creates a consumer that delivers to this token of the node's inbox, from a number on
    :param release: deletes the pull consumer of a token in the background
    :param ranges: sorted and disjoint
    :param accepts: `poll` skips the messages for which it returns False
    :param tail: gets the messages of a range without an end, or provides them if it is complete
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        connection: BrokerConnection,
        problems: Problems,
        jetstream: JetStream,
        downlink: Downlink,
        follow: Callable[[str, int], Awaitable[FollowResponse]],
        release: Callable[[str], object],
        ranges: Sequence[SeqRange],
        accepts: Callable[[StreamMessage], bool] | None,
        tail: KeptTail | None = None,
    ) -> None:
        super().__init__(
            me, connection, problems, jetstream, self._follow_range, StreamOffset(), downlink=downlink
        )
        self._follow = follow
        self._release = release
        self._ranges = deque(ranges)
        #: An upper bound of the messages left in this range, because a writer may be faster than the reader.
        self._left: int | None = None
        #: That bound applies only from this message on. See `FollowResponse.end_seq`.
        self._end_seq = 0
        self._accepts = accepts
        #: The number of messages that it has taken, including skipped ones.
        self.taken = 0
        self.caught_up = not ranges
        self._tail = tail
        if tail is not None and tail.following is None and ranges and ranges[-1][1] == END:
            tail.first_seq = ranges[-1][0]

    @property
    def last_seq(self) -> int:
        """The end of the current range."""
        return self._ranges[0][1]

    async def _new_consumer(self, after: StreamOffset) -> ConsumerBuffer:
        first = max(self._ranges[0][0], after.seq + 1)
        if (tail := self._tail) is None or tail.following is None or first < tail.first_seq:
            return await super()._new_consumer(after)
        messages = [message for message in tail.messages if first <= message.seq <= self.last_seq]
        self._left = len(messages)
        self._end_seq = 0
        following = structs.replace(tail.following, backlog=len(messages))
        consumer = ConsumerBuffer(following, after, self._jetstream.outages, int, windowed=False)
        consumer.queue += messages
        return consumer

    async def _follow_range(self, inbox: str, after: StreamOffset) -> FollowResponse:
        first = max(self._ranges[0][0], after.seq + 1)
        following = await self._follow(inbox, first)
        if self._left is None:
            self._left = following.backlog
            self._end_seq = following.end_seq
        return structs.replace(following, backlog=max(0, min(following.backlog, self.last_seq - first + 1)))

    def upcoming(self) -> Iterator[StreamMessage]:
        """See `EntryReader.upcoming`. Only `poll` skips a message, or takes the one that ends a range."""
        for count, message in enumerate(super().upcoming(), 1):
            first, last = self._ranges[0]
            is_last = not message.left or (count >= (self._left or 0) and message.seq >= self._end_seq)
            if is_last or not first <= message.seq < last or (self._accepts and not self._accepts(message)):
                return
            yield message

    @property
    def first(self) -> StreamMessage | None:
        """See `EntryReader.first`."""
        return next(self.upcoming(), None)

    def take(self, count: int) -> list[StreamMessage]:
        """See `EntryReader.take`."""
        self.taken += count
        if self._left:
            self._left = max(0, self._left - count)
        messages = super().take(count)
        if self._tail is not None and self._tail.following is None:
            self._tail.add(messages)
        return messages

    async def poll(self) -> StreamMessage | None:
        """See `EntryReader.poll`."""
        ranges = self._ranges
        if not ranges:
            return None
        message = await super().poll()
        seq = 0 if message is None else message.seq
        is_wanted = any(first <= seq <= last for first, last in ranges)
        if self.caught_up or (self._left == 0 and seq >= self._end_seq):
            await self.close()
            ranges.popleft()
            while ranges and self.last_seq <= seq:
                ranges.popleft()
            self._left = None
        self.caught_up = not ranges
        if self.caught_up and self._tail is not None:
            self._tail.following = self.following
        if message is None or not is_wanted or (self._accepts and not self._accepts(message)):
            return None
        return message

    async def close(self) -> None:
        """See `EntryReader.close`."""
        if (puller := self.puller) is not None:
            self._release(puller.inbox)
        await super().close()
