"""RPC messages: everything that the two ends exchange besides events, such as queries and calls.

They are not persisted.
"""

from collections import deque
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_mesh.sites.messages import RpcFragment

__all__ = ("RPC_BYTES_MAX", "RpcMessage", "RpcQueue", "RpcReassembler")

RPC_BYTES_MAX: Final = 4 * 1024 * 1024
#: The maximum RPC messages in one queue, and their total size.
QUEUED_MAX: Final = 1024
QUEUED_BYTES_MAX: Final = 2 * RPC_BYTES_MAX


class RpcMessage(NamedTuple):
    """A request or a response. `kind` selects its handler at the peer."""

    kind: str
    body: bytes
    #: on the receiver's monotonic clock, and never later than the sender's deadline
    deadline_ms: int | None


class RpcQueue:
    """The RPC messages of one urgency that wait to be sent."""

    def __init__(self, *, urgent: bool) -> None:
        self._urgent = urgent
        #: each with the local time after which it is dropped if sending has not started
        self._rpcs: deque[tuple[RpcMessage, int | None]] = deque()
        self._size_bytes = 0
        #: the bytes of the first message that were already sent
        self._offset = 0

    def __len__(self) -> int:
        return len(self._rpcs)

    def add(self, rpc: RpcMessage, until_ms: int | None) -> bool:
        """Queue a message. Return False if it is too large or the queue is full."""
        size_bytes = len(rpc.body)
        room_bytes = min(RPC_BYTES_MAX, QUEUED_BYTES_MAX - self._size_bytes)
        fits = size_bytes <= room_bytes and len(self._rpcs) < QUEUED_MAX
        if fits:
            self._rpcs.append((rpc, until_ms))
            self._size_bytes += size_bytes
        return fits

    def drop_late(self, now_ms: int) -> int:
        """Drop the expired messages at the front of the queue, and return how many were dropped."""
        dropped = 0
        while self._rpcs and not self._offset:
            until_ms = self._rpcs[0][1]
            if until_ms is None or now_ms < until_ms:
                break
            self._remove_first()
            dropped += 1
        return dropped

    def _remove_first(self) -> None:
        self._size_bytes -= len(self._rpcs.popleft()[0].body)
        self._offset = 0

    def next(self, room_bytes: int) -> RpcFragment | None:
        """Remove and return the next fragment, if there is one."""
        if not self._rpcs:
            return None
        rpc = self._rpcs[0][0]
        data = rpc.body[self._offset : self._offset + room_bytes]
        self._offset += len(data)
        if self._offset < len(rpc.body):
            return RpcFragment(self._urgent, data, None, None)
        self._remove_first()
        return RpcFragment(self._urgent, data, rpc.kind, rpc.deadline_ms)


class RpcReassembler:
    """Reassembles incoming RPC messages from fragments, one message per urgency at a time."""

    def __init__(self) -> None:
        self._bodies = {True: bytearray(), False: bytearray()}

    def take(self, fragment: RpcFragment, now_ms: int) -> RpcMessage | None:
        """Return the message that `fragment` completes, if any.

        :raises FrameRejected: with reason `limit` if it is too large, and `time` if it is too late
        """
        body = self._bodies[fragment.urgent]
        if len(body) <= RPC_BYTES_MAX:
            body += fragment.data
        if fragment.kind is None:
            return None
        self._bodies[fragment.urgent] = bytearray()
        if len(body) > RPC_BYTES_MAX:
            raise FrameRejected("limit", "an RPC message that is too large")
        if fragment.deadline_ms is not None and now_ms >= fragment.deadline_ms:
            raise FrameRejected("time", "an RPC message after its deadline")
        return RpcMessage(fragment.kind, bytes(body), fragment.deadline_ms)
