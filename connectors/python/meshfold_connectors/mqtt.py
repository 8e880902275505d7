"""MQTT in and out, on paho-mqtt."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal

import msgspec
from paho.mqtt import client as paho
from paho.mqtt.subscribeoptions import SubscribeOptions

from meshfold_connectors.endpoint import Endpoint
from meshfold_connectors.messages import MessageDecoder, name_for, payload_of
from meshfold_connectors.mqtt_connection import PORTS, Broker, MqttConnection
from meshfold_connectors.tls import Tls
from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.model.event import Event
from meshfold_core.ports.connectors import Reading, Readings, Secret, Setup

__all__ = ("MqttSink", "MqttSource")

#: Topics whose match with the filters is remembered.
TOPICS_MAX: Final = 16_384
#: Messages that a sink sends before it waits, unless the broker allows fewer.
UNANSWERED_MAX: Final = 20
#: The size of a message apart from its topic and payload, at most.
HEADER_BYTES: Final = 16
#: The answers to a message that are about the message itself: its topic, its size or its format is not valid.
_PERMANENT_ERRORS: Final = (0x90, 0x95, 0x99)


class _Session(msgspec.Struct):
    """The offset of a source: what its session at the broker has."""

    topics: list[str] = []
    #: the broker's last count of dropped messages
    dropped: int | None = None


class MqttSource:
    """Subscribes with QoS 1 in a session that the broker keeps,
    and acknowledges a message when it is on the disk.

    The key is the topic. Messages can come twice after a failure, unless `fields` names their `id`. If the
    broker has lost the session, that shows as a gap. It keeps no messages that were published with QoS 0, so
    with those each time without a connection is a gap, too. Needs the extra `mqtt`.

    >>> from meshfold.connectors import MqttSource
    >>> MqttSource("mqtts://gateway@broker.local", topics=["plant/+/celsius"]).reaches
    [Reach(effect='connect', target='broker.local:8883')]

    :param url: `mqtt://USER@HOST:PORT`, or `mqtts://` for TLS
    :param topics: filters that do not overlap
    :param fields: where a JSON message has its `value`, `key`, `time` and `id`,
        and the `time_unit` of a number
    :param retained: take the retained messages, once, when a filter is new.
        Their age is not known without a `time`
    :param dropped_topic: where the broker counts the messages that it has dropped, for any client.
        A rise shows as a gap. Mosquitto has `$SYS/broker/publish/messages/dropped`
    :param client_id: None is made from the names of the node and the source
    :raises ConfigError: if an argument is invalid
    """

    replays = True

    def __init__(
        self,
        url: str,
        *,
        topics: Sequence[str],
        fields: Mapping[str, str] | None = None,
        retained: bool = False,
        dropped_topic: str | None = None,
        password: Secret | None = None,
        tls: Tls | None = None,
        client_id: str | None = None,
        version: Literal["5", "3.1.1"] = "5",
    ) -> None:
        self._broker = Broker(Endpoint.parse(url, PORTS, tls, secure="mqtts"), password, version, client_id)
        self.reaches = [self._broker.endpoint.reach]
        self._topics = _checked_filters(topics)
        self._decoder = MessageDecoder(fields)
        self._retained = retained
        self._dropped_topic = dropped_topic
        self._is_wanted = functools.lru_cache(TOPICS_MAX)(self._matches)
        self._connection: MqttConnection | None = None
        self._unacknowledged: list[paho.MQTTMessage] = []
        #: it outlasts a connection that fails, because the next one finds the new, empty session
        self._is_session_new = False

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        self._schema = setup.route.schema
        self._takes_retained = self._retained or setup.is_probe
        client_id = setup.client if setup.is_probe else self._broker.client_id or setup.client
        connection = self._connection = MqttConnection(
            self._broker, setup, client_id, keeps_session=not setup.is_probe
        )
        await connection.connect()
        saved = msgspec.json.decode(setup.offset or b"{}", type=_Session)
        self._is_session_new |= not connection.had_session
        self._request_filters(connection, [] if self._is_session_new else saved.topics)
        self._session = _Session(self._topics, saved.dropped)
        self._gap = "the broker has lost the session" if saved.topics and self._is_session_new else ""
        self._was_offline = bool(saved.topics)
        self._has_news = self._is_session_new or self._session != saved
        # The answers come behind the backlog of the session, which only `read` takes.
        await connection.until(lambda: self._is_answered(connection) or connection.messages)

    def _request_filters(self, connection: MqttConnection, known: list[str]) -> None:
        """Ask also for the `known` filters: a broker that has restarted may have an earlier session,
        or an empty one.
        """
        client = connection.client
        #: the topics of the requests without an answer, by their number
        self._requests = {client.unsubscribe(topic)[1]: topic for topic in known if topic not in self._topics}
        for topic in self._topics:
            if connection.is_v5:
                options = SubscribeOptions(qos=1, retainHandling=1 if self._takes_retained else 2)
                self._requests[client.subscribe(topic, options=options)[1]] = topic
            elif not (self._takes_retained and topic in known):  # Its retained messages would come again.
                self._requests[client.subscribe(topic, qos=1)[1]] = topic
        if self._dropped_topic is not None:
            self._requests[client.subscribe(self._dropped_topic)[1]] = self._dropped_topic

    def _is_answered(self, connection: MqttConnection) -> bool:
        """Return whether the broker has granted all requests.

        Raises `PermissionError` if it has refused one.
        """
        while connection.answers:
            number, codes = connection.answers.popitem()
            topic = self._requests.pop(number)
            for code in codes:
                if code.is_failure:
                    raise PermissionError(f"the broker refuses {topic}: {code}")
        return not self._requests

    async def read(self) -> Readings:
        """See `Source.read`."""
        connection = self._connection
        assert connection is not None
        await connection.until(
            lambda: (self._is_answered(connection) and self._has_news) or connection.messages
        )
        self._unacknowledged = connection.messages
        connection.messages = []
        items = [reading for message in self._unacknowledged if (reading := self._reading_of(message))]
        offset = None
        if not self._requests:
            offset = msgspec.json.encode(self._session)
            self._has_news = False
            self._is_session_new = False
        readings = Readings(items, offset, self._gap)
        self._gap = ""
        return readings

    def _reading_of(self, message: paho.MQTTMessage) -> Reading | None:
        topic = message.topic
        payload = bytes(message.payload)
        if topic == self._dropped_topic:
            self._record_dropped(payload)
            return None
        if message.retain and not self._takes_retained:
            return None
        if self._was_offline and message.qos == 0:
            self._was_offline = False
            self._gap = (
                self._gap
                or "the broker keeps no messages with QoS 0 while the source is away; publish with QoS 1"
            )
        if not self._is_wanted(topic):
            reason = "its topic matches no filter: the session has an earlier subscription"
            return Reading(key=topic, quality="refused", reason=reason, raw=payload)
        return self._decoder.decode(self._schema, payload, topic)

    def _matches(self, topic: str) -> bool:
        return any(paho.topic_matches_sub("/".join(_levels(own)), topic) for own in self._topics)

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
        for message in self._unacknowledged:
            self._connection.client.ack(message.mid, message.qos)
        self._unacknowledged = []

    async def close(self) -> None:
        """See `Source.close`."""
        if self._connection is not None:
            self._connection.close()
        self._connection = None


def _levels(topic: str) -> list[str]:
    levels = topic.split("/")
    return levels[2:] if levels[0] == "$share" else levels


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
    """Publishes each event with QoS 1, at least once. Needs the extra `mqtt`.

    >>> from meshfold.connectors import MqttSink
    >>> MqttSink("mqtt://broker.local", topic="means/{key}").reaches
    [Reach(effect='connect', target='broker.local:1883')]

    :param url: as for `MqttSource`
    :param topic: `{key}` stands for the key of the event
    :param envelope: send a JSON object with `id`, `key`, `time` in ns and `value`, and not only the value
    :param retain: let the broker keep the last message of each topic
    :raises ConfigError: if an argument is invalid
    """

    def __init__(
        self,
        url: str,
        *,
        topic: str,
        envelope: bool = False,
        retain: bool = False,
        password: Secret | None = None,
        tls: Tls | None = None,
        client_id: str | None = None,
        version: Literal["5", "3.1.1"] = "5",
    ) -> None:
        self._broker = Broker(Endpoint.parse(url, PORTS, tls, secure="mqtts"), password, version, client_id)
        self.reaches = [self._broker.endpoint.reach]
        if not topic or not {"+", "#"}.isdisjoint(topic):
            raise ConfigError(f"nothing can be published on {topic!r:.100}", item="topic")
        self._topic = topic
        self._envelope = envelope
        self._retain = retain
        self._scope: Scope | None = None
        self._is_writing = False

    async def open(self, setup: Setup) -> None:
        """See `Sink.open`."""
        scope = self._scope = Scope("mqtt")
        client_id = self._broker.client_id or setup.client
        self._connection = MqttConnection(self._broker, setup, client_id, keeps_session=False)
        scope.defer(self._connection.close)
        await self._connection.connect()
        scope.every("keeping alive", 1.0, self._keep_alive)

    def _keep_alive(self) -> None:
        if not self._is_writing:
            with contextlib.suppress(OSError):  # The next write raises it.
                self._connection.exchange()

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """See `Sink.write`."""
        limits = self._connection.limits
        messages = [
            (name_for(self._topic, event, "+#"), payload_of(event, envelope=self._envelope))
            for event in events
        ]
        size_max = getattr(limits, "MaximumPacketSize", None)
        if size_max and any(
            len(topic.encode()) + len(data) + HEADER_BYTES > size_max for topic, data in messages
        ):
            raise Rejected(f"the broker takes messages of at most {size_max} bytes")
        most = min(UNANSWERED_MAX, getattr(limits, "ReceiveMaximum", UNANSWERED_MAX))
        self._is_writing = True
        try:
            for first in range(0, len(messages), most):
                await self._publish(messages[first : first + most])
        finally:
            self._is_writing = False

    async def _publish(self, messages: list[tuple[str, bytes]]) -> None:
        connection = self._connection
        connection.answers.clear()
        for topic, payload in messages:
            connection.client.publish(topic, payload, qos=1, retain=self._retain)
        await connection.until(lambda: len(connection.answers) == len(messages))
        for (code,) in connection.answers.values():
            if code.is_failure:
                kind = Rejected if code.value in _PERMANENT_ERRORS else ConnectionError
                raise kind(f"the broker refuses a message: {code}")

    async def close(self) -> None:
        """See `Sink.close`."""
        if self._scope is not None:
            await self._scope.close()
