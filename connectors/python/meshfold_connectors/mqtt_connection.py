"""A paho MQTT client that is driven by the asyncio event loop.

The connection reads from its socket only on demand, so TCP flow control applies backpressure to the broker.
"""

import asyncio
import contextlib
import socket
import ssl
import sys
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple
from urllib.parse import quote

from paho.mqtt import client as paho
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode

from meshfold_connectors.endpoint import Endpoint
from meshfold_connectors.mqtt_packet_ids import PacketIds
from meshfold_connectors.mqtt_properties import split_properties
from meshfold_connectors.tls import Tls
from meshfold_connectors.topics import Server
from meshfold_core.concurrency.tasks import uninterrupted, wait_for_event
from meshfold_core.errors import ConfigError
from meshfold_core.ports.connectors import Secret, Setup

__all__ = ("IN_FLIGHT_MAX", "Broker", "Message", "MqttConnection", "broker_endpoint")

PORTS: Final = {"mqtt": 1883, "mqtts": 8883, "ws": 80, "wss": 443}
KEEP_ALIVE_S: Final = 15
#: Messages that the broker may send before the first is acknowledged,
#: and that one read of the socket consumes.
IN_FLIGHT_MAX: Final = 2048
RECEIVED_BYTES_MAX: Final = 16 * 1024 * 1024
READ_AHEAD_BYTES: Final = 16 * 1024
#: While messages accumulate: the longest pause between two reads of a busy socket, and the shortest silence
#: which shows that the broker waits for acknowledgements. In seconds.
GATHER_S: Final = 0.1
SILENCE_S_MIN: Final = 0.002
_NEVER_EXPIRES: Final = 0xFFFF_FFFF
_RETAIN_BIT: Final = 0b1
_QOS_BITS: Final = 0b110
_DUP_BIT: Final = 0b1000


def broker_endpoint(url: str, tls: Tls | None) -> Endpoint:
    """Parse the URL of a broker. Raises `ConfigError`."""
    endpoint = Endpoint.parse(url, PORTS, tls, secure="mqtts wss")
    # The library puts the path into a request as it is.
    return endpoint._replace(path=quote(endpoint.path, safe="%/:@!$&'()*+,;="))


@dataclass(frozen=True, slots=True)
class Broker:
    """How to connect. Raises `ConfigError` for an unknown version, or a password without a user."""

    endpoint: Endpoint
    password: Secret | None = field(repr=False)
    version: Literal["5", "3.1.1"]
    client_id: str | None

    def __post_init__(self) -> None:
        if self.version not in ("5", "3.1.1"):
            raise ConfigError(
                f"MQTT version {self.version!r} is not supported", fix='use "5" or "3.1.1"', item="version"
            )
        if self.password is not None and self.endpoint.user is None:
            raise ConfigError("a password needs a user", fix="write mqtt://USER@HOST", item="url")

    @property
    def server(self) -> Server:
        """Its address. The two standard ports of one host are taken to belong to one broker."""
        server = Server.at("mqtt", self.endpoint)
        return server._replace(port=PORTS["mqtt"]) if server.port == PORTS["mqtts"] else server


class Message(NamedTuple):
    """A received message. That of paho has about a hundred objects, which burden the garbage collector."""

    topic: str
    payload: bytes
    mid: int
    qos: int
    retain: bool
    dup: bool
    user_properties: list[tuple[str, str]] | None
    #: whether the broker has dropped messages just before this one
    follows_loss: bool = False


class _ClosingSocket(ssl.SSLSocket):
    """Closes itself if the TLS handshake fails, because paho would leak the socket."""

    def do_handshake(self, block: bool = False) -> None:
        try:
            super().do_handshake(block)
        except OSError:
            self.close()
            raise


class _Client(paho.Client):
    """Reads ahead, and decodes the usual messages itself. paho has no public hook for that.

    It would make three system calls and a hundred objects for each. A version of paho without these private
    names does all the work.
    """

    #: those of the message that paho is delivering, unless it has parsed them
    user_properties: list[tuple[str, str]] | None = None
    #: gets the messages that paho does not pass to `on_message`
    on_decoded: Callable[[Message], None]
    _ahead = memoryview(b"")

    @property
    def has_read_ahead(self) -> bool:
        """Whether bytes wait that the socket no longer has."""
        # A WebSocket has the method of a TLS socket, too.
        pending = getattr(self.socket(), "pending", None)
        return bool(self._ahead) or (pending is not None and pending() > 0)

    def _sock_recv(self, bufsize: int) -> bytes:
        ahead = self._ahead or memoryview(super()._sock_recv(max(bufsize, READ_AHEAD_BYTES)))
        self._ahead = ahead[bufsize:]
        return bytes(ahead[:bufsize])

    def _handle_publish(self) -> MQTTErrorCode:
        is_v5 = self.protocol == paho.MQTTv5
        try:
            flags = self._in_packet["command"]
            packet = bytes(self._in_packet["packet"])
            qos = (flags & _QOS_BITS) >> 1
            if is_v5:
                packet, self.user_properties = split_properties(packet, has_id=qos > 0)
        except AttributeError, KeyError, TypeError:
            return super()._handle_publish()
        id_at = 2 + int.from_bytes(packet[:2])
        id_end = id_at + 2 * (qos > 0)
        # One byte remains of the properties.
        payload_at = id_end + is_v5
        if qos > 1 or id_at == 2 or payload_at > len(packet):
            # paho has the handshake of QoS 2, and rejects what is malformed.
            self._in_packet["packet"] = bytearray(packet)
            return super()._handle_publish()
        topic = packet[2:id_at].decode()
        mid = int.from_bytes(packet[id_at:id_end])
        retain = bool(flags & _RETAIN_BIT)
        dup = bool(flags & _DUP_BIT)
        self.on_decoded(
            Message(topic, packet[payload_at:], mid, qos, retain, dup, self.user_properties or None)
        )
        return MQTTErrorCode.MQTT_ERR_SUCCESS


class MqttConnection:
    """One connection. Its methods raise `OSError` once it is closed.

    :param keeps_session: whether the broker keeps subscriptions and messages afterwards
    """

    def __init__(self, broker: Broker, setup: Setup, client_id: str, *, keeps_session: bool) -> None:
        self._broker = broker
        self._keeps_session = keeps_session
        self.is_v5 = broker.version == "5"
        client = self.client = _Client(
            CallbackAPIVersion.VERSION2,
            client_id,
            clean_session=None if self.is_v5 else not keeps_session,
            protocol=paho.MQTTv5 if self.is_v5 else paho.MQTTv311,
            manual_ack=True,
            transport="websockets" if broker.endpoint.scheme in ("ws", "wss") else "tcp",
        )
        endpoint = broker.endpoint
        client.ws_set_options(endpoint.path or "/mqtt")
        if endpoint.user is not None:
            client.username_pw_set(
                endpoint.user, None if broker.password is None else setup.reveal(broker.password)
            )
        if endpoint.tls is not None:
            context = endpoint.tls.client_context()
            context.sslsocket_class = _ClosingSocket
            client.tls_set_context(context)
        client.on_connect = self._on_connect
        client.on_disconnect = self._on_disconnect
        client.on_message = self._on_message
        client.on_decoded = self._add
        client.on_subscribe = client.on_unsubscribe = self._on_answer
        client.on_publish = self._on_published
        #: the messages that have arrived. The consumer removes those that it takes
        self.messages: list[Message] = []
        self._packet_ids = PacketIds()
        #: the most messages that the broker has sent without an acknowledgement
        self._window = 1
        #: the broker's responses by the id of the request
        self.answers: dict[int, list[ReasonCode]] = {}
        #: None until the broker has accepted the connection
        self.had_session: bool | None = None
        #: what the broker says about its limits
        self.limits: Properties | None = None
        #: whether `close` lets the broker publish a will
        self.has_will = False
        self._packets = 0
        self._ended = ""

    def _on_connect(
        self,
        client: object,
        data: object,
        flags: paho.ConnectFlags,
        code: ReasonCode,
        limits: Properties | None,
    ) -> None:
        if code.is_failure:
            self._ended = f"rejected the connection: {code}"
        else:
            self.had_session = flags.session_present
            self.limits = limits

    def _on_disconnect(
        self, client: object, data: object, flags: Any, code: ReasonCode, more: object
    ) -> None:
        reason = f": {code}" if flags.is_disconnect_packet_from_server else ""
        self._ended = self._ended or f"closed the connection{reason}"

    def _on_message(self, client: object, data: object, message: paho.MQTTMessage) -> None:
        self._add(
            Message(
                message.topic,
                bytes(message.payload),
                message.mid,
                message.qos,
                message.retain,
                message.dup,
                self.client.user_properties or getattr(message.properties, "UserProperty", None),
            )
        )

    def _add(self, message: Message) -> None:
        follows_loss = message.qos > 0 and not message.dup and self._packet_ids.has_skipped(message.mid)
        self.messages.append(message._replace(follows_loss=True) if follows_loss else message)
        self._packets += 1

    def _on_answer(
        self, client: object, data: object, number: int, codes: list[ReasonCode], more: object
    ) -> None:
        self.answers[number] = codes
        self._packets += 1

    def _on_published(
        self, client: object, data: object, number: int, code: ReasonCode, more: Properties
    ) -> None:
        self._on_answer(client, data, number, [code], more)

    def set_will(self, topic: str, payload: bytes) -> None:
        """Let the broker publish and retain a message when the connection ends. Call it before `connect`."""
        self.client.will_set(topic, payload, qos=1, retain=True)
        self.has_will = True

    async def connect(self) -> None:
        """Connect, and wait until the broker has accepted that."""
        await self.open_socket()
        await self.handshake()

    async def open_socket(self) -> None:
        """Open the connection, without sending an MQTT packet."""
        endpoint = self._broker.endpoint
        options: dict[str, Any] = {}
        if self.is_v5:
            properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call] # paho does not type it
            properties.ReceiveMaximum = IN_FLIGHT_MAX
            properties.SessionExpiryInterval = _NEVER_EXPIRES if self._keeps_session else 0
            options = {"clean_start": not self._keeps_session, "properties": properties}
        # With this callback, paho only queues its packets.
        self.client.on_socket_register_write = lambda client, data, connection: None
        await uninterrupted(
            asyncio.to_thread(self.client.connect, endpoint.host, endpoint.port, KEEP_ALIVE_S, **options)
        )

    async def handshake(self) -> None:
        """Send CONNECT, and wait until the broker has accepted it."""
        self.client.on_socket_register_write = None
        await self.until(lambda: self.had_session is not None)

    def send(self, topic: str, data: bytes, headers: Mapping[str, str], *, retain: bool) -> int:
        """Publish a message with QoS 1, and return the key of its response in `answers`."""
        self._check(self.client.socket() is None)
        properties = None
        if headers and self.is_v5:
            properties = Properties(PacketTypes.PUBLISH)  # type: ignore[no-untyped-call] # paho does not type it
            properties.UserProperty = list(headers.items())
        return self.client.publish(topic, data, qos=1, retain=retain, properties=properties).mid

    async def publish(self, messages: list[tuple[str, bytes]], *, retain: bool) -> list[ReasonCode]:
        """Publish payloads on their topics with QoS 1, and return the broker's response to each."""
        self.answers.clear()
        numbers = [self.send(topic, data, {}, retain=retain) for topic, data in messages]
        await self.until(lambda: all(number in self.answers for number in numbers))
        return [self.answers[number][0] for number in numbers]

    async def until(self, condition: Callable[[], object]) -> None:
        """Exchange packets until a condition is true."""
        self.exchange()
        while not condition():
            await self._wait_for_socket()
            self.exchange()

    async def collect(self, seconds: float) -> None:
        """Receive messages for this long, or until the broker's in-flight window seems to be full.

        A broker does not state its window. It seems full if the broker stops sending for 20 times the usual
        interval, or for twice that interval at the largest number of unacknowledged messages so far.
        """
        now = asyncio.get_running_loop().time
        began_s = arrived_s = now()
        in_flight = counted = size_bytes = 0
        while True:
            self.exchange()
            if arrived := self.messages[counted:]:
                counted += len(arrived)
                in_flight += sum([message.qos > 0 for message in arrived])
                size_bytes += sum([len(message.payload) for message in arrived])
                arrived_s = now()
            self._window = max(self._window, in_flight)
            interval_s = (arrived_s - began_s) / max(counted, 1)
            left_s = began_s + seconds - now()
            if in_flight:
                intervals = 2 if in_flight == self._window else 20
                left_s = min(left_s, arrived_s + intervals * interval_s + SILENCE_S_MIN - now())
            if left_s <= 0 or 4 * counted >= 3 * IN_FLIGHT_MAX or size_bytes >= RECEIVED_BYTES_MAX:
                return
            # Half of the remaining window can fill without a wake-up for each message.
            pause_s = min(GATHER_S, left_s, interval_s * (self._window - in_flight) / 2)
            if arrived and pause_s > 2 * interval_s:
                await asyncio.sleep(pause_s)
            else:
                await self._wait_for_socket(left_s)

    def exchange(self) -> None:
        """Read what has arrived, send what waits, and keep the connection alive."""
        client = self.client
        self._check(0)
        size_bytes = sum(len(message.payload) for message in self.messages)
        while len(self.messages) < IN_FLIGHT_MAX and size_bytes < RECEIVED_BYTES_MAX:
            packets = self._packets
            self._check(client.loop_read())
            if self._packets == packets and not client.has_read_ahead:
                break
            size_bytes += len(self.messages[-1].payload) if self.messages else 0
        if client.want_write():
            self._check(client.loop_write())
        self._check(client.loop_misc())

    def acknowledge(self, messages: list[Message]) -> None:
        """Acknowledge messages."""
        with self.corked():
            for message in messages:
                self.client.ack(message.mid, message.qos)

    @contextlib.contextmanager
    def corked(self) -> Generator[None]:
        """Send the packets of a block together. paho writes each separately, so Linux collects them."""
        self._cork(True)
        try:
            yield
        finally:
            self._cork(False)

    def _cork(self, is_corked: bool) -> None:
        if isinstance(connection := self.client.socket(), socket.socket) and sys.platform == "linux":
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, is_corked)

    @property
    def has_ended(self) -> bool:
        """Whether the connection is closed. Its `messages` can still be read."""
        return bool(self._ended)

    def _check(self, code: int) -> None:
        if code or self._ended:
            raise ConnectionError(f"{self._broker.endpoint.address} {self._ended or 'is not connected'}")

    async def _wait_for_socket(self, seconds: float = 1.0) -> None:
        connection = self.client.socket()
        if connection is None:
            return self._check(paho.MQTT_ERR_NO_CONN)
        loop = asyncio.get_running_loop()
        descriptor = connection.fileno()
        is_ready = asyncio.Event()
        loop.add_reader(descriptor, is_ready.set)
        if self.client.want_write():
            loop.add_writer(descriptor, is_ready.set)
        try:
            await wait_for_event(is_ready, min(seconds, KEEP_ALIVE_S / 3))
        finally:
            loop.remove_reader(descriptor)
            loop.remove_writer(descriptor)

    def close(self) -> None:
        """Disconnect, without waiting."""
        connection = self.client.socket()
        if connection is not None:
            # The broker discards the will if it gets DISCONNECT.
            if not self.has_will:
                with contextlib.suppress(OSError):
                    self.client.disconnect()
            connection.close()
        self._ended = self._ended or "is not connected"
