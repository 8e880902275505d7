"""An MQTT source and sink, built on paho-mqtt.

Both use QoS 1, and support MQTT 5 and 3.1.1.
"""

import asyncio
import contextlib
import functools
import itertools
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal

import msgspec
from paho.mqtt import client as paho
from paho.mqtt.reasoncodes import ReasonCode
from paho.mqtt.subscribeoptions import SubscribeOptions

from meshfold_connectors.decoder import MessageDecoder, mark_snapshots
from meshfold_connectors.messages import (
    correction_headers,
    has_placeholder,
    name_for,
    partial_headers,
    payload_of,
)
from meshfold_connectors.mqtt_connection import (
    IN_FLIGHT_MAX,
    Broker,
    Message,
    MqttConnection,
    broker_endpoint,
)
from meshfold_connectors.mqtt_retained import RetainedBarrier
from meshfold_connectors.mqtt_status import StatusTopic
from meshfold_connectors.tls import Tls
from meshfold_connectors.topics import Publication, TopicFilter
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.extras import install_hint
from meshfold_core.model.event import Event
from meshfold_core.ports.connectors import Reading, Readings, Secret, Setup
from meshfold_core.record_codec import Codec
from meshfold_mesh.connectors.runner import BACKOFF, OPEN_S, is_cancelled

if TYPE_CHECKING:
    from meshfold_connectors.sparkplug_host import SparkplugHost

__all__ = ("MqttSink", "MqttSource")

#: Topics whose match with the filters is remembered.
TOPICS_MAX: Final = 16_384
#: Messages that a sink sends before it waits, unless the broker allows fewer.
UNANSWERED_MAX: Final = 20
#: The size of a message apart from its topic and payload, at most.
HEADER_BYTES: Final = 16
#: Reason codes that reject the message itself, because its topic, size or format is invalid.
_PERMANENT_ERRORS: Final = (0x90, 0x95, 0x99)
#: Reason codes that apply to every message of a topic: not authorized, and invalid topic name.
_TOPIC_ERRORS: Final = (0x87, 0x90)
#: The topic, the payload and the user properties of a message.
_Outgoing = tuple[str, bytes, dict[str, str]]


class _Session(msgspec.Struct):
    """The offset of a source: what its session at the broker has."""

    topics: list[str] = []
    #: the broker's last count of dropped messages
    dropped: int | None = None
    #: the filters whose retained messages may be incomplete
    loading: list[str] = []
    #: the edge nodes of Sparkplug B that were online
    nodes: list[str] = []
    #: whether a connection may have replaced a lost session with an empty one, and no gap says so yet
    may_be_new: bool = False


_SESSION: Final = Codec("mqtt.session", _Session, "json")


class MqttSource:
    """A source that subscribes to MQTT topics with QoS 1 in a persistent session.

    A message is acknowledged only after it is on disk, and its topic becomes the key of the event. Delivery
    is at least once: a message can arrive twice after a failure, unless `fields` names an `id` by which to
    deduplicate.

    If the broker loses the session, the source reports a gap. A broker does not queue messages that were
    published with QoS 0, so for those every disconnection is also reported as a gap.

    A broker also drops the messages that exceed its queue, and MQTT does not report that. With Mosquitto and
    a queue of at least 100 messages, the next message on the same connection reveals the gap by its packet
    identifier. For other brokers, set `dropped_topic`.

    With `sparkplug`, the source is a host application of Sparkplug B 3.0, though not a primary one. Each
    metric of a birth or of a data message is a reading with its timestamp and the key
    `GROUP/NODE/DEVICE/METRIC`. For `fields`, it is an object with `name`, `value`, `type` (such as `Int16`)
    and `is_historical`. The members of a template are metrics, a data set is a list of objects, and bytes are
    hexadecimal. A death, a null, or a property `Quality` other than 192 is bad quality. After a gap in the
    sequence numbers, an unknown alias or a reconnection, the source requests a rebirth, of which only
    the values that have changed become events. Results wait for the metrics with `is_historical` that follow
    a birth. There is no persistent session, so an outage is a gap.

    Requires the `mqtt` extra, and for Sparkplug B also the `protobuf` extra.

    >>> from meshfold.connectors import MqttSource
    >>> MqttSource("mqtts://gateway@broker.local", topics=["plant/+/celsius"]).reaches
    [Reach(effect='connect', target='broker.local:8883')]

    :param url: `mqtt://USER@HOST:PORT`, or `mqtts://` for TLS. WebSocket is `ws://` or `wss://`, with a path
        that is `/mqtt` by default
    :param topics: the topic filters, which must not overlap
    :param fields: expressions that split, filter and convert messages into readings. See
        `docs/reference/messages.md`. By default, the whole message is the value
    :param sparkplug: decode Sparkplug B. Each filter must include all messages of an edge node, as
        `spBv1.0/GROUP/#` and `spBv1.0/GROUP/+/NODE/#` do
    :param retained: whether to ingest retained messages when a filter is first subscribed. One that
        has the last value of its key is dropped. Their age is unknown unless they have a `time` field
    :param dropped_topic: the topic on which the broker counts the messages that it has dropped for any
        client, such as Mosquitto's `$SYS/broker/publish/messages/dropped`. An increase is reported as a gap
    :param password: the password of the user in the URL
    :param tls: the certificates for an `mqtts://` or `wss://` URL
    :param insecure: whether the login may be sent to another machine without TLS
    :param client_id: the MQTT client id. None derives it from the mesh, the node and the source
    :param version: the MQTT protocol version
    :raises ConfigError: if an argument is invalid
    """

    connection_settings = ("url", "sparkplug", "password", "tls", "insecure", "client_id", "version")
    example_connection: ClassVar[Mapping[str, object]] = {"url": "mqtt://NAME"}

    def __init__(
        self,
        url: str,
        *,
        topics: Sequence[str],
        fields: Mapping[str, Any] | None = None,
        sparkplug: bool = False,
        retained: bool = False,
        dropped_topic: str | None = None,
        password: Secret | None = None,
        tls: Tls | None = None,
        insecure: bool = False,
        client_id: str | None = None,
        version: Literal["5", "3.1.1"] = "5",
    ) -> None:
        self._broker = Broker(broker_endpoint(url, tls), password, version, client_id)
        self._broker.endpoint.require_encryption(password, insecure=insecure)
        self.reaches = [self._broker.endpoint.reach]
        self._topics = _checked_filters(topics)
        self.topic_filters = [_filter_of(self._broker, topic) for topic in self._topics]
        self.replays = not sparkplug
        self.kinds = ("snapshot", "history") if sparkplug else ("snapshot",) * retained
        self._host_class = _sparkplug_class(self._topics, retained=retained) if sparkplug else None
        self._host: SparkplugHost | None = None
        self._decoder = MessageDecoder({"value": "value", **(fields or {})} if sparkplug else fields)
        self._retained = retained
        self._dropped_topic = dropped_topic
        self._is_wanted = functools.lru_cache(TOPICS_MAX)(functools.partial(_matches, self._topics))
        self._connection: MqttConnection | None = None
        self._unacknowledged: list[Message] = []
        #: see `CollectsReadings`
        self.has_backlog = False

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._decoder.bind(setup)
        self._takes_retained = self.replays and (self._retained or setup.is_probe)
        client_id = setup.client if setup.is_probe else self._broker.client_id or setup.client
        connection = self._connection = MqttConnection(
            self._broker, setup, client_id, keeps_session=self.replays and not setup.is_probe
        )
        saved = _SESSION.decode(setup.offset or b"{}")
        await self._connect(connection, setup, saved)
        is_session_new = saved.may_be_new or not connection.had_session
        known = [] if is_session_new else saved.topics
        loading = [topic for topic in self._topics if topic not in known or topic in saved.loading]
        self._session = _Session(self._topics, saved.dropped, loading if self._takes_retained else [])
        self._barrier = RetainedBarrier(connection)
        self._request_filters(connection, saved.topics if connection.had_session else [])
        has_lost = "may have lost" if connection.had_session else "has lost"
        self._gap = f"the broker {has_lost} the session" if saved.topics and is_session_new else ""
        self._was_offline = bool(saved.topics)
        self._setup = setup
        if self._host_class is not None:
            self._host = self._host_class(self._decoder, saved.nodes)
            self._gap = ""
            self._was_offline = False
        self._has_news = is_session_new or self._session != saved
        # The subscription acknowledgements arrive after the session's backlog, which only `read` consumes.
        await connection.until(lambda: self._is_answered(connection) or connection.messages)

    async def _connect(self, connection: MqttConnection, setup: Setup, saved: _Session) -> None:
        """Only one connection is told of a lost session, so assume that loss until the broker responds."""
        if not (self.replays and saved.topics) or saved.may_be_new:
            await connection.connect()
            return
        await connection.open_socket()
        try:
            await setup.save_offset(_SESSION.encode(msgspec.structs.replace(saved, may_be_new=True)))
            await connection.handshake()
        finally:
            # No response is no evidence: a proxy accepts connections while its broker is down.
            if connection.had_session is not False and not is_cancelled():
                await setup.save_offset(_SESSION.encode(saved))

    def _request_filters(self, connection: MqttConnection, known: list[str]) -> None:
        """Subscribe to the configured filters, and unsubscribe from those that were removed.

        The `known` filters are subscribed again, because a restarted broker may have an older or an empty
        session.
        """
        client = connection.client
        loading = self._session.loading
        #: the filters whose retained messages arrive a second time, which MQTT 3.1.1 cannot prevent
        self._repeated = [] if connection.is_v5 else [topic for topic in self._topics if topic not in loading]
        #: the topics of the requests without a response, by their number
        self._requests = {client.unsubscribe(topic)[1]: topic for topic in known if topic not in self._topics}
        for topic in self._topics:
            if connection.is_v5:
                # Send retained messages: 0 always, 1 for a new subscription, 2 never.
                handling = 0 if topic in loading else 1 if self._takes_retained else 2
                options = SubscribeOptions(qos=1, retainHandling=handling)
                self._requests[client.subscribe(topic, options=options)[1]] = topic
            else:
                self._requests[client.subscribe(topic, qos=1)[1]] = topic
        if self._dropped_topic is not None:
            self._requests[client.subscribe(self._dropped_topic)[1]] = self._dropped_topic

    def _is_answered(self, connection: MqttConnection) -> bool:
        """Return whether the broker has granted all requests.

        Raises `PermissionError` if it has rejected one.
        """
        for number in [number for number in connection.answers if number in self._requests]:
            topic = self._requests.pop(number)
            for code in connection.answers.pop(number):
                if code.is_failure:
                    raise PermissionError(f"the broker rejected the subscription to {topic}: {code}")
        return not self._requests

    async def collect(self, seconds: float) -> None:
        """See `CollectsReadings.collect`."""
        assert self._connection is not None
        # Messages that are left from the last `read` are a backlog, and so are retained ones.
        if not (self._connection.messages or self._session.loading or self._requests):
            # The next `read` raises again.
            with contextlib.suppress(OSError):
                await self._connection.collect(seconds)

    async def read(self) -> Readings:
        """See `Source.read`."""
        connection = self._connection
        assert connection is not None
        self._check_loading(connection)
        if not (connection.messages and connection.has_ended):
            await connection.until(lambda: self._is_readable(connection))
        messages = self._until_loss(connection.messages)
        items, self._unacknowledged = self._decoder.decode_batch(messages, self._readings_of)
        self.has_backlog = len(connection.messages) > min(len(self._unacknowledged), IN_FLIGHT_MAX - 1)
        del connection.messages[: len(self._unacknowledged)]
        offset = None
        if not self._requests:
            self._session.nodes = [] if self._host is None else self._host.nodes
            offset = _SESSION.encode(self._session)
            self._has_news = False
        readings = Readings(items, offset, self._gap)
        self._gap = ""
        return readings

    def _until_loss(self, messages: list[Message]) -> Iterator[Message]:
        """Yield the messages of one batch. A gap precedes its batch, so a later loss ends it."""
        for index, message in enumerate(messages):
            if message.follows_loss:
                if index:
                    return
                self._gap = "the broker has dropped messages; raise its limit, such as max_queued_messages"
            yield message

    def _is_readable(self, connection: MqttConnection) -> bool:
        is_answered = self._is_answered(connection)
        self._check_loading(connection)
        # A birth must not come before the subscription.
        if self._host is not None and is_answered and not self._setup.is_probe:
            for topic, payload in self._host.take_requests(time.monotonic(), time.time_ns()):
                connection.answers.pop(connection.client.publish(topic, payload).mid, None)
                self._setup.counters["rebirth_requests"] += 1
        return (is_answered and self._has_news) or bool(connection.messages)

    def _check_loading(self, connection: MqttConnection) -> None:
        if self._session.loading and not self._requests and not connection.messages and self._barrier.poll():
            self._session.loading = []
            self._has_news = True

    def _readings_of(self, message: Message) -> list[Reading]:
        topic = message.topic
        payload = message.payload
        if topic == self._dropped_topic:
            self._record_dropped(payload)
            return []
        loading = self._session.loading
        # Retained messages can be queued behind the backlog of another filter.
        if loading and (message.retain or (message.qos and not _matches(loading, topic))):
            self._barrier.postpone(pause=message.retain)
        if message.retain and not self._is_retained_wanted(message):
            return []
        if self._was_offline and message.qos == 0:
            self._was_offline = False
            self._gap = (
                self._gap
                or "the broker keeps no messages with QoS 0 while the source is offline; publish with QoS 1"
            )
        if not self._is_wanted(topic):
            reason = "its topic matches no filter: the session has an earlier subscription"
            return [Reading(key=topic, quality="refused", reason=reason, raw=payload)]
        if self._host is not None:
            return self._host.receive(topic, payload)
        headers = message.user_properties if self._decoder.reads_headers else None
        readings = self._decoder.decode(payload, topic, topic, None, headers)
        if message.retain:
            mark_snapshots(readings)
        return readings

    def _is_retained_wanted(self, message: Message) -> bool:
        return self._takes_retained and (message.dup or not _matches(self._repeated, message.topic))

    def _record_dropped(self, payload: bytes) -> None:
        before = self._session.dropped
        with contextlib.suppress(ValueError):
            count = self._session.dropped = int(payload)
            # A broker that restarts counts from 0.
            new = 0 if before is None else count - before if count >= before else count
            if new:
                self._gap = f"the broker has dropped {new} messages, for this client or another"

    async def ack(self) -> None:
        """See `Source.ack`."""
        assert self._connection is not None
        self._connection.acknowledge(self._unacknowledged)
        self._unacknowledged = []

    async def close(self) -> None:
        """See `Source.close`."""
        if self._connection is not None:
            self._connection.close()
        self._connection = None


def _sparkplug_class(topics: list[str], *, retained: bool) -> type[SparkplugHost]:
    if retained:
        raise ConfigError("Sparkplug B has no retained messages", fix="remove retained", item="retained")
    for topic in topics:
        levels = topic.split("/")
        has_all_kinds = levels[-1] == "#" and levels[2:3] in ([], ["#"], ["+"]) and "#" in levels[:5]
        if levels[0] != "spBv1.0" or not has_all_kinds:
            fix = "write spBv1.0/GROUP/# or spBv1.0/GROUP/+/NODE/#"
            raise ConfigError(f"{topic:.100} would miss births or sequence numbers", fix=fix, item="topics")
    try:
        from meshfold_connectors.sparkplug_host import SparkplugHost
    except ImportError:
        fix = install_hint("protobuf")
        raise ConfigError(
            "Sparkplug B needs protobuf, which is not installed", fix=fix, item="protobuf"
        ) from None
    return SparkplugHost


def _matches(filters: list[str], topic: str) -> bool:
    return any(paho.topic_matches_sub("/".join(_levels(each)), topic) for each in filters)


def _levels(topic: str) -> list[str]:
    levels = topic.split("/")
    return levels[2:] if levels[0] == "$share" else levels


def _filter_of(broker: Broker, topic: str) -> TopicFilter:
    levels = [None if level == "+" else level for level in _levels(topic) if level != "#"]
    return TopicFilter([broker.server], levels, is_prefix=topic.endswith("#"))


def _checked_filters(topics: Sequence[str]) -> list[str]:
    if isinstance(topics, str) or not topics:
        raise ConfigError("topics must be a list of filters", fix='write ["plant/#"]', item="topics")
    for topic in topics:
        levels = _levels(topic)
        has_stray = any(len(level) > 1 and not {"+", "#"}.isdisjoint(level) for level in levels)
        if not any(levels) or has_stray or "#" in levels[:-1]:
            raise ConfigError(f"{topic!r:.100} is not a topic filter", item="topics")
    for first, second in itertools.combinations(topics, 2):
        if _overlap(_levels(first), _levels(second)):
            raise ConfigError(
                f"{first} and {second} overlap, so a message could come twice",
                fix="use one filter",
                item="topics",
            )
    return list(topics)


def _overlap(first: list[str], second: list[str]) -> bool:
    if first[0].startswith("$") != second[0].startswith("$"):
        return False
    for pair in itertools.zip_longest(first, second):
        if "#" in pair:
            return True
        if None in pair or (pair[0] != pair[1] and "+" not in pair):
            return False
    return True


class MqttSink:
    """A sink that publishes each event to an MQTT broker with QoS 1. Delivery is at least once.

    If the topic depends on the event and the broker denies it, the event becomes a dead letter. MQTT 3.1.1
    cannot report that, so such a message is lost. With MQTT 5, an incomplete or early result has the user
    property `meshfold-state-partial` or `meshfold-state-early`.

    Requires the `mqtt` extra.

    >>> from meshfold.connectors import MqttSink
    >>> MqttSink("mqtt://broker.local", topic="means/{key}").reaches
    [Reach(effect='connect', target='broker.local:1883')]

    :param url: the broker. This, `password`, `tls`, `insecure`, `client_id` and `version` are the same as for
        `MqttSource`
    :param topic: the topic to publish to. `{device}` and `{key}` are replaced by those of the event
    :param envelope: send a JSON object with `id`, `device`, `key`, `time` (in ns) and `value`
    :param retain: set the retain flag, so that the broker keeps the last message of each topic
    :param status_topic: a topic with the retained message `online` while the sink is connected, and `offline`
        otherwise. That is also its last will, which the broker publishes about 25 s after the node has fallen
        silent. The sink subscribes to this topic, and corrects a late `offline` of the node before a failover
    :raises ConfigError: if an argument is invalid
    """

    connection_settings = ("url", "password", "tls", "insecure", "client_id", "version")
    example_connection: ClassVar[Mapping[str, object]] = {"url": "mqtt://NAME"}
    #: see `Sink`
    corrections = None

    def __init__(
        self,
        url: str,
        *,
        topic: str,
        envelope: bool = False,
        retain: bool = False,
        status_topic: str | None = None,
        password: Secret | None = None,
        tls: Tls | None = None,
        insecure: bool = False,
        client_id: str | None = None,
        version: Literal["5", "3.1.1"] = "5",
    ) -> None:
        self._broker = Broker(broker_endpoint(url, tls), password, version, client_id)
        self._broker.endpoint.require_encryption(password, insecure=insecure)
        self.reaches = [self._broker.endpoint.reach]
        if not topic or not {"+", "#"}.isdisjoint(topic):
            raise ConfigError(f"nothing can be published on {topic!r:.100}", item="topic")
        self._topic = topic
        self.publication = Publication([self._broker.server], topic, "/")
        self._envelope = envelope
        self._retain = retain
        self._status = None if status_topic is None else StatusTopic(status_topic, topic)
        self._scope: Scope | None = None

    async def open(self, setup: Setup) -> None:
        """See `Sink.open`."""
        scope = self._scope = Scope("mqtt")
        self._setup = setup
        #: Only one task at a time can wait for the socket.
        self._using = asyncio.Lock()
        self._connection = await self._connect()
        scope.defer(self._disconnect)
        scope.every("keeping alive", 1.0, self._keep_alive)

    async def _connect(self) -> MqttConnection:
        setup = self._setup
        client_id = self._broker.client_id or setup.client
        connection = MqttConnection(self._broker, setup, client_id, keeps_session=False)
        try:
            if self._status is None:
                await connection.connect()
            else:
                await self._status.connect(connection, setup.problems)
        except BaseException:
            connection.close()
            raise
        return connection

    async def _keep_alive(self) -> None:
        try:
            async with self._using:
                self._connection.exchange()
                if self._status is not None:
                    await self._status.correct(self._connection)
        except (OSError, ConfigError) as error:
            # The node reconnects when the next write fails. A status cannot wait for that.
            if self._status is not None:
                await self._reconnect(error)

    async def _reconnect(self, error: Exception) -> None:
        problems = self._setup.problems
        async with self._using:
            self._connection.close()
        for pause_s in BACKOFF.delays():
            problems.report(
                "status", f"its status is offline until it reconnects: {self._setup.describe(error)}"
            )
            await asyncio.sleep(pause_s)
            try:
                async with asyncio.timeout(OPEN_S):
                    self._connection = await self._connect()
            except Exception as failure:  # noqa: BLE001 - the function of a password can raise anything
                error = failure
            else:
                problems.clear("status")
                return

    async def _disconnect(self) -> None:
        self._setup.problems.clear("status", stopped=True)
        try:
            if self._status is not None:
                await self._status.end(self._connection)
        finally:
            self._connection.close()

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """See `Sink.write`."""
        outcomes = self._setup.outcomes
        messages = outcomes.encode(events, self._message_of)
        most = min(UNANSWERED_MAX, getattr(self._connection.limits, "ReceiveMaximum", UNANSWERED_MAX))
        async with self._using:
            for first in range(0, len(messages), most):
                await self._publish(messages[first : first + most])
        outcomes.raise_if_rejected(events)

    def _message_of(self, event: Event[Any]) -> _Outgoing:
        topic = name_for(self._topic, event, "+#")
        data = payload_of(event, envelope=self._envelope)
        headers = partial_headers(event) | correction_headers(event)
        size_max = getattr(self._connection.limits, "MaximumPacketSize", None)
        if size_max and len(topic.encode()) + len(data) + HEADER_BYTES * (1 + 2 * len(headers)) > size_max:
            raise Rejected(f"the broker accepts messages of at most {size_max} bytes")
        return topic, data, headers

    async def _publish(self, messages: list[tuple[Event[Any], _Outgoing]]) -> None:
        connection = self._connection
        answers = connection.answers
        answers.clear()
        sent: dict[int, Event[Any]] = {}
        try:
            # Some brokers disconnect after a denial. A write after that would lose their responses.
            with connection.corked():
                for event, message in messages:
                    sent[connection.send(*message, retain=self._retain)] = event
            await connection.until(lambda: sent.keys() <= answers.keys())
        finally:
            errors = [self._record(sent[number], answers[number][0]) for number in sent if number in answers]
        for error in filter(None, errors):
            raise error

    def _record(self, event: Event[Any], code: ReasonCode) -> Exception | None:
        """Record the outcome of an event, or return the error after which it is retried."""
        if not code.is_failure:
            self._setup.outcomes.written(event)
        elif code.value in _TOPIC_ERRORS and not has_placeholder(self._topic):
            fix = "check the topic and the broker's access rules"
            return ConfigError(f"the broker rejects {self._topic}: {code}", fix=fix, item="topic")
        elif code.value in _TOPIC_ERRORS + _PERMANENT_ERRORS:
            topic = name_for(self._topic, event, "")
            self._setup.outcomes.rejected(event, f"the broker rejected a message on {topic:.200}: {code}")
        else:
            return ConnectionError(f"the broker rejected a message: {code}")
        return None

    @property
    def is_disconnected(self) -> bool:
        """See `Sink`."""
        if not self._using.locked():
            with contextlib.suppress(OSError):
                self._connection.exchange()
        return self._connection.has_ended

    async def close(self) -> None:
        """See `Sink.close`."""
        if self._scope is not None:
            await self._scope.close()
