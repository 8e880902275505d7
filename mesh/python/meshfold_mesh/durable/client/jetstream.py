"""Sends requests to JetStream, and converts its error responses into exceptions.

The JetStream client and manager of nats-py are not used, for three reasons: their requests wait for the whole
timeout after a reconnect, their reply subjects can be guessed, and they drop the nanoseconds that identify a
stored message. `mesh/tests/transport/test_nats_py.py` demonstrates each of these.
"""

import asyncio
import base64
import hashlib
import itertools
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Annotated, Final

import msgspec

from meshfold_core.errors import ConfigError, MeshfoldError, StoreDamaged, StoreUnavailable, TransportTimeout
from meshfold_core.ports.transport import Message, TransportEvent
from meshfold_mesh.durable.client.uplink import Uplink
from meshfold_mesh.durable.entry import LABEL_HEADER, REFILL_HEADER, EntryLabel, EntryRows, schema_tag_of
from meshfold_mesh.member.connection import BrokerConnection
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import DeclareResponse
from meshfold_mesh.transport.patient_timer import PatientTimer
from meshfold_security.stamps import first_stamp

__all__ = (
    "NOT_CLUSTERED",
    "NO_CONSUMER",
    "NO_MESSAGE",
    "NO_PLACEMENT",
    "NO_STREAM",
    "SUBJECTS_OVERLAP",
    "TOO_MANY_CONSUMERS",
    "JetStream",
    "not_enabled",
)

#: Error codes of the server.
NOT_ENABLED: Final = (10039, 10076)
NO_SPACE: Final = (10002, 10023, 10028, 10047, 10077)
NO_MESSAGE: Final = (10037, 10043, 10057)
NO_CONSUMER: Final = 10014
NO_STREAM: Final = 10059
NO_PLACEMENT: Final = 10005
TOO_MANY_CONSUMERS: Final = 10026
SUBJECTS_OVERLAP: Final = 10065
NOT_CLUSTERED: Final = 10074
OTHER_STREAM: Final = 10060
RUN_MAX: Final = 2**64 - 1


class _ApiError(msgspec.Struct):
    err_code: int | None = None
    description: str = ""


class _Outcome(msgspec.Struct):
    """The fields that all responses have in common."""

    error: _ApiError | None = None


class _Acknowledgement(msgspec.Struct):
    seq: Annotated[int, msgspec.Meta(gt=0, le=2**63 - 1)]


def not_enabled() -> ConfigError:
    """The error for a server without JetStream."""
    return ConfigError(
        "durable routes need JetStream, and the NATS server does not offer it to this mesh",
        fix='add `jetstream { store_dir: "FOLDER" }` to its configuration, and enable it for the account',
        item="jetstream",
    )


def _error(code: int | None, description: str) -> MeshfoldError:
    if code in NOT_ENABLED:
        return not_enabled()
    if code == OTHER_STREAM:
        return StoreDamaged("the broker has lost its stream, and has a new one", path="jetstream", offset=0)
    if code in NO_SPACE or "insufficient storage" in description:
        return StoreUnavailable(
            f"the broker's store is full: {description}",
            fix="give it more space, or free some with `meshfold route retention` or `meshfold route purge`",
            path="jetstream",
            because="full",
            err_code=code,
        )
    return StoreUnavailable(
        f"JetStream refused: {description}", path="jetstream", because="unsure", err_code=code
    )


def _random_tokens() -> Iterator[str]:
    """Yield random tokens. They are generated in bulk, because `os.urandom` releases the interpreter lock."""
    while True:
        text = base64.urlsafe_b64encode(os.urandom(66 * 8)).decode()
        yield from (text[at : at + 11] for at in range(0, len(text), 11))


class JetStream:
    """The JetStream client of one node.

    Each request has a random reply subject, so that no other member can impersonate the broker.
    """

    def __init__(self, me: ThisNode, connection: BrokerConnection) -> None:
        self._me = me
        self._connection = connection
        self._inbox = f"{connection.subjects.inbox(me.identity.tag)}.{os.urandom(4).hex()}"
        self._waiting: dict[str, asyncio.Future[Message | None]] = {}
        self._subscribing = asyncio.Lock()
        self._subscribed = False
        self._tokens = _random_tokens()
        self.uplink = Uplink(connection.transport)
        self._run = 0
        self._takeovers = 0
        self._labels = itertools.count(1)
        #: how often the connection was lost; the server may have restarted each time
        self.outages = 0
        #: when all nodes should have reconnected, by the clock of the event loop; None during an outage
        self.reconnected_at: float | None = None
        connection.transport.on_event(self._on_event)

    @property
    def session(self) -> tuple[int, int]:
        """The number of outages, and how often this process has taken over from a clone of its node."""
        return self.outages, self._takeovers

    def _on_event(self, event: TransportEvent) -> None:
        if event.kind == "connected" and self.reconnected_at is None:
            self.reconnected_at = (
                asyncio.get_running_loop().time() + self._connection.transport.reconnect_spread_s
            )
        elif event.kind == "disconnected":
            self.reconnected_at = None
            self.outages += 1
            for reply in self._waiting:
                self._on_response(reply, None)

    def _on_response(self, reply: str, message: Message | None) -> None:
        waiting = self._waiting.get(reply)
        if waiting is not None and not waiting.done():
            waiting.set_result(message)

    async def _subscribe(self) -> None:
        async with self._subscribing:
            if not self._subscribed:
                await self._connection.transport.subscribe(
                    f"{self._inbox}.*", lambda message: self._on_response(message.subject, message)
                )
                self._subscribed = True

    async def request[T](
        self,
        subject: str,
        data: bytes,
        kind: type[T],
        timeout_s: float,
        headers: Mapping[str, str] | None = None,
        *,
        patient: bool = False,
    ) -> T:
        """Send a request once, and return the response as the type `kind`.

        :param patient: see `PatientTimer`
        :raises TransportTimeout: if there is no response; the request may have been executed
        :raises StoreUnavailable: if the server rejects the request or its response is malformed; `because` is
            `full` if it has no space
        :raises StoreDamaged: if the stream is not the expected one
        :raises ConfigError: if JetStream is not enabled
        """
        publish = self._connection.transport.publish
        return await self.receive(
            lambda reply: publish(subject, data, reply=reply, headers=headers),
            subject,
            kind,
            timeout_s,
            patient=patient,
        )

    async def receive[T](
        self,
        send: Callable[[str], Awaitable[object]],
        subject: str,
        kind: type[T],
        timeout_s: float,
        *,
        patient: bool = False,
    ) -> T:
        """Call `send` with a reply subject, and return the response that arrives there.

        It raises the errors of `request`.

        :param patient: see `PatientTimer`
        """
        transport = self._connection.transport
        loop = asyncio.get_running_loop()
        message = None
        # Without a connection the client would keep the message,
        # and send it to a server that may have lost earlier ones.
        if transport.connected:
            if not self._subscribed:
                await self._subscribe()
            reply = f"{self._inbox}.{next(self._tokens)}"
            answer = self._waiting[reply] = loop.create_future()
            end = loop.time() + timeout_s
            try:
                await send(reply)
                expire = partial(self._on_response, reply, None)
                timer = PatientTimer(transport, timeout_s, expire) if patient else loop.call_at(end, expire)
                try:
                    message = await answer
                finally:
                    timer.cancel()
            finally:
                del self._waiting[reply]
        if message is None or not message.data:
            raise TransportTimeout("JetStream does not respond", subject=subject, timeout_s=timeout_s)
        try:
            refusal = msgspec.json.decode(message.data, type=_Outcome).error
            if refusal is None:
                return msgspec.json.decode(message.data, type=kind)
        except (ValueError, RecursionError) as error:
            raise _error(0, f"a malformed response ({error})") from None
        raise _error(refusal.err_code, refusal.description[:200])

    async def store(
        self,
        subject: str,
        data: bytes,
        events: int,
        declared: DeclareResponse,
        timeout_s: float,
        *,
        rows: EntryRows | None = None,
        is_refill: bool = False,
        schema_tag: bytes = b"",
    ) -> tuple[int, bytes]:
        """Store a message with a label.

        Return its number in the stream and its SHA-256. It raises the errors of `request`.

        The message has no `Nats-Msg-Id`. Those ids apply to the whole stream, so another writer could use one
        to suppress the message.
        """
        me = self._me
        digest = hashlib.sha256(data).digest()
        # The times of start records rise even if the clock is set back.
        self._run = self._run or (
            me.start_record.hlc if me.start_record is not None else first_stamp(me.started_ms)
        )
        if declared.last_run > self._run:
            # Another copy of this node started later, and was rejected or has stopped. Lower labels would
            # count as duplicates.
            self._run = min(declared.last_run + 1, RUN_MAX)
            self._takeovers += 1
        label = EntryLabel(
            me.identity.tag,
            self._run,
            next(self._labels),
            events,
            digest,
            me.graph.incarnation,
            schema_tag or schema_tag_of(data),
            rows,
        )
        headers = {
            "Nats-Expected-Stream": declared.stream,
            LABEL_HEADER: label.encode(declared.ticket, subject, len(data)),
        }
        if is_refill:
            headers[REFILL_HEADER] = "1"
        stored = await self.request(subject, data, _Acknowledgement, timeout_s, headers, patient=True)
        return stored.seq, digest
