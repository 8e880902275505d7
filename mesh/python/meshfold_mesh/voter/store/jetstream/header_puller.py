"""Fetches the headers of new messages from a pull consumer, many with one request."""

import asyncio
import contextlib
import os
from typing import Final

from meshfold_core.errors import MeshfoldError, TransportTimeout
from meshfold_core.ports.transport import Message, Subscribed
from meshfold_mesh.durable.client.stream_message import StreamMessage, delivery_of
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.protocol.store import PullEntries
from meshfold_mesh.transport.patient_timer import PatientTimer
from meshfold_mesh.voter.store.jetstream.stream import CALL_S, StoreStream

__all__ = ("HeaderPuller",)

#: The limits of a batch. The client parses it in one turn of the event loop.
BATCH_MESSAGES: Final = 1024
BATCH_BYTES: Final = 4 * 1024 * 1024
#: The statuses that end a batch: nothing left, fewer messages than requested, and a limit reached.
_ENDS: Final = ("404", "408", "409")


class HeaderPuller:
    """One pull consumer of all messages of a stream. After an error, it must be closed.

    :param tag: that of this voter
    :param name: that of the stream
    """

    def __init__(self, connection: BrokerConnection, stream: StoreStream, tag: bytes, name: str) -> None:
        self._connection = connection
        self._stream = stream
        self._tag = tag
        self._name = name
        self._inbox = os.urandom(16).hex()
        self._outages = stream.jetstream.outages
        self._subscription: Subscribed | None = None
        self._batches = self._delivered = 0
        self._arrived: list[StreamMessage] = []
        #: gets whether the current batch is complete
        self._ended: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    async def open(self, after_seq: int) -> None:
        """Create the consumer. It raises the errors of `StoreStream`."""
        subject = f"{self._connection.subjects.inbox(self._tag)}.{self._inbox}.*"
        self._subscription = await self._connection.transport.subscribe(subject, self._on_message)
        token = self._stream.pull_token(self._inbox)
        await self._stream.consume(
            self._name, self._tag, token, (), seq=after_seq + 1, headers_only=True, pulled=True
        )

    async def pull(self) -> list[StreamMessage]:
        """Return the next messages that are stored, without waiting for new ones.

        :raises TransportTimeout: if a delivery is lost, or the consumer has ended
        """
        self._batches += 1
        self._arrived = []
        self._ended = asyncio.get_running_loop().create_future()
        query = PullEntries(self._name, self._inbox, self._batches, BATCH_MESSAGES, BATCH_BYTES)
        timer = PatientTimer(self._connection.transport, CALL_S, lambda: self._end(is_complete=False))
        try:
            if self._outages == self._stream.jetstream.outages:
                await self._stream.pull(self._tag, query)
                if await self._ended:
                    return self._arrived
        finally:
            timer.cancel()
        raise TransportTimeout("a batch of headers is incomplete", subject=self._name, timeout_s=CALL_S)

    def _on_message(self, message: Message) -> None:
        if self._ended.done():
            return
        if delivery := delivery_of(message):
            seq, number, time_ns, left = delivery
            self._delivered += 1
            if number != self._delivered:
                self._end(is_complete=False)
            self._arrived.append(
                StreamMessage(
                    seq, time_ns, message.subject, b"", message.headers, left, message.headers_bytes
                )
            )
        elif (status := message.headers.get("Status")) is not None:
            self._end(is_complete=status in _ENDS and (status != "409" or bool(self._arrived)))

    def _end(self, *, is_complete: bool) -> None:
        if not self._ended.done():
            self._ended.set_result(is_complete)

    async def close(self) -> None:
        """Remove the consumer."""
        if self._subscription is not None:
            await self._subscription.close()
        with contextlib.suppress(MeshfoldError):
            await self._stream.discard_pull_consumer(self._name, self._tag, self._inbox)
