"""A message of the stream, as a JetStream consumer delivers it."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_core.ports.transport import Message
from meshfold_mesh.durable.entry import REFILL_HEADER, unpack
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_security import Header
from meshfold_security.stamps import stamp_ms

__all__ = ("StreamMessage", "delivery_of")

#: Both forms of the reply subject of a delivery.
_REPLY: Final = re.compile(
    r"\$JS\.ACK\.(?:[^.]+\.[^.]+\.)?[^.]+\.[^.]+\.\d+\.(\d{1,18})\.(\d{1,18})\.([0-8]?\d{1,18})\.(\d{1,20})(?:\.[^.]+)?"
)


class StreamMessage(NamedTuple):
    """A message of the stream. Nothing in it is verified."""

    seq: int
    time_ns: int
    subject: str
    data: bytes
    headers: Mapping[str, str]
    #: Number of messages that were stored after this one when it was delivered.
    left: int
    headers_bytes: int = 0

    @property
    def stream_offset(self) -> StreamOffset:
        """The position of the message in the stream."""
        return StreamOffset(self.seq, self.time_ns)

    @property
    def is_refilled(self) -> bool:
        """See `Batch.is_refilled`."""
        return REFILL_HEADER in self.headers

    def written_ms(self, frame: int) -> int:
        """Return when the writer created the frame at an index, in milliseconds since the Unix epoch.

        After an outage, that can be long before the frame was stored.
        """
        stored_ms = self.time_ns // 1_000_000
        try:
            return min(stored_ms, stamp_ms(Header.parse(unpack(self.data)[frame]).hlc))
        except FrameRejected:
            return stored_ms


def delivery_of(message: Message) -> tuple[int, ...] | None:
    """Return the number in the stream, the number of the delivery, the time, and how many messages are left.

    Return None for a status. Only the reply subject tells, because a stored message can have any header.
    """
    match = _REPLY.fullmatch(message.reply)
    return tuple(map(int, match.groups())) if match else None
