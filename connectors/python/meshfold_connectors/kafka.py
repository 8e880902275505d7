"""A Kafka source and sink, built on confluent-kafka.

The client library blocks, so each connection runs its calls in a dedicated thread.
"""

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal, TypeAlias

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicCollection, TopicPartition
from confluent_kafka.admin import AdminClient

from meshfold_connectors.decoder import MessageDecoder, text_or_bytes
from meshfold_connectors.endpoint import Endpoint
from meshfold_connectors.messages import correction_headers, partial_headers, payload_of, window_headers
from meshfold_connectors.reading_buffer import READ_MAX
from meshfold_connectors.tls import Tls
from meshfold_connectors.topics import Publication, Server, TopicFilter
from meshfold_connectors.trace_headers import trace_headers
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.extras import require_extra
from meshfold_core.model.event import Event
from meshfold_core.model.keys import key_path
from meshfold_core.ports.connectors import Reading, Readings, Secret, Setup, WriteOutcomes
from meshfold_core.ports.message_budget import MESSAGE_BYTES_MAX
from meshfold_core.record_codec import Codec

if TYPE_CHECKING:
    from meshfold_connectors.schema_registry import Lookup, SchemaRegistry

__all__ = ("KafkaSink", "KafkaSource")

_Mechanism: TypeAlias = Literal["SCRAM-SHA-512", "SCRAM-SHA-256", "PLAIN"]

#: The request timeout, the interval of partition discovery, and the delivery timeout, in seconds.
TIMEOUT_S: Final = 5.0
METADATA_REFRESH_S: Final = 10.0
DELIVERY_S: Final = 20.0
POLL_S: Final = 0.2
_PERMANENT_ERRORS: Final = (
    "MSG_SIZE_TOO_LARGE",
    "INVALID_RECORD",
    "_INVALID_DIFFERENT_RECORD",
    "INVALID_TIMESTAMP",
)
_COORDINATOR_ERRORS: Final = ("COORDINATOR_LOAD_IN_PROGRESS", "COORDINATOR_NOT_AVAILABLE", "NOT_COORDINATOR")
_OFFSETS: Final = Codec("kafka.offsets", dict[str, dict[int, int]], "json")
#: A message for a schema registry begins with a zero, and the id of its schema in four bytes.
_HEADER_BYTES: Final = 5
_REGISTRY_HINT: Final = "; it begins like Avro from a schema registry, so set schema_registry"


def _schema_id(message: Any) -> int | None:
    payload = message.value() if message.error() is None else None
    if payload is None or len(payload) < _HEADER_BYTES or payload[0] != 0:
        return None
    return int.from_bytes(payload[1:_HEADER_BYTES])


def _without_avro(message: Any, schemas: Mapping[int, Lookup]) -> bytes | None:
    """Return the payload, as JSON if it is Avro. Raises `ValueError` if it cannot be converted."""
    payload: bytes | None = message.value()
    if payload is None or (schema_id := _schema_id(message)) is None:
        return payload
    if isinstance(schema := schemas[schema_id], str):
        raise ValueError(schema)  # noqa: TRY004 - it is the reason why there is no schema
    if len(payload) > MESSAGE_BYTES_MAX:
        raise ValueError(f"it is larger than {MESSAGE_BYTES_MAX >> 20} MiB; send smaller messages")
    try:
        return schema.to_json(payload[_HEADER_BYTES:])
    except ValueError as error:
        raise ValueError(f"it is not Avro of the schema {schema_id}: {error}") from None


def _registry_at(
    url: str | None, password: Secret | None, tls: Tls | None, *, insecure: bool
) -> SchemaRegistry | None:
    if url is None:
        if password is not None or tls is not None:
            raise ConfigError("the settings of a registry need its URL", item="schema_registry")
        return None
    require_extra("schema_registry", "avro", "fastavro", "httpx")
    from meshfold_connectors.schema_registry import SchemaRegistry

    return SchemaRegistry(url, password, tls, insecure=insecure)


def _committed(consumer: Any, partitions: list[TopicPartition]) -> list[TopicPartition]:
    """Return the offsets of the consumer group. Its coordinator may be starting or moving."""
    end_s = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return list(consumer.committed(partitions, timeout=TIMEOUT_S))
        except KafkaException as error:
            if error.args[0].name() not in _COORDINATOR_ERRORS or time.monotonic() > end_s:
                raise
        time.sleep(POLL_S)


@dataclass(slots=True)
class _Cluster:
    """How to connect, and the thread of a connection."""

    endpoints: list[Endpoint]
    password: Secret | None = field(repr=False)
    mechanism: str
    #: the last error that the library has reported by itself, such as a rejected login
    last_error: str = ""
    thread: ThreadPoolExecutor | None = None

    @classmethod
    def of(
        cls,
        url: str | Sequence[str],
        password: Secret | None,
        mechanism: str,
        tls: Tls | None,
        *,
        insecure: bool,
    ) -> _Cluster:
        urls = [url] if isinstance(url, str) else url
        endpoints = [
            Endpoint.parse(own, {"kafka": 9092, "kafkas": 9093}, tls, secure="kafkas") for own in urls
        ]
        if len({(endpoint.scheme, endpoint.user) for endpoint in endpoints}) != 1:
            raise ConfigError("all URLs must have the same scheme and user", item="url")
        if (password is None) != (endpoints[0].user is None):
            raise ConfigError("a login needs USER@ in the URL and a password", item="password")
        if tls is not None and tls.server_name is not None:
            fix = "remove it, because each broker advertises a name of its own"
            raise ConfigError("Kafka does not support server_name", fix=fix, item="tls")
        for endpoint in endpoints:
            endpoint.require_encryption(password, insecure=insecure)
        return cls(endpoints, password, mechanism)

    @property
    def servers(self) -> list[Server]:
        """The bootstrap servers."""
        return [Server.at("kafka", endpoint) for endpoint in self.endpoints]

    def begin(self, setup: Setup) -> dict[str, Any]:
        """Start the thread, and return the settings of a client."""
        self.thread = ThreadPoolExecutor(1, "meshfold-kafka")
        self.last_error = ""
        tls = self.endpoints[0].tls
        settings: dict[str, Any] = {
            "bootstrap.servers": ",".join(endpoint.address for endpoint in self.endpoints),
            "client.id": setup.client,
            "security.protocol": ("" if self.password is None else "sasl_") + ("ssl" if tls else "plaintext"),
            "error_cb": self._record_error,
            "log_level": 0,
            "enable.metrics.push": False,
        }
        if tls is not None:
            names = ("ssl.ca.location", "ssl.certificate.location", "ssl.key.location")
            settings |= {name: path for name, path in zip(names, tls.file_names(), strict=True) if path}
        if self.password is not None:
            settings["sasl.mechanism"] = self.mechanism
            settings["sasl.username"] = self.endpoints[0].user
            settings["sasl.password"] = setup.reveal(self.password)
        return settings

    def _record_error(self, error: KafkaError) -> None:
        if error.name() != "_ALL_BROKERS_DOWN":
            self.last_error = error.str()

    async def call[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Run a function in the thread."""
        return await asyncio.get_running_loop().run_in_executor(self.thread, work, *arguments)

    async def end(self, close: Callable[[], object]) -> None:
        """Run `close` in the thread, even if the caller is cancelled, and then stop the thread."""
        thread = self.thread
        self.thread = None
        if thread is not None:
            closed = asyncio.wrap_future(thread.submit(close))
            thread.shutdown(wait=False)
            await asyncio.shield(closed)

    def partitions(self, client: Any, topic: str) -> list[int]:
        """Return the partitions of a topic.

        Raises `ConnectionError` if no broker responds, or there is no such topic.
        """
        try:
            listed = client.list_topics(topic, timeout=TIMEOUT_S).topics[topic]
        except KafkaException as error:
            client.poll(0)
            raise ConnectionError(self.last_error or str(error)) from None
        if listed.error is not None:
            raise ConnectionError(f"the topic {topic} cannot be used: {listed.error.str()}")
        return sorted(listed.partitions)


class KafkaSource:
    """A source that reads all partitions of one or more Kafka topics, exactly once.

    The Kafka offsets are saved atomically with the events. The source assigns all partitions to itself and
    takes no part in rebalancing. Without a saved offset, it starts at the earliest message. After each save,
    it also commits its offsets to its consumer group, for failover and for tools that monitor lag. Messages
    that Kafka deleted before they were read are reported as a gap. So is a topic that was recreated, or is on
    another cluster, which is then read from its start.

    By default, an event has the key and the timestamp of its message. The client also connects to the brokers
    that the bootstrap servers advertise. A key that is not text becomes hexadecimal. A tombstone becomes the
    value None if the schema allows that, and is otherwise rejected.

    With `schema_registry`, an Avro message is converted to JSON before `fields` applies. While the registry
    is unavailable, the source waits at the first message whose schema it has not cached. A message is
    rejected if it is damaged, or if the registry reports that it does not have its schema.

    Requires the `kafka` extra, or `avro` with `schema_registry`.

    >>> from meshfold.connectors import KafkaSource
    >>> KafkaSource("kafka://broker.local", topics=["orders"]).reaches
    [Reach(effect='connect', target='broker.local:9092')]

    :param url: one bootstrap server or a list of them, as `kafka://USER@HOST:PORT`, or `kafkas://` for TLS
    :param topics: the names of the topics
    :param fields: expressions that split, filter and convert messages into readings. See
        `docs/reference/messages.md`. By default, the whole message is the value
    :param group: the consumer group, which no other consumer may use. None derives it from the mesh, the node
        and the source
    :param password: the SASL password of the user in the URL
    :param mechanism: the SASL mechanism
    :param tls: the certificates for a `kafkas://` URL
    :param insecure: whether the login may be sent to another machine without TLS
    :param schema_registry: a registry with Confluent's API, as `http://USER@HOST:PORT/PATH` or `https://`
    :param schema_registry_password: the password of the user in that URL, for basic authentication
    :param schema_registry_tls: the certificates for an `https://` registry
    :raises ConfigError: if an argument is invalid, or the extra `avro` is needed and not installed
    """

    connection_settings = (
        "url",
        "group",
        "password",
        "mechanism",
        "tls",
        "insecure",
        "schema_registry",
        "schema_registry_password",
        "schema_registry_tls",
    )
    example_connection: ClassVar[Mapping[str, object]] = {"url": "kafka://NAME"}
    replays = True

    #: whether the last `read` has left messages
    has_backlog = False

    def __init__(
        self,
        url: str | Sequence[str],
        *,
        topics: Sequence[str],
        fields: Mapping[str, Any] | None = None,
        group: str | None = None,
        password: Secret | None = None,
        mechanism: _Mechanism = "SCRAM-SHA-512",
        tls: Tls | None = None,
        insecure: bool = False,
        schema_registry: str | None = None,
        schema_registry_password: Secret | None = None,
        schema_registry_tls: Tls | None = None,
    ) -> None:
        self._cluster = _Cluster.of(url, password, mechanism, tls, insecure=insecure)
        self.reaches = [endpoint.reach for endpoint in self._cluster.endpoints]
        self._registry = _registry_at(
            schema_registry, schema_registry_password, schema_registry_tls, insecure=insecure
        )
        if self._registry is not None:
            self.reaches += self._registry.reaches
        if isinstance(topics, str) or not topics:
            raise ConfigError("topics must be a list of names", item="topics")
        self._topics = list(topics)
        self.topic_filters = [TopicFilter(self._cluster.servers, topic.split(".")) for topic in topics]
        self._decoder = MessageDecoder(fields, ".")
        # A message that is sent again has another timestamp.
        self.id_scope = "time" if self._decoder.has_time else "value"
        self._group = group
        self._consumer: Any = None
        self._admin: Any = None

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._decoder.bind(setup)
        if self._registry is not None:
            await self._registry.open(setup)
        #: the next offset, by topic and partition
        self._offsets = _OFFSETS.decode(setup.offset or b"{}")
        self._has_failover = setup.has_failover
        self._assigned: set[tuple[str, int]] = set()
        #: the messages that were received, and are not decoded yet
        self._received: list[Any] = []
        self._gap = ""
        client = self._cluster.begin(setup)
        settings = client | {
            "group.id": self._group or setup.client,
            "enable.auto.commit": False,
            "auto.offset.reset": "error",
            "queued.max.messages.kbytes": 16_384,
        }
        self._consumer = Consumer(settings)
        await self._cluster.call(self._begin, self._consumer, client, setup)

    def _begin(self, consumer: Any, client: dict[str, Any], setup: Setup) -> None:
        for topic in self._topics:
            # Its error says why no broker responds.
            self._cluster.partitions(consumer, topic)
        cluster = consumer.list_topics(self._topics[0], timeout=TIMEOUT_S)
        # The library asks only a controller for ids, and some servers with Kafka's protocol name none.
        if cluster.controller_id in cluster.brokers:
            self._admin = AdminClient(client)
        self._ids = self._topic_ids()
        self._replaced = [
            topic for topic, own in self._ids.items() if setup.is_replaced(f"the topic {topic}", own)
        ]
        for topic in self._replaced:
            self._offsets.pop(topic, None)
        self._assign_new(consumer)

    def _topic_ids(self) -> dict[str, str]:
        """Only its id distinguishes a topic from an earlier one with the same name (KIP-516)."""
        if self._admin is None:
            return {}
        described = self._admin.describe_topics(TopicCollection(self._topics), request_timeout=TIMEOUT_S)
        self._admin.poll(0)
        return {topic: str(future.result().topic_id) for topic, future in described.items()}

    def _assign_new(self, consumer: Any) -> None:
        self._refresh_s = time.monotonic() + METADATA_REFRESH_S
        new = [
            TopicPartition(topic, number)
            for topic in self._topics
            for number in self._cluster.partitions(consumer, topic)
            if (topic, number) not in self._assigned
        ]
        starts = [self._start_of(consumer, own) for own in _committed(consumer, new)] if new else []
        if starts:
            consumer.incremental_assign(starts)
            self._assigned.update((start.topic, start.partition) for start in starts)

    def _start_of(self, consumer: Any, committed: Any) -> TopicPartition:
        """Resume at the saved offset, or at the group's offset if another node has read further."""
        offsets = self._offsets.setdefault(committed.topic, {})
        first, end = consumer.get_watermark_offsets(committed, timeout=TIMEOUT_S)
        known = [offset for offset in (offsets.get(committed.partition, -1), committed.offset) if offset >= 0]
        if committed.topic in self._replaced:
            known = []
        elif not self._has_failover:
            # The group is further only if the node was restored, which may have lost unsent events.
            del known[1:]
        start = max((offset for offset in known if offset <= end), default=first)
        name = f"partition {committed.partition} of {committed.topic}"
        if start < first:
            self._gap = f"{first - start} messages of {name} were deleted before they were read"
        elif known and min(known) > end:
            self._gap = f"{name} has lost messages, and is read from its beginning"
        offsets[committed.partition] = max(start, first)
        return TopicPartition(committed.topic, committed.partition, max(start, first))

    async def collect(self, seconds: float) -> None:
        """See `CollectsReadings.collect`. The library fetches meanwhile."""
        if not self.has_backlog:
            await asyncio.sleep(seconds)

    async def read(self) -> Readings:
        """See `Source.read`."""
        ids = await self._cluster.call(self._poll, self._consumer)
        while not self._received and not self._gap:
            ids = await self._cluster.call(self._poll, self._consumer)
        schemas = {} if self._registry is None else await self._registry.look_up(ids)
        items = await self._cluster.call(self._decode_received, schemas)
        readings = Readings(items, _OFFSETS.encode(self._offsets), self._gap)
        self._gap = ""
        return readings

    def _poll(self, consumer: Any) -> list[int]:
        """Receive messages, unless some are waiting. Return the ids to look up for them, in their order."""
        first = None if self._received else consumer.poll(POLL_S)
        if first is not None:
            self._received = [first, *consumer.consume(READ_MAX - 1, 0)]
        is_due = time.monotonic() > self._refresh_s
        # The library continues at its offset in a new topic, so each batch is checked before it is saved.
        if (first is not None or is_due) and self._topic_ids() != self._ids:
            raise ConnectionError("a topic was recreated")
        if is_due:
            self._assign_new(consumer)
        ids = () if self._registry is None else dict.fromkeys(map(_schema_id, self._received))
        return [schema_id for schema_id in ids if schema_id is not None]

    def _decode_received(self, schemas: Mapping[int, Lookup]) -> list[Reading]:
        """Stop at a message whose schema was not looked up. Skipped messages advance the offset, too."""

        def is_ready(message: Any) -> bool:
            return (schema_id := _schema_id(message)) is None or schema_id in schemas

        ready = self._received if self._registry is None else takewhile(is_ready, self._received)
        items, taken = self._decoder.decode_batch(ready, lambda message: self._readings_of(message, schemas))
        del self._received[: len(taken)]
        self.has_backlog = bool(self._received) or len(taken) >= READ_MAX
        return items

    def _readings_of(self, message: Any, schemas: Mapping[int, Lookup]) -> list[Reading]:
        if message.error() is not None:
            raise ConnectionError(message.error().str())
        self._offsets[message.topic()][message.partition()] = message.offset() + 1
        key = None if message.key() is None else text_or_bytes(message.key())
        has_time, time_ms = message.timestamp()
        time_ns = time_ms * 1_000_000 if has_time and time_ms > 0 else None
        try:
            payload = _without_avro(message, schemas) if schemas else message.value()
        except ValueError as error:
            readings = self._decoder.refuse(message.value(), message.topic(), key, str(error))
        else:
            readings = self._decoder.decode(payload, message.topic(), key, time_ns, message.headers())
        partition = f"{message.topic()}/{message.partition()}"
        for reading in readings:
            reading.partition = partition
            reading.position = partition, message.offset()
            if reading.quality == "refused" and self._registry is None and _schema_id(message) is not None:
                reading.reason += _REGISTRY_HINT
        return readings

    async def ack(self) -> None:
        """See `Source.ack`."""
        consumer = self._consumer
        offsets = [
            TopicPartition(topic, number, self._offsets[topic][number]) for topic, number in self._assigned
        ]
        await self._cluster.call(lambda: consumer.commit(offsets=offsets, asynchronous=False))

    async def close(self) -> None:
        """See `Source.close`."""
        consumer = self._consumer
        self._consumer = None

        def disconnect() -> None:
            self._admin = None
            if consumer is not None:
                consumer.close()

        try:
            await self._cluster.end(disconnect)
        finally:
            if self._registry is not None:
                await self._registry.close()


class KafkaSink:
    """A sink that produces one Kafka message for each event.

    Delivery is at least once, and each write waits for all in-sync replicas. A message has the time of its
    event, the event id in the header `meshfold-id`, and the key `DEVICE/KEY`, or the one of the two that the
    event has. Keys are mapped to the same partitions as in Kafka's Java client. An event whose message is too
    large becomes a dead letter. The JSON value null becomes a tombstone, and so does a withdrawal.

    Requires the `kafka` extra.

    >>> from meshfold.connectors import KafkaSink
    >>> KafkaSink("kafkas://broker.local", topic="means").reaches
    [Reach(effect='connect', target='broker.local:9093')]

    :param url: the bootstrap servers. This, `password`, `mechanism`, `tls` and `insecure` are the same as for
        `KafkaSource`
    :param topic: the name of the topic
    :param envelope: send a JSON object with `id`, `device`, `key`, `time` (in ns) and `value`
    :raises ConfigError: if an argument is invalid
    """

    connection_settings = ("url", "password", "mechanism", "tls", "insecure")
    example_connection: ClassVar[Mapping[str, object]] = {"url": "kafka://NAME"}
    #: see `Sink`
    corrections = None

    def __init__(
        self,
        url: str | Sequence[str],
        *,
        topic: str,
        envelope: bool = False,
        password: Secret | None = None,
        mechanism: _Mechanism = "SCRAM-SHA-512",
        tls: Tls | None = None,
        insecure: bool = False,
    ) -> None:
        self._cluster = _Cluster.of(url, password, mechanism, tls, insecure=insecure)
        self.reaches = [endpoint.reach for endpoint in self._cluster.endpoints]
        self._topic = topic
        self.publication = Publication(self._cluster.servers, topic, ".")
        self._envelope = envelope
        self._producer: Any = None

    async def open(self, setup: Setup) -> None:
        """See `Sink.open`."""
        settings = self._cluster.begin(setup) | {
            "enable.idempotence": True,
            "partitioner": "murmur2_random",
            "message.timeout.ms": int(DELIVERY_S * 1000),
        }
        self._outcomes = setup.outcomes
        self._producer = Producer(settings)
        await self._cluster.call(self._cluster.partitions, self._producer, self._topic)

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """See `Sink.write`."""
        producer = self._producer
        errors: list[KafkaError] = []
        messages = self._outcomes.encode(events, self._message_of)
        await self._cluster.call(self._produce, producer, messages, self._outcomes, errors)
        while await self._cluster.call(producer.flush, POLL_S):
            pass
        for error in errors:
            if error.name().endswith("AUTHORIZATION_FAILED"):
                raise ConfigError(error.str(), fix=f"allow this user to write {self._topic}", item="topic")
            if error.name() not in _PERMANENT_ERRORS:
                raise ConnectionError(self._cluster.last_error or error.str())
        if errors:
            # The broker rejects a whole batch of records, and does not say for which of them.
            raise Rejected(f"the broker rejected a message: {errors[0].str()}")
        self._outcomes.raise_if_rejected(events)

    def _message_of(self, event: Event[Any]) -> dict[str, Any]:
        payload = payload_of(event, envelope=self._envelope)
        is_tombstone = event.withdrawn or (payload == b"null" and event.route.schema.kind == "json")
        return {
            "value": None if is_tombstone else payload,
            "key": key_path(event),
            "timestamp": event.time // 1_000_000,
            "headers": {
                "meshfold-id": event.id,
                **trace_headers(event),
                **partial_headers(event),
                **window_headers(event),
                **correction_headers(event),
            },
        }

    def _produce(
        self,
        producer: Any,
        messages: list[tuple[Event[Any], dict[str, Any]]],
        outcomes: WriteOutcomes,
        errors: list[KafkaError],
    ) -> None:
        def record(event: Event[Any], error: KafkaError | None, _: object) -> None:
            if error is None:
                outcomes.written(event)
            else:
                errors.append(error)

        for event, message in messages:
            try:
                producer.produce(self._topic, on_delivery=partial(record, event), **message)
            except KafkaException as error:
                if error.args[0].name() not in _PERMANENT_ERRORS:
                    errors.append(error.args[0])
                    return
                outcomes.rejected(event, f"the client rejected a message: {error.args[0].str()}")

    async def close(self) -> None:
        """See `Sink.close`."""
        producer = self._producer
        self._producer = None

        def discard() -> None:
            if producer is not None:
                producer.purge()
                producer.flush(0)

        await self._cluster.end(discard)
