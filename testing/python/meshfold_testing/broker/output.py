"""The outbound buffer of one client connection.

As in a real server, a client that does not read fast enough is disconnected as a slow consumer.
"""

import asyncio

from meshfold_core.logs import get_logger
from meshfold_testing.broker.limits import BrokerLimits
from meshfold_testing.broker.timers import Timer

__all__ = ("Output", "WriteBatch")

_log = get_logger("meshfold.testing.broker")


class WriteBatch:
    """Within `with batch:`, what is sent to a client is collected, and written at the end in one piece."""

    def __init__(self) -> None:
        self.outputs: list[Output] | None = None

    def __enter__(self) -> None:
        self.outputs = []

    def __exit__(self, *_: object) -> None:
        outputs = self.outputs or ()
        self.outputs = None
        for output in outputs:
            output.flush()


class Output:
    """The sending half of a connection."""

    def __init__(self, transport: asyncio.Transport, limits: BrokerLimits, batch: WriteBatch) -> None:
        self._transport = transport
        self._limits = limits
        self._batch = batch
        self._collected: list[bytes] = []
        self._written_bytes = 0
        #: the number of written bytes that must have been sent by the deadline
        self._due_bytes = 0
        self._deadline = Timer(self._check_progress, restart_after_jump=True)

    def send(self, data: bytes) -> None:
        """Write now, or at the end of the batch."""
        self._collected.append(data)
        if self._batch.outputs is None:
            self.flush()
        elif len(self._collected) == 1:
            self._batch.outputs.append(self)

    def flush(self) -> None:
        """Write what was collected."""
        data = b"".join(self._collected)
        self._collected.clear()
        if not data or self._transport.is_closing():
            return
        self._transport.write(data)
        self._written_bytes += len(data)
        waiting_bytes = self._transport.get_write_buffer_size()
        if waiting_bytes > self._limits.pending_bytes:
            self._drop(waiting_bytes)
        elif waiting_bytes and not self._deadline.running:
            self._set_deadline()

    def _set_deadline(self) -> None:
        self._due_bytes = self._written_bytes
        self._deadline.start(self._limits.write_s)

    def _check_progress(self) -> None:
        waiting_bytes = self._transport.get_write_buffer_size()
        if self._written_bytes - waiting_bytes < self._due_bytes:
            self._drop(waiting_bytes)
        elif waiting_bytes:
            self._set_deadline()

    def _drop(self, waiting_bytes: int) -> None:
        _log.info("a slow consumer is disconnected: %d bytes wait for it", waiting_bytes)
        self._deadline.stop()
        self._transport.abort()

    def close(self) -> None:
        """Close the connection after what the socket takes at once. Idempotent."""
        self.flush()
        self._deadline.stop()
        if self._transport.is_closing():
            return
        if self._transport.get_write_buffer_size():
            self._transport.abort()
        else:
            self._transport.close()
