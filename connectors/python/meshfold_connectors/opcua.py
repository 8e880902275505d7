"""An OPC UA source with subscriptions and writes, built on asyncua (LGPL-3.0-or-later).

The subscription also monitors the server's clock, which serves as a heartbeat that reveals a dead
subscription.
"""

import asyncio
import dataclasses
import math
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC
from typing import Any, ClassVar, Final, Literal, cast

import msgspec
from asyncua import ua
from asyncua.client.client import Client
from asyncua.crypto.security_policies import SecurityPolicyBasic256Sha256
from asyncua.crypto.uacrypto import CertProperties
from asyncua.ua.attribute_ids import AttributeIds
from asyncua.ua.node_ids import NodeIds
from cryptography import x509

from meshfold_connectors.allowed_path import AllowedPath
from meshfold_connectors.decoder import MessageDecoder
from meshfold_connectors.endpoint import Endpoint
from meshfold_connectors.opcua_browse import browse_variables
from meshfold_connectors.opcua_ids import NodeName
from meshfold_connectors.opcua_limits import RequestSize
from meshfold_connectors.opcua_values import ServerTypes
from meshfold_connectors.reading_buffer import ReadingBuffer
from meshfold_connectors.tls import Tls
from meshfold_core.concurrency.tasks import first_of
from meshfold_core.durations import Duration, positive_ns
from meshfold_core.errors import ConfigError, Rejected
from meshfold_core.model.clocks import SystemClock
from meshfold_core.operators.message_fields import conversion_shape
from meshfold_core.ports.connectors import Reading, Readings, Secret, Setup

__all__ = ("OpcUa",)

#: The request timeout in seconds. A subscription that is silent for this long,
#: plus three sampling intervals, counts as dead.
TIMEOUT_S: Final = 10.0
#: Seconds between two attempts to subscribe to nodes that the server has rejected.
RESUBSCRIBE_S: Final = 5.0
#: Changes of one node that the server holds between two messages.
QUEUE_SIZE: Final = 100
#: The bits of a status that say that this queue has overflowed.
_OVERFLOW: Final = 0x480
_TIMESTAMPS: Final[dict[str, tuple[str, ...]]] = {
    "source": ("SourceTimestamp", "ServerTimestamp"),
    "server": ("ServerTimestamp",),
    "arrival": (),
}


class OpcUa:
    """A source that subscribes to OPC UA variables, and writes setpoints to those that are `writable`.

    Readings carry the source timestamp and the status of their variable. Only a value with a good status code
    becomes an event; any other code is reported as uncertain or bad quality. A node that the server does not
    have is reported as bad and retried. The subscription also monitors the server's clock and is recreated if
    that stops arriving. Any time without a subscription is reported as bad quality. The first value of a
    new subscription becomes an event only if it has changed.

    A structure becomes a record and an array a list, according to the server's `DataTypeDefinition` (OPC UA
    1.04). An enumeration becomes its number where the schema has a number, and otherwise its name. Times,
    GUIDs, localized texts and node ids become strings. Any other value, and one that does not fit the route,
    has bad quality.

    Requires the `opcua` extra. Its dependency asyncua is licensed under the LGPL.

    >>> from meshfold.connectors import OpcUa
    >>> OpcUa("opc.tcp://press.local", nodes={"load": "ns=2;s=Load"}).reaches
    [Reach(effect='connect', target='press.local:4840')]

    :param url: `opc.tcp://USER@HOST:PORT/PATH`
    :param nodes: the node id for each key, such as `ns=2;i=7` or `nsu=urn:press;s=Load`. Prefer `nsu`,
        because a namespace index can change when the server restarts, whereas a URI is resolved on every
        connection. While the server lacks the URI, the key has bad quality and its setpoints are rejected
    :param browse: the node id of a folder, which is browsed on every connection. All variables below it are
        also read, with their path as the key. That includes the children of variables, but not standard
        properties such as units
    :param writable: like `nodes`, for variables that also accept setpoints
    :param every: the sampling and publishing interval, in seconds or as a string such as `"500ms"`
    :param timestamp: the clock for event times. `source` falls back to `server`, and that to `arrival`, if a
        value lacks the timestamp. Use `arrival`, this node's clock, if the device's clock is unreliable
    :param password: the password of the user in the URL. It requires `tls`
    :param tls: enables signing and encryption with Basic256Sha256. `ca` is the server's own certificate, and
        `cert` and `key` belong to this client. None disables security
    :raises ConfigError: if an argument is invalid, or a password would be sent without `tls`
    :raises WiringError: if the duration is invalid
    """

    connection_settings = ("url", "password", "tls")
    example_connection: ClassVar[Mapping[str, object]] = {"url": "opc.tcp://NAME"}
    replays = False
    kinds = ("snapshot",)

    def __init__(
        self,
        url: str,
        *,
        nodes: Mapping[str, str] | None = None,
        browse: str | None = None,
        writable: Mapping[str, str] | None = None,
        every: Duration = "500ms",
        timestamp: Literal["source", "server", "arrival"] = "source",
        password: Secret | None = None,
        tls: Tls | None = None,
    ) -> None:
        self._endpoint = Endpoint.parse(url, {"opc.tcp": 4840}, tls)
        self.reaches = [self._endpoint.reach]
        self._writable = {key: NodeName.parse(text, "writable") for key, text in (writable or {}).items()}
        self._named = {key: NodeName.parse(text, "nodes") for key, text in (nodes or {}).items()}
        self._named |= self._writable
        self.tag_keys = tuple(self._named)
        self._folder = None if browse is None else NodeName.parse(browse, "browse")
        if not self._named and browse is None:
            raise ConfigError(
                "there is nothing to read", fix="name nodes, or a folder to browse", item="nodes"
            )
        if tls is not None and None in (tls.ca, tls.cert, tls.key):
            raise ConfigError("OPC UA needs the server's certificate as ca, and cert and key", item="tls")
        if tls is not None and tls.server_name is not None:
            raise ConfigError("OPC UA compares the whole certificate", fix="remove server_name", item="tls")
        if (password is None) != (self._endpoint.user is None) or (password is not None and tls is None):
            raise ConfigError("a login needs USER@ in the URL, a password and tls", item="password")
        if timestamp not in _TIMESTAMPS:
            raise ConfigError("timestamp must be source, server or arrival", item="timestamp")
        self._timestamps = _TIMESTAMPS[timestamp]
        self.stamps_readings = not self._timestamps
        self._every_s = positive_ns(every, "every") / 1e9
        self._password = password
        self._client: Any = None

    async def open(self, setup: Setup) -> None:
        """See `Source.open`."""
        endpoint = self._endpoint
        self._shape = conversion_shape(setup.route.schema)
        self._decoder = MessageDecoder(None)
        self._decoder.bind(dataclasses.replace(setup, on_message=None))
        self._buffer = ReadingBuffer()
        self._is_converting = False
        self._client = cast("Any", Client)(f"opc.tcp://{endpoint.address}{endpoint.path}", timeout=TIMEOUT_S)
        client = self._client
        self._types = ServerTypes(client)
        client.name = setup.client
        client.session_timeout = 60_000
        if endpoint.tls is not None:
            await self._secure(endpoint.tls)
        if self._password is not None:
            client.set_user(endpoint.user)
            client.set_password(setup.reveal(self._password))
        try:
            await client.connect()
        except AssertionError:
            # This is how the library reports that the server aborted the handshake.
            raise ConnectionError(
                "the server rejected the secure channel; check that each side trusts the other's certificate"
            ) from None
        #: the keys of each node, and the node of each key that is not subscribed
        self._keys: dict[Any, list[str]] = {}
        #: the keys whose first good sample is still to come. A new monitored item reports the current value
        self._unsampled: set[str] = set()
        self._missing = await self._browsed() | self._named
        limit = NodeIds.Server_ServerCapabilities_OperationLimits_MaxMonitoredItemsPerCall
        self._request_size = await RequestSize.read(client, limit)
        self._subscription = await client.create_subscription(self._every_s * 1000, self)
        await self._subscription.subscribe_data_change(
            client.get_node(NodeIds.Server_ServerStatus_CurrentTime), sampling_interval=1000
        )
        await self._subscribe()
        self._heard_s = time.monotonic()

    async def _secure(self, tls: Tls) -> None:
        ca, cert, key = await asyncio.to_thread(_contents, tls)
        own = x509.load_pem_x509_certificate(cert.path_or_content)
        names = own.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        for uri in names.get_values_for_type(x509.UniformResourceIdentifier):
            self._client.application_uri = uri
        await self._client.set_security(SecurityPolicyBasic256Sha256, cert, key, server_certificate=ca)

    async def _browsed(self) -> dict[str, NodeName]:
        if self._folder is None:
            return {}
        namespaces = await self._client.get_namespace_array()
        root = self._folder.resolve(namespaces)
        if root is None:
            raise ConfigError(_lacks(self._folder), fix="correct the id of the folder", item="browse")
        return await browse_variables(self._client, root, namespaces)

    async def _subscribe(self) -> None:
        """Subscribe to the nodes of the missing keys.

        The namespaces are read each time, because a server can add some.
        """
        self._resubscribe_s = time.monotonic() + RESUBSCRIBE_S
        namespaces = await _namespaces(self._client, self._missing.values())
        wanted: dict[Any, list[str]] = {}
        for key, name in self._missing.items():
            if (node := name.resolve(namespaces)) is None:
                self._buffer.put(Reading(key=key, quality="bad", reason=_lacks(name)))
            else:
                wanted.setdefault(node, []).append(key)
        for node, keys in wanted.items():
            self._keys[node] = list(dict.fromkeys([*self._keys.get(node, ()), *keys]))
            self._unsampled.update(keys)
        results = await self._request_size.send(self._monitor, list(wanted))
        for keys, result in zip(wanted.values(), results, strict=True):
            for key in keys:
                if isinstance(result, ua.UaStatusCodeError):
                    self._buffer.put(Reading(key=key, quality="bad", reason=ua.StatusCode(result.code).name))
                else:
                    del self._missing[key]

    async def _monitor(self, nodes: Sequence[Any]) -> list[Any]:
        results: list[Any] = await self._subscription.subscribe_data_change_many(
            list(map(self._client.get_node, nodes)),
            queuesize=QUEUE_SIZE,
            sampling_interval=self._every_s * 1000,
        )
        return results

    def datachange_notification(self, node: Any, value: Any, data: Any) -> None:
        """Called by the library for each change."""
        self._heard_s = time.monotonic()
        sample = data.monitored_item.Value
        status = sample.StatusCode or ua.StatusCode()
        if status.value & _OVERFLOW == _OVERFLOW and node.nodeid in self._keys:
            self._buffer.record_gap("the server's queue has overflowed")
        # The start of 1601 is the protocol's null.
        times = [at for name in self._timestamps if (at := getattr(sample, name)) and at.year > 1601]
        at = times[0].replace(tzinfo=UTC) if times else SystemClock.wall_ns()
        severity = status.value >> 30
        for key in self._keys.get(node.nodeid, ()):
            if severity:
                quality = "uncertain" if severity == 1 else "bad"
                reason = ua.StatusCode(status.value & 0xFFFF_0000).name
                self._buffer.put(Reading(key=key, quality=quality, reason=reason))  # type: ignore[arg-type] # one of the two
            else:
                # `read` converts the value, because that may require requests for its type.
                reading = Reading((node.nodeid, value), key, at)
                if key in self._unsampled:
                    self._unsampled.remove(key)
                    reading.kind = "snapshot"
                self._buffer.put(reading)

    async def _convert(self, node: Any, value: Any) -> Any:
        """Return a value in the type of the route. Raises `ValueError` if it has none."""
        plain = await self._types.convert(node, value, self._shape)
        if plain is None:
            raise ValueError("its value is None")
        if (type(plain), self._shape) in ((float, "number"), (str, "string"), (bytes, "bytes")):
            return plain
        if self._shape == "bytes" or (self._shape == "string" and not isinstance(plain, int | float)):
            raise ValueError(f"its value is a {type(plain).__name__}, which does not fit the route")
        readings = self._decoder.decode(msgspec.json.encode(plain), "", None)
        if not readings or readings[0].quality != "good":
            raise ValueError(readings[0].reason if readings else "it has none of the fields of the schema")
        return readings[0].value

    def status_change_notification(self, change: Any) -> None:
        """Called by the library when the subscription has ended."""
        self._buffer.fail(ConnectionError(f"the subscription has ended: {change.Status.name}"))

    @property
    def holds_readings(self) -> bool:
        """See `StampsReadings`."""
        return self._buffer.has_readings or self._is_converting

    async def _take(self) -> Readings:
        readings = await self._buffer.take()
        self._is_converting = True
        return readings

    async def collect(self, seconds: float) -> None:
        """See `CollectsReadings.collect`."""
        await self._buffer.collect(seconds)

    async def read(self) -> Readings:
        """See `Source.read`."""
        if self._missing and time.monotonic() > self._resubscribe_s:
            await self._subscribe()
        readings = await first_of(self._take(), self._watch())
        for reading in readings.items:
            try:
                if reading.quality == "good":
                    reading.value = await self._convert(*reading.value)
            except ValueError as error:
                reading.value = reading.time = None
                reading.quality = "bad"
                reading.reason = str(error)
        self._is_converting = False
        return readings

    async def _watch(self) -> Readings:
        """Raise when the server is gone. Return nothing when missing nodes should be tried again."""
        while not self._missing or time.monotonic() <= self._resubscribe_s:
            await asyncio.sleep(1.0)
            await self._client.check_connection()
            if time.monotonic() - self._heard_s > TIMEOUT_S + 3 * self._every_s:
                raise ConnectionError("the server is connected, but its subscription sends nothing")
        return Readings([])

    async def write(self, key: str, value: Any) -> Any:
        """Write a value to a variable once, in its own data type, and return the value that is read back.

        :raises Rejected: if the variable is not writable or cannot hold the value, or if the server lacks its
            namespace or rejects the write
        :raises TimeoutError: if the server did not confirm the write, so that its outcome is unknown
        """
        if key not in self._writable:
            raise Rejected(f"there is no writable node {key!r:.80}")
        client = self._client
        name = self._writable[key]
        node_id = name.resolve(await _namespaces(client, [name]))
        if node_id is None:
            raise Rejected(f"{key} cannot be written: {_lacks(name)}")
        node = client.get_node(node_id)
        try:
            variant = _variant(value, await node.read_data_type_as_variant_type())
        except ua.UaStatusCodeError as error:
            raise Rejected(f"the server rejected the write to {key}: {error}") from None
        request = ua.WriteValue(node.nodeid, AttributeIds.Value, Value=ua.DataValue(variant))
        (status,) = await node.write_params(ua.WriteParameters([request]))
        if status.name in ("BadTimeout", "BadCommunicationError", "BadNoCommunication"):
            raise TimeoutError(f"the server has not confirmed the setpoint {key}: {status.name}")
        if status.value >> 31:
            raise Rejected(f"the server rejected the write to {key}: {status.name}")
        return await self._convert(node_id, await node.read_value())

    async def ack(self) -> None:
        """Do nothing: the server keeps no readings."""

    async def close(self) -> None:
        """See `Source.close`."""
        client = self._client
        self._client = None
        if client is not None:
            try:
                await client.disconnect()
            finally:
                client.disconnect_socket()


def _contents(tls: Tls) -> list[Any]:
    """Read `ca`, `cert` and `key` for the library."""
    files = [AllowedPath.of(given).read() for given in (tls.ca, tls.cert, tls.key) if given is not None]
    return [CertProperties(data, "pem" if b"-----BEGIN" in data else "der") for data in files]


async def _namespaces(client: Any, names: Iterable[NodeName]) -> list[str]:
    """Return the namespace array of the server. It is not read if none of the names has a URI."""
    has_uri = any(isinstance(name.namespace, str) for name in names)
    return list(await client.get_namespace_array()) if has_uri else []


def _lacks(name: NodeName) -> str:
    return f"the server has no namespace {name.namespace!s:.200}"


def _variant(value: Any, kind: Any) -> Any:
    """Raises `Rejected` if a variable of this type cannot have the value."""
    is_number = isinstance(value, int | float) and math.isfinite(value)
    if kind.name == "Boolean" and value in (0, 1):
        return ua.Variant(bool(value), kind)
    if kind.name == "String" and isinstance(value, str):
        return ua.Variant(value, kind)
    if is_number and (kind.name == "Double" or (kind.name == "Float" and abs(value) < 3.4e38)):
        return ua.Variant(float(value), kind)
    bits = {"SByte": 8, "Byte": 8}.get(kind.name) or int(kind.name.partition("Int")[2] or 0)
    lowest = -(2 ** (bits - 1)) if kind.name.startswith(("Int", "SByte")) else 0
    if bits and is_number and value == int(value) and lowest <= value < lowest + 2**bits:
        return ua.Variant(int(value), kind)
    raise Rejected(f"a variable of the type {kind.name} cannot have the value {value!r:.40}")
