"""Notes: what the two ends say to each other besides events, such as queries and calls.

They are not saved.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from meshfold_core.errors import FrameRejected
from meshfold_mesh.sites.messages import RpcFragment

__all__ = ("RPC_BYTES_MAX", "RpcMessage", "RpcQueue", "RpcReassembler")

RPC_BYTES_MAX: Final = 4 * 1024 * 1024
#: Notes, and their bytes, that wait in one queue.
QUEUED_MAX: Final = 1024
QUEUED_BYTES_MAX: Final = 2 * RPC_BYTES_MAX


class RpcMessage(NamedTuple):
    """A message for the part of the other end that knows its kind."""

    kind: str
    body: bytes
    #: on the monotonic clock of the receiving end: not after the sender's deadline
    deadline_ms: int | None


class RpcQueue:
    """The notes of one urgency that wait for the line."""

    def __init__(self, *, urgent: bool) -> None:
        self._urgent = urgent
        #: each with the time of this end's clock after which it is not begun
        self._rpcs: deque[tuple[RpcMessage, int | None]] = deque()
        self._size_bytes = 0
        #: bytes of the first one that were sent
        self._offset = 0

    def __len__(self) -> int:
        return len(self._rpcs)

    def add(self, rpc: RpcMessage, until_ms: int | None) -> bool:
        """Queue a note. Return False if it is too large, or the queue is full."""
        size_bytes = len(rpc.body)
        room_bytes = min(RPC_BYTES_MAX, QUEUED_BYTES_MAX - self._size_bytes)
        fits = size_bytes <= room_bytes and len(self._rpcs) < QUEUED_MAX
        if fits:
            self._rpcs.append((rpc, until_ms))
            self._size_bytes += size_bytes
        return fits

    def drop_late(self, now_ms: int) -> int:
        """Drop the notes at the front whose deadline has passed, and return their number."""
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
    """The fragments that have arrived of one note of each urgency."""

    def __init__(self) -> None:
        self._bodies = {True: bytearray(), False: bytearray()}

    def take(self, fragment: RpcFragment, now_ms: int) -> RpcMessage | None:
        """Return the note that a fragment completes.

        :raises FrameRejected: with reason `limit` if it is too large, and `time` if it is too late
        """
        body = self._bodies[fragment.urgent]
        if len(body) <= RPC_BYTES_MAX:
            body += fragment.data
        if fragment.kind is None:
            return None
        self._bodies[fragment.urgent] = bytearray()
        if len(body) > RPC_BYTES_MAX:
            raise FrameRejected("limit", "a note that is too large")
        if fragment.deadline_ms is not None and now_ms >= fragment.deadline_ms:
            raise FrameRejected("time", "a note after its deadline")
        return RpcMessage(fragment.kind, bytes(body), fragment.deadline_ms)
