"""A source and a sink for an external NATS server, with or without JetStream, built on nats-py.

These connectors exchange plain messages with other NATS clients. They do not use the mesh's own broker.
"""

import asyncio
import contextlib
import functools
import hashlib
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import SlowConsumerError
from nats.js import api
from nats.js.errors import APIError, NoStreamResponseError, NotFoundError

from meshfold_connectors.decoder import MessageDecoder
from meshfold_connectors.endpoint import Endpoint
from meshfold_connectors.messages import (
    correction_headers,
    has_placeholder,
    name_for,
    partial_headers,
    payload_of,
    window_headers,
)
from meshfold_connectors.reading_buffer import ReadingBuffer
from meshfold_connectors.tls import Tls
from meshfold_connectors.topics import Publication, Server, TopicFilter
from meshfold_connectors.trace_headers import trace_headers
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.durations import instant_ns
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.model.event import Event
from meshfold_core.ports.connectors import Reading, Readings, Secret, Setup
from meshfold_security.capability import pattern_covers

__all__ = ("NatsSink", "NatsSource")

TIMEOUT_S: Final = 5
#: Seconds after which JetStream sends a message again, and messages of one fetch.
ACK_S: Final = 5.0
FETCH_MAX: Final = 512
#: Seconds after which an idle source saves that it has passed the messages of other subjects. The node needs
#: such a pause to see that a backlog has ended.
IDLE_SAVE_S: Final = 10.0
#: The size of the headers that a sink adds, at most.
HEADER_BYTES: Final = 1024
_TOO_LARGE_FOR_STREAM: Final = 10_054
_IN_OTHER_STREAM: Final = 10_060
#: The library has changed the server's text to lower case.
_DENIAL: Final = re.compile(r'permissions violation for publish to "((?:[^"\\]|\\.)*+)"')
#: An event with the subject, the payload and the headers of its message.
_Outgoing = tuple[Event[Any], tuple[str, bytes, dict[str, str]]]
_REMOVED: Final = "the stream has removed messages that were not read"


@dataclass(slots=True)
class _Server:
    """How to connect, and the connection."""

    endpoint: Endpoint
    password: Secret | None = field(repr=False)
    token: Secret | None = field(repr=False)
    client: Client = field(default_factory=Client)
    #: the last error that the library has reported by itself, such as a denied subscription
    error: Exception | None = None

    @classmethod
    def of(
        cls, url: str, password: Secret | None, token: Secret | None, tls: Tls | None, *, insecure: bool
    ) -> _Server:
        endpoint = Endpoint.parse(url, {"nats": 4222, "tls": 4222}, tls, secure="tls")
        if (password is None) != (endpoint.user is None) or None not in (password, token):
            raise ConfigError(
                "a login needs either a token, or USER@ in the URL with a password", item="password"
            )
        endpoint.require_encryption(password, token, insecure=insecure)
        return cls(endpoint, password, token)

    async def connect(self, setup: Setup, on_error: Callable[[Exception], None] = lambda error: None) -> None:
        """Connect once. `on_error` gets what goes wrong afterwards."""

        async def note(error: Exception) -> None:
            if not isinstance(error, SlowConsumerError) and not _DENIAL.search(str(error)):
                self.error = error
            on_error(error)

        async def closed() -> None:
            on_error(ConnectionError(f"the connection to {endpoint.address} has ended"))

        endpoint = self.endpoint
        self.client = Client()
        self.error = None
        try:
            await self.client.connect(
                f"{endpoint.scheme}://{endpoint.address}",
                name=setup.client,
                user=endpoint.user,
                password=None if self.password is None else setup.reveal(self.password),
                token=None if self.token is None else setup.reveal(self.token),
                tls=None if endpoint.tls is None else endpoint.tls.client_context(),
                allow_reconnect=False,
                max_reconnect_attempts=1,
                reconnect_time_wait=0,
                connect_timeout=TIMEOUT_S,
                ping_interval=TIMEOUT_S,
                error_cb=note,
                closed_cb=closed,
            )
        except Exception as error:  # noqa: BLE001 - the library hides the cause behind "no servers"
            raise (self.error or error) from None
        self.error = None

    async def confirm(self) -> None:
        """Return when the server has all that was sent. Raise if it has rejected something."""
        # The library sends the PING of a flush ahead of its buffered messages, so only a second flush proves
        # that they have arrived.
        await self.client.flush(TIMEOUT_S)
        await self.client.flush(TIMEOUT_S)
        if self.error is not None:
            raise self.error

    async def close(self) -> None:
        """Disconnect."""
        await self.client.close()


class NatsSource:
    """A source that reads a subject of a NATS server. The subject of a message is the key of its event.

    With `stream`, the source uses a durable JetStream consumer. It acknowledges a message only after it is on
    disk, and drops redeliveries by their sequence number. It reports a gap if limits or a purge remove
    messages before they are read, or if the stream is recreated. If `subject` matches all subjects of the
    stream, it also detects messages that were deleted from the middle of the stream.

    Without `stream`, the source uses core NATS, which stores nothing. Every disconnection is then reported as
    bad quality.

    >>> from meshfold.connectors import NatsSource
    >>> NatsSource("nats://events.local", subject="orders.>", stream="ORDERS").replays
    True

    :param url: `nats://USER@HOST:PORT`, or `tls://` for TLS
    :param subject: the subject to read, which may contain wildcards
    :param stream: the JetStream stream that stores the subject
    :param fields: expressions that split, filter and convert messages into readings. See
        `docs/reference/messages.md`. By default, the whole message is the value
    :param password: the password of the user in the URL
    :param token: an authentication token, as an alternative to a user and a password
    :param tls: the certificates for a `tls://` URL
    :param insecure: whether the login may be sent to another machine without TLS
    :raises ConfigError: if an argument is invalid
    """

    connection_settings = ("url", "password", "token", "tls", "insecure")
    example_connection: ClassVar[Mapping[str, object]] = {"url": "nats://NAME"}

    #: whether the last `read` has left messages
    has_backlog = False

    def __init__(
        self,
        url: str,
        *,
        subject: str,
        stream: str | None = None,
        fields: Mapping[str, Any] | None = None,
        password: Secret | None = None,
        token: Secret | None = None,
        tls: Tls | None = None,
        insecure: bool = False,
    ) -> None:
        self._server = _Server.of(url, password, token, tls, insecure=insecure)
        self.reaches = [self._server.endpoint.reach]
        self.replays = stream is not None
        self._subject = _checked(subject)
        levels = [None if token in ("*", ">") else token for token in subject.split(".")]
        servers = [Server.at("nats", self._server.endpoint)]
        self.topic_filters = [TopicFilter(servers, levels, is_prefix=subject.split(".")[-1] == ">")]
        self._stream = _checked_stream(stream)
        self._decoder = MessageDecoder(fields, ".")
        # A message that is sent again has another timestamp.
        self.id_scope = "time" if self._decoder.has_time else "value"
        self._consumer: Any = None
        self._unacknowledged: list[Msg] = []

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._decoder.bind(setup)
        self._buffer = ReadingBuffer()
        self._consumer = None
        #: the messages that were fetched, and are not decoded yet
        self._fetched: list[Msg] = []
        await self._server.connect(setup, self._on_error)
        if self._stream is None or setup.is_probe:
            self._buffer = ReadingBuffer()
            await self._server.client.subscribe(self._subject, cb=self._on_message)
            return await self._server.confirm()
        streams = self._server.client.jetstream(timeout=TIMEOUT_S)
        name = setup.client.replace(".", "_")
        config = api.ConsumerConfig(
            name=name, durable_name=name, filter_subject=self._subject, ack_wait=ACK_S
        )
        consumer = await streams.add_consumer(self._stream, config)
        if consumer.num_ack_pending:
            # Then the messages of an earlier connection come first, and the order is kept.
            await asyncio.sleep(ACK_S)
        self._stream_info = functools.partial(streams.stream_info, self._stream)
        stream = await self._stream_info()
        first = stream.state.first_seq
        #: whether no message is filtered out, so that each missing sequence number is a gap
        self._reads_all = bool(stream.config.subjects) and all(
            pattern_covers(self._subject, subject) for subject in stream.config.subjects or ()
        )
        is_replaced = setup.is_replaced(f"the stream {self._stream}", str(stream.created))
        saved = 0 if is_replaced else int(setup.offset or 0)
        acknowledged = consumer.ack_floor.stream_seq if consumer.ack_floor else 0
        has_own_offset = stream.config.retention == api.RetentionPolicy.LIMITS and not setup.has_failover
        if saved and (self._reads_all or has_own_offset):
            # A purge also advances the acknowledgements.
            acknowledged = min(saved, acknowledged)
        self._gap = _REMOVED if saved and first > max(saved, acknowledged) + 1 else ""
        if saved and not (consumer.delivered and consumer.delivered.consumer_seq):
            self._gap = "the server has lost the consumer, so the stream is read from its start"
        #: up to this number, each message of the stream was read, has another subject, or is in a known gap
        self._seen = max(first - 1, acknowledged)
        self._consumer = await streams.pull_subscribe_bind(name, self._stream)

    def _on_error(self, error: Exception) -> None:
        if isinstance(error, SlowConsumerError):
            self._buffer.record_gap("the node did not keep up")
        else:
            self._buffer.fail(error)

    async def _on_message(self, message: Msg) -> None:
        before_bytes = self._decoder.usage.total_bytes()
        readings = self._decode(message, None)
        size_bytes = self._decoder.usage.total_bytes() - before_bytes
        for reading in readings:
            self._buffer.put(reading, size_bytes // len(readings))

    def _decode(self, message: Msg, time_ns: int | None) -> list[Reading]:
        headers = message.headers.items() if message.headers else None
        return self._decoder.decode(message.data, message.subject, message.subject, time_ns, headers)

    async def collect(self, seconds: float) -> None:
        """See `CollectsReadings.collect`."""
        if self._consumer is None:
            await self._buffer.collect(seconds)
        elif not self.has_backlog:
            await asyncio.sleep(seconds)

    async def read(self) -> Readings:
        """See `Source.read`."""
        if self._consumer is None:
            return await self._buffer.take()
        self._fetched = self._fetched or await self._fetch()
        items, messages = self._decoder.decode_batch(self._fetched, self._stored_readings)
        del self._fetched[: len(messages)]
        self._unacknowledged = messages
        self.has_backlog = bool(self._fetched or (messages and messages[-1].metadata.num_pending))
        numbers = [message.metadata.sequence.stream for message in messages]
        for number in numbers:
            if number == self._seen + 1:
                self._seen = number
        if self._seen < max(numbers, default=0):
            self._record_removed(await self._stream_info())
            self._seen = max(numbers)
        readings = Readings(items, b"%d" % self._seen, self._gap)
        self._gap = ""
        return readings

    def _record_removed(self, stream: api.StreamInfo) -> None:
        state = stream.state
        is_truncated = state.first_seq > self._seen + 1
        if self._reads_all:
            is_gap = is_truncated or (bool(state.num_deleted) and state.last_seq > self._seen)
        else:
            # The other kinds of streams also remove what other consumers have acknowledged.
            is_gap = is_truncated and stream.config.retention == api.RetentionPolicy.LIMITS
        if is_gap:
            self._gap = _REMOVED

    async def _fetch(self) -> list[Msg]:
        """Wait for messages. Return none if only a gap or a new offset is to be saved."""
        seen = self._seen
        save_at_s = time.monotonic() + IDLE_SAVE_S
        while True:
            with contextlib.suppress(TimeoutError):
                messages: list[Msg] = await self._consumer.fetch(FETCH_MAX, timeout=1)
                return messages
            # These raise if the server or the consumer is gone.
            stream = await self._stream_info()
            consumer = await self._consumer.consumer_info()
            if not consumer.num_pending and not consumer.num_ack_pending:
                self._record_removed(stream)
                self._seen = stream.state.last_seq
                # An offset without a delivery would look like a recreated consumer.
                has_moved = self._seen != seen and consumer.delivered.consumer_seq
                if self._gap or (has_moved and time.monotonic() >= save_at_s):
                    return []

    def _stored_readings(self, message: Msg) -> list[Reading]:
        stored = message.metadata
        readings = self._decode(message, instant_ns(stored.timestamp, "time"))
        for index, reading in enumerate(readings):
            if reading.id is None:
                # A recreated stream reuses sequence numbers, so the id includes the timestamp.
                reading.id = f"{stored.sequence.stream} {stored.timestamp} {index}"
        return readings

    async def ack(self) -> None:
        """See `Source.ack`."""
        for message in self._unacknowledged:
            await message.ack()
        self._unacknowledged = []

    async def close(self) -> None:
        """See `Source.close`."""
        self._unacknowledged = []
        await self._server.close()


class NatsSink:
    """A sink that publishes each event to a NATS server.

    With `stream`, each write waits until JetStream has stored the message, and JetStream drops duplicates
    within its duplicate window. For that purpose, the header `Nats-Msg-Id` contains the event id, a hyphen
    and a hash of the subject.

    Without `stream`, the server receives each event at least once and delivers it only to its current
    subscribers.

    If the subject depends on the event, and the server denies it or the stream does not store it, the event
    becomes a dead letter.

    >>> from meshfold.connectors import NatsSink
    >>> NatsSink("nats://events.local", subject="means.{key}").reaches
    [Reach(effect='connect', target='events.local:4222')]

    :param url: the server. This, `password`, `token`, `tls` and `insecure` are the same as for `NatsSource`
    :param subject: the subject to publish to. `{device}` and `{key}` are replaced by those of the event
    :param stream: the JetStream stream that must store the messages
    :param envelope: send a JSON object with `id`, `device`, `key`, `time` (in ns) and `value`
    :raises ConfigError: if an argument is invalid
    """

    connection_settings = ("url", "password", "token", "tls", "insecure")
    example_connection: ClassVar[Mapping[str, object]] = {"url": "nats://NAME"}
    #: see `Sink`
    corrections = None

    def __init__(
        self,
        url: str,
        *,
        subject: str,
        stream: str | None = None,
        envelope: bool = False,
        password: Secret | None = None,
        token: Secret | None = None,
        tls: Tls | None = None,
        insecure: bool = False,
    ) -> None:
        self._server = _Server.of(url, password, token, tls, insecure=insecure)
        self.reaches = [self._server.endpoint.reach]
        self._subject = _checked(subject)
        self.publication = Publication([Server.at("nats", self._server.endpoint)], subject, ".")
        self._stream = _checked_stream(stream)
        self._envelope = envelope

    async def open(self, setup: Setup) -> None:
        """See `Sink.open`."""
        self._outcomes = setup.outcomes
        #: the subjects that the server has denied in this write, in lower case
        self._denied: set[str] = set()
        #: the requests to JetStream that have no response yet, with their subjects in lower case
        self._requests: dict[asyncio.Timeout, str] = {}
        await self._server.connect(setup, self._on_error)

    def _on_error(self, error: Exception) -> None:
        if denial := _DENIAL.search(str(error)):
            self._denied.add(re.sub(r"\\(.)", r"\1", denial[1]))
            for request, subject in self._requests.items():
                if subject in self._denied and not request.expired():
                    request.reschedule(0)

    @property
    def is_disconnected(self) -> bool:
        """See `Sink`."""
        return not self._server.client.is_connected

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """See `Sink.write`."""
        for messages in _distinguishable(self._outcomes.encode(events, self._message_of)):
            self._denied.clear()
            await (self._publish(messages) if self._stream is None else self._store(messages))
        self._outcomes.raise_if_rejected(events)

    async def _publish(self, messages: list[_Outgoing]) -> None:
        for _, (subject, payload, headers) in messages:
            await self._server.client.publish(subject, payload, headers=headers)
        await self._server.confirm()
        for event, (subject, _, _) in messages:
            if subject.lower() in self._denied:
                self._deny(event, f"the server denies {subject}", "allow this user to publish on it")
            else:
                self._outcomes.written(event)

    def _deny(self, event: Event[Any], reason: str, fix: str) -> None:
        if not has_placeholder(self._subject):
            raise ConfigError(reason, fix=fix, item="subject")
        self._outcomes.rejected(event, reason)

    async def _store(self, messages: list[_Outgoing]) -> None:
        streams = self._server.client.jetstream(timeout=TIMEOUT_S)

        async def store(
            event: Event[Any], subject: str, payload: bytes, headers: dict[str, str]
        ) -> Exception | None:
            try:
                async with asyncio.timeout(None) as request:
                    self._requests[request] = subject.lower()
                    try:
                        await streams.publish(subject, payload, stream=self._stream, headers=headers)
                    finally:
                        del self._requests[request]
            except Exception as error:  # noqa: BLE001 - it is classified when all have their outcomes
                return error
            self._outcomes.written(event)
            return None

        results = await all_of(store(event, *message) for event, message in messages)
        stored: list[str] | None = None
        if any(isinstance(result, NoStreamResponseError) for result in results):
            stored = await self._stream_subjects(has_stored=None in results)
        errors = [
            self._record(event, subject, result, stored)
            for (event, (subject, _, _)), result in zip(messages, results, strict=True)
            if result is not None
        ]
        for error in filter(None, errors):
            raise error

    async def _stream_subjects(self, *, has_stored: bool) -> list[str]:
        """Return what the stream stores. No stream responds while it has no leader, either."""
        try:
            stream = await self._server.client.jetstream(timeout=TIMEOUT_S).stream_info(str(self._stream))
        except NotFoundError, NoStreamResponseError, TimeoutError:
            # A user that may only publish has no other evidence than the responses for other subjects.
            if has_stored:
                return []
            fix = f"create the stream {self._stream} with this subject"
            raise ConfigError(f"no stream stores {self._subject}", fix=fix, item="stream") from None
        return stream.config.subjects or []

    def _record(
        self, event: Event[Any], subject: str, error: Exception, stored: list[str] | None
    ) -> Exception | None:
        """Record the rejection of an event, or return the error after which it is retried."""
        code = error.err_code if isinstance(error, APIError) else None
        is_unstored = isinstance(error, NoStreamResponseError) and not any(
            pattern_covers(pattern, subject) for pattern in stored or ()
        )
        if subject.lower() in self._denied:
            self._deny(event, f"the server denies {subject}", "allow this user to publish on it")
        elif is_unstored or code == _IN_OTHER_STREAM:
            self._deny(event, f"the stream {self._stream} does not store {subject}", "add it to its subjects")
        elif code == _TOO_LARGE_FOR_STREAM:
            self._outcomes.rejected(event, f"the stream rejected a message: {error}")
        else:
            return error
        return None

    def _message_of(self, event: Event[Any]) -> tuple[str, bytes, dict[str, str]]:
        """Return the subject, payload and headers for an event.

        JetStream deduplicates ids across all subjects of a stream, so the id includes the subject.
        """
        subject = name_for(self._subject, event, " *>")
        message_id = f"{event.id}-{hashlib.sha256(subject.encode()).hexdigest()[:16]}"
        headers = {
            "Nats-Msg-Id": message_id,
            **trace_headers(event),
            **partial_headers(event),
            **window_headers(event),
            **correction_headers(event),
        }
        payload = payload_of(event, envelope=self._envelope)
        if len(payload) + HEADER_BYTES > (size_max := self._server.client.max_payload):
            raise Rejected(f"the server accepts messages of at most {size_max} bytes")
        if not all(subject.split(".")):
            raise Rejected("the key results in a subject with an empty token")
        return subject, payload, headers

    async def close(self) -> None:
        """See `Sink.close`."""
        await self._server.close()


def _distinguishable(messages: list[_Outgoing]) -> Iterator[list[_Outgoing]]:
    """Split messages so that no subjects of one part differ only in case, as a denial does not show that."""
    spellings: dict[str, str] = {}
    start = 0
    for index, (_, (subject, _, _)) in enumerate(messages):
        if spellings.setdefault(subject.lower(), subject) != subject:
            yield messages[start:index]
            spellings = {subject.lower(): subject}
            start = index
    yield messages[start:]


def _checked(subject: str) -> str:
    if not all(subject.split(".")) or not subject.isprintable() or " " in subject:
        raise ConfigError(f"{subject!r:.100} is not a subject", item="subject")
    return subject


def _checked_stream(stream: str | None) -> str | None:
    """The library puts the name into a subject and a header as it is, where it could add a command."""
    if stream is not None and not (stream and stream.isprintable() and set(stream).isdisjoint(" .*>")):
        raise ConfigError(f"{stream!r:.100} is not the name of a stream", item="stream")
    return stream
