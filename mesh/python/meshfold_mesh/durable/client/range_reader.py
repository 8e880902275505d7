"""`RangeReader`: reads ranges of the stream, with one JetStream consumer for each."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence

from msgspec import structs

from meshfold_core.model.problems import Problems
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.durable.client.jetstream import JetStream
from meshfold_mesh.durable.client.puller import Downlink
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.ranges import SeqRange
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import FollowResponse, StreamOffset

__all__ = ("RangeReader",)


class RangeReader(EntryReader):
    """Reads the messages that a range has when the reader reaches it. It is `caught_up` after the last range.

    :param follow: creates a consumer that delivers to this token of the node's inbox, from a number on
    :param release: deletes the pull consumer of a token in the background
    :param ranges: sorted and disjoint
    :param accepts: `poll` skips the messages for which it returns False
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

    @property
    def last_seq(self) -> int:
        """The end of the current range."""
        return self._ranges[0][1]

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
        return super().take(count)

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
        if message is None or not is_wanted or (self._accepts and not self._accepts(message)):
            return None
        return message

    async def close(self) -> None:
        """See `EntryReader.close`."""
        if (puller := self.puller) is not None:
            self._release(puller.inbox)
        await super().close()
