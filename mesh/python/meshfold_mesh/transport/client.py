"""The nats-py client, with workarounds for its bugs. No other module uses private names of nats-py.

nats-py still connects, logs in, publishes, subscribes, pings and reconnects. Each override states its reason
and the test that demonstrates it. Unless another file is named, that test is in
`mesh/tests/transport/test_nats_py.py`, and asserts the bug on the unmodified client. If the test fails after
an upgrade, delete the override.
"""

import asyncio
import contextlib
import math
import os
import ssl
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from types import MappingProxyType
from typing import Any, Final
from urllib.parse import ParseResult, urlparse

import msgspec
from nats import errors
from nats.aio.client import Client
from nats.aio.subscription import Subscription
from nats.aio.transport import TcpTransport, WebSocketTransport
from nats.protocol.parser import AWAITING_CONTROL_LINE, PING, Parser

from meshfold_core.concurrency.scope import OnFailure
from meshfold_core.errors import MeshfoldError, TransportClosed
from meshfold_core.ports.transport import Message, MessageHandler
from meshfold_mesh.base.forks import register_after_fork
from meshfold_mesh.transport.arrivals import ArrivalTimes
from meshfold_mesh.transport.dialing import RECONNECT, STEADY_S, WEBSOCKET_SCHEMES, ask_proxy, open_streams
from meshfold_mesh.transport.tls_files import TlsFiles

__all__ = ("HardenedClient", "MessageParser")

#: Reading pauses while twice this many bytes wait for the parser. It is also the maximum size of a server's
#: greeting.
READ_BYTES = 256 * 1024
#: The limits of the send buffer. Above the first, publishers wait; above the second, messages are dropped.
#: The chunks of the largest event, 64 MiB, fit between the two.
UNSENT_BYTES = 8 * 1024 * 1024
UNSENT_BYTES_MAX = 10 * UNSENT_BYTES
#: The maximum commands and bytes that are coalesced into one write, so that the recipient can process them
#: while this node prepares more.
COLLECTED_MAX = 16
COLLECTED_BYTES_MAX = 16 * 1024
#: The maximum size of a WebSocket frame. A server coalesces everything that waits for a client into one
#: frame.
FRAME_BYTES_MAX: Final = 16 * 1024 * 1024
#: The longest command, and the largest message. No server sends more.
LINE_BYTES_MAX: Final = 1024 * 1024
MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024
#: Larger headers on a stored message are padding, which would use space in the store without being counted.
STORED_HEADERS_BYTES_MAX = 512
_VERSION: Final = "NATS/1.0"
_NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})


class _Info(msgspec.Struct):
    """The fields of a server's greeting that nats-py uses without a check."""

    version: str = ""
    max_payload: int = 0
    connect_urls: list[str] | None = None


def _sid(subscription: Subscription) -> bytes:
    return b"%d" % subscription._id  # pyright: ignore[reportPrivateUsage]  # nats-py has no property for it


def _run_now(call: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine of the client from synchronous code. With our `_flush_pending`, it never waits."""
    for _ in call.__await__():
        call.close()
        raise RuntimeError(f"{call!r} of nats-py has waited")


class _Socket(TcpTransport):
    """A TCP transport. The one in nats-py has these faults:

    - It has no proxy: `test_options_are_missing`.
    - It waits for the first address of a host name until the timeout: `test_only_the_first_address_is_tried`.
    - Closing blocks until the system has sent all bytes or timed out, which takes 16 minutes if the server is
      silent: `test_unsent_bytes_block_the_reconnect`.
    """

    def __init__(self, proxy: str | None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # nats-py has no types there
        self._proxy = proxy
        self._loop = asyncio.get_running_loop()
        self._collected: list[bytes] = []
        self._collected_bytes = 0
        #: whether something was written in this step of the event loop
        self._collecting = False
        self._is_closed = False

    async def connect(self, uri: ParseResult, buffer_size: int, connect_timeout: int) -> None:
        if self._proxy is None:
            await self._open(uri, buffer_size, connect_timeout)
            return
        proxy = urlparse(self._proxy)
        reader, writer = await self._open(proxy, buffer_size, connect_timeout)
        await asyncio.wait_for(ask_proxy(reader, writer, proxy, uri), connect_timeout)

    async def _open(
        self, uri: ParseResult, buffer_size: int, connect_timeout: int
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        opening = open_streams(uri.hostname or "", uri.port, buffer_size)
        try:
            reader, writer = await asyncio.wait_for(opening, connect_timeout)
        except (PermissionError, UnicodeError) as error:
            # The cause is a firewall, or a name that a server advertised. nats-py would never reconnect after
            # these errors.
            raise ConnectionError(str(error)) from None
        if self._is_closed:
            writer.transport.abort()
            raise ConnectionAbortedError("the connection was closed while it was being opened")
        self._bare_io_reader = self._io_reader = reader
        self._bare_io_writer = self._io_writer = writer
        self._socket = writer.get_extra_info("socket")
        if self._socket is not None:
            register_after_fork(self)
        return reader, writer

    async def readline(self) -> bytes:
        """Read a line of the handshake.

        nats-py takes the end of the connection for an invalid greeting:
        `test_a_connection_that_ends_before_the_greeting_is_an_outage` in `test_transport_nats.py`.
        """
        assert self._io_reader is not None
        line = await self._io_reader.readline()
        if not line.endswith(b"\n"):
            raise ConnectionResetError("the connection was closed during the handshake")
        return line

    def after_fork_in_child(self) -> None:
        """Close the child's copy of the socket, so that the server notices when the parent exits."""
        # The event loop owns the descriptor, and may close it later. So it is replaced instead of closed,
        # which keeps its number from being reused for another file.
        if (number := self._socket.fileno()) >= 0:
            placeholder = os.open(os.devnull, os.O_RDWR)
            os.dup2(placeholder, number, inheritable=False)
            os.close(placeholder)

    def write(self, payload: bytes) -> None:
        """Write the first command of an event loop iteration immediately, and coalesce the others."""
        self._collected.append(payload)
        self._collected_bytes += len(payload)
        if not self._collecting:
            self._collecting = True
            self._write_collected()
            self._loop.call_soon(self._end_step)
        elif len(self._collected) >= COLLECTED_MAX or self._collected_bytes >= COLLECTED_BYTES_MAX:
            self._write_collected()

    def writelines(self, payload: Iterable[bytes]) -> None:
        self.write(b"".join(payload))

    def _end_step(self) -> None:
        self._write_collected()
        self._collecting = False

    def _write_collected(self) -> None:
        # A signal handler that publishes can add a command meanwhile.
        while collected := self._collected:
            self._collected = []
            self._collected_bytes = 0
            if self._io_writer is not None and not self._io_writer.is_closing():
                self._io_writer.write(b"".join(collected))

    def unsent_bytes(self) -> int:
        if self._io_writer is None or self._io_writer.is_closing():
            return 0
        return self._collected_bytes + self._io_writer.transport.get_write_buffer_size()

    async def drain(self) -> None:
        self._write_collected()
        await super().drain()  # type: ignore[no-untyped-call]  # nats-py has no types there

    def close(self) -> None:
        """Close at once. Bytes that were not sent are lost."""
        self._is_closed = True
        if (writer := self._io_writer or self._bare_io_writer) is not None:
            writer.transport.abort()


class _WebSocket(WebSocketTransport):
    """A WebSocket transport, which requires aiohttp.

    The one in nats-py supports neither a proxy nor a frame size limit: `test_options_are_missing`.
    """

    async def open(self, url: str, proxy: str | None, tls: ssl.SSLContext | None, timeout_s: float) -> None:
        import aiohttp

        try:
            async with asyncio.timeout(timeout_s):
                self._ws = await self._client.ws_connect(
                    url, proxy=proxy, ssl=tls or True, max_msg_size=FRAME_BYTES_MAX
                )
        except aiohttp.ClientConnectorCertificateError as error:
            raise error.certificate_error from None
        except aiohttp.ClientResponseError as error:
            # The original message would contain the proxy's URL, including the password.
            who = "proxy" if isinstance(error, aiohttp.ClientHttpProxyError) else "server"
            raise ConnectionError(
                f"the {who} answers {error.status} to the request for a WebSocket"
            ) from None
        except aiohttp.ClientError as error:
            raise ConnectionError(str(error)) from None

    def close(self) -> None:
        """Do nothing. nats-py would wait for the server's response, and it calls `wait_closed` next."""

    async def wait_closed(self) -> None:
        """Close at once. Bytes that were not sent are lost."""
        await self._client.close()
        if self._ws is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0):
                    await self._ws.close()


class MessageParser(Parser):
    """Delivers the messages of one connection, and leaves the other commands to the parser of nats-py.

    With nats-py alone, any client that may publish can stop the read loop of all subscribers
    (`test_a_malformed_message_ends_the_read_loop`), and choose the subscription that gets its message
    (`test_a_subject_can_name_another_subscription`). Each subscription has its own task, so messages lose the
    order of the connection (`test_subscriptions_overtake_each_other`).

    :param deliver: gets the id of the subscription and the message; it must not raise
    :param malformed: called for a message that a peer made unreadable; only this message is lost
    """

    def __init__(
        self, client: Client, deliver: Callable[[bytes, Message], None], malformed: Callable[[str], None]
    ) -> None:
        super().__init__(client)
        self._client: Any = client
        self.arrivals = ArrivalTimes()
        self._deliver = deliver
        self._malformed = malformed
        #: the start of an incomplete command, and the minimum number of bytes that are still missing
        self._partial = bytearray()
        self._missing = 0

    async def parse(self, data: bytes = b"") -> None:
        """Handle the next bytes of the connection.

        :raises nats.errors.ProtocolError: if the server breaks the protocol
        """
        # A pong may wait behind these bytes: `test_a_busy_connection_counts_as_stale`.
        self._client._pings_outstanding = 0
        self.arrivals.on_bytes()
        if self._partial:
            self.arrivals.on_part()
            self._partial += data
            self._missing -= len(data)
            if self._missing > 0:
                return
            data = bytes(self._partial)
            self._partial = bytearray()
        try:
            self._partial += data[await self._commands(data) :]
        except ValueError:
            raise errors.ProtocolError from None

    async def _commands(self, data: bytes) -> int:
        """Handle the complete commands, and return where the rest begins.

        :raises ValueError: if it is unknown where a command ends
        """
        at = self._missing = 0
        while (line_end := data.find(b"\r\n", at)) >= 0:
            body = line_end + 2
            # Split only on spaces, because a peer can put other white space in a subject.
            words = data[at:line_end].split(b" ")
            if words[0] not in (b"MSG", b"HMSG"):
                await super().parse(data[at:body])
                if self.buf or self.state != AWAITING_CONTROL_LINE:
                    raise ValueError("an unknown command")
                at = body
                continue
            size = int(words.pop())
            if not 0 <= size <= MESSAGE_BYTES_MAX:
                raise ValueError("impossible size")
            if body + size + 2 > len(data):
                self._missing = body + size + 2 - len(data)
                self.arrivals.begin()
                return at
            self._message(words, data[body : body + size])
            at = body + size + 2
        if len(data) - at > LINE_BYTES_MAX:
            raise ValueError("a line without end")
        return at

    def _message(self, words: list[bytes], body: bytes) -> None:
        try:
            headers = _NO_HEADERS
            size = 0
            if words[0] == b"HMSG" and (size := int(words.pop())):
                if size > STORED_HEADERS_BYTES_MAX and words[-1].startswith(b"$JS.ACK."):
                    raise ValueError("headers that no entry has")
                headers = _parse_headers(body[:size])
                body = body[size:]
            sid = words[2]
            reply = words[3].decode() if len(words) > 3 else ""
            message = tuple.__new__(Message, (words[1].decode(), body, reply, headers, size))
        except (ValueError, IndexError) as error:
            self._malformed(f"malformed message dropped: {type(error).__name__}")
            if len(words) > 3 and words[3].startswith(b"$JS.ACK."):
                # Deliver an empty message: it is stored, so a reader that missed its number would request it
                # forever.
                self._deliver(words[2], Message("", b"", words[3].decode("latin-1")))
        else:
            self._deliver(sid, message)


def _parse_headers(block: bytes) -> dict[str, str]:
    """Parse a header block. The status in its first line becomes `Status` and `Description`.

    :raises ValueError: if it is malformed
    """
    first, *lines = block.decode().split("\r\n")
    if not first.startswith(_VERSION) or len(lines) < 2:
        raise ValueError("malformed header block")
    headers: dict[str, str] = {}
    for line in filter(None, lines):
        key, _, value = line.partition(":")
        headers[key.strip()] = value.strip()
    if first == _VERSION:
        return headers
    status, _, description = first.removeprefix(_VERSION).strip().partition(" ")
    if status:
        headers["Status"] = status
    if description:
        headers["Description"] = description
    return headers


class HardenedClient(Client):
    """A client that survives every message and every greeting, and can be used from synchronous code.

    :param malformed: see `MessageParser`
    :param failed: called when a task of the client has failed
    """

    #: None for a connection without TLS
    tls_files: TlsFiles | None = None
    #: the URL of an HTTP proxy
    proxy: str | None = None
    #: the seconds that TLS and the login may take beyond `connect_timeout`,
    #: once a server has sent its greeting
    login_s = 0.0

    def __init__(self, malformed: Callable[[str], None], failed: OnFailure) -> None:
        super().__init__()
        self._malformed = malformed
        self._failed = failed
        #: by the id of their subscription
        self._handlers: dict[bytes, MessageHandler] = {}
        self._has_hung_up = False
        self._pauses = RECONNECT.delays()
        #: the servers that were tried since the last pause
        self._tried: set[ParseResult] = set()
        #: when the current connection was established, by the monotonic clock
        self._connected_s = math.inf
        self.arrivals = ArrivalTimes()

    async def listen(self, subject: str, handler: MessageHandler) -> Subscription:
        """Subscribe. `MessageParser` calls the handler, which must not raise.

        :raises TransportClosed: if the client is closed
        """
        if self.is_closed:
            raise TransportClosed("the connection is closed", because="lost")
        subscription = await self.subscribe(subject)
        self._handlers[_sid(subscription)] = handler
        return subscription

    def stop_listening(self, subscription: Subscription, *, drain: bool = False) -> None:
        """Unsubscribe. Idempotent.

        With `drain`, messages in flight are still delivered until this is called again without `drain`.
        """
        with contextlib.suppress(errors.ConnectionClosedError, errors.BadSubscriptionError):
            _run_now(subscription.unsubscribe())
        if not drain:
            self._handlers.pop(_sid(subscription), None)

    def _deliver(self, sid: bytes, message: Message) -> None:
        handler = self._handlers.get(sid)
        if handler is not None:
            handler(message)

    def send(self, subject: str, data: bytes, reply: str, headers: Mapping[str, str] | None) -> bool:
        """Publish a checked message. Return False if the client is closed, or its buffer is full."""
        if self.unsent_bytes() > UNSENT_BYTES_MAX:
            return False
        try:
            _run_now(self.publish(subject, data, reply, dict(headers) if headers else None))
        except errors.ConnectionClosedError, errors.OutboundBufferLimitError, errors.MaxPayloadError:
            return False
        return True

    def unsent_bytes(self) -> int:
        """Bytes that wait for the socket."""
        socket = self._transport
        return self.pending_data_size + (socket.unsent_bytes() if isinstance(socket, _Socket) else 0)

    async def drained(self) -> None:
        """Wait until the socket has accepted most of what waits, or the connection is lost."""
        if self.is_connected and isinstance(self._transport, _Socket):
            with contextlib.suppress(OSError):
                await self._transport.drain()

    def ping(self, answered: asyncio.Future[bool]) -> None:
        """Send a PING after all published messages.

        Its PONG sets `answered` to True, and `hang_up` to False.
        """
        _run_now(self._send_ping(answered))

    async def hang_up(self) -> None:
        """Close at once. `close` leaves pings waiting: `test_close_does_not_end_a_flush`."""
        self._has_hung_up = True
        # `close` would wait until the server has accepted the pending bytes, and it may be silent.
        self._pending = []
        self._pending_data_size = 0
        for waiting in self._pongs:
            if not waiting.done():
                waiting.set_result(False)
        await self._close_transport()
        await self.close()
        # asyncio closes the socket in the next iteration of the loop.
        await asyncio.sleep(0)

    async def _close_transport(self) -> None:
        if isinstance(self._transport, _Socket):
            self._transport.close()
        elif isinstance(self._transport, _WebSocket):
            await self._transport.wait_closed()

    def use_nkey(self, public: str) -> None:
        """Log in with this public key, which the signature callback proves.

        nats-py accepts only a seed, and then needs nkeys and PyNaCl: `test_options_are_missing`.
        """
        self._public_nkey = public

    def server_info(self) -> dict[str, Any]:
        """The INFO of the server. nats-py shows few of its fields: `test_options_are_missing`."""
        return dict(self._server_info)

    def server_version(self) -> str:
        """The version of the server."""
        return str(self._server_info.get("version", "0.0.0"))

    # Overrides

    async def _flush_pending(self, force_flush: bool = False) -> None:
        """Write immediately.

        nats-py writes in a task, so a message is delayed if its publisher then blocks the event loop:
        `test_publish_only_fills_a_buffer`. Its callers also wait for that task, which ours cannot do.
        """
        if not self.is_connected:
            return
        if isinstance(self._transport, _Socket):
            if pending := self._pending:
                self._pending = []
                self._pending_data_size = 0
                self._transport.writelines(pending)
        elif self._flush_queue is not None and self._flush_queue.empty():
            self._flush_queue.put_nowait(asyncio.get_running_loop().create_future())

    async def _send_ping(self, future: asyncio.Future[bool] | None = None) -> None:
        """A PING overtakes buffered messages: `test_flush_is_not_a_barrier`."""
        if future is None and self.arrivals.silent_s < self.options["ping_interval"] / 2:
            # The periodic one is not needed while the server is sending.
            self._pings_outstanding = 0
            return
        self._pongs.append(asyncio.get_running_loop().create_future() if future is None else future)
        # A reconnect clears `_pongs`. The PONG of a buffered PING would then answer a later one.
        if self.is_connected:
            await self._send_command(PING)
            await self._flush_pending()

    async def _send_subscribe(self, sub: Subscription) -> None:
        """During an outage, a SUB is buffered and its UNSUB is not: `test_an_outage_leaks_a_subscription`."""
        # Each reconnect sends all subscriptions.
        if self.is_connected:
            await super()._send_subscribe(sub)

    async def _connect_to_server(self, s: Any) -> None:
        """No option selects a transport or replaces a certificate: `test_options_are_missing`."""
        await self._close_transport()
        if self.is_reconnecting:
            await self._back_off(s.uri)
        if self._has_hung_up:
            # `wait_for` loses a cancellation that coincides with its result, and nats-py would then reconnect
            # forever.
            raise asyncio.CancelledError
        s.last_attempt = time.monotonic()
        self._transport_encrypted = False
        timeout_s = self.options["connect_timeout"]
        tls = None
        if self.tls_files is not None:
            tls = self.options["tls"] = self.tls_files.context()
        if s.uri.scheme in WEBSOCKET_SCHEMES:
            uri = s.uri if tls is None else s.uri._replace(scheme="wss")
            websocket = self._transport = _WebSocket()
            await websocket.open(uri.geturl(), self.proxy, tls, timeout_s)
            self._transport_encrypted = tls is not None
        else:
            socket = self._transport = _Socket(self.proxy)
            await socket.connect(s.uri, READ_BYTES, timeout_s)

    async def _back_off(self, server: ParseResult) -> None:
        """Pause once all servers were tried.

        The pause of nats-py is constant, and with its `reconnect_to_server_handler` an unexpected error ends
        all reconnects: `test_an_offline_node_dials_rarely_and_returns_soon` in `test_reconnects.py`.
        """
        if time.monotonic() - self._connected_s >= STEADY_S:
            self._pauses = RECONNECT.delays()
            self._tried.clear()
        self._connected_s = math.inf
        if server in self._tried:
            self._tried.clear()
            await asyncio.sleep(next(self._pauses))
        self._tried.add(server)

    async def _process_connect_init(self) -> None:
        """An invalid greeting ends all reconnects: `test_an_error_ends_the_reconnects_silently`."""
        step_s = self.options["connect_timeout"]
        try:
            await super()._process_connect_init()
        except OSError, MeshfoldError:
            raise
        except (ValueError, TypeError, msgspec.ValidationError) as error:
            raise errors.Error(f"an invalid INFO message: {error}") from None
        finally:
            self.options["connect_timeout"] = step_s
        parser = self._ps = MessageParser(self, self._deliver, self._malformed)
        self.arrivals = parser.arrivals
        self._connected_s = time.monotonic()

    async def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> None:
        """Extend the timeout once the server has sent its greeting.

        nats-py has one timeout for all steps, but it must be short for a silent server and long for a login:
        `test_a_node_logs_in_over_a_very_slow_connection` in `mesh/tests/durable/test_slow_connections.py`.
        """
        if initial_connection:
            msgspec.convert(info, _Info)
            self.options["connect_timeout"] += self.login_s
        await super()._process_info(info, initial_connection)

    async def _attempt_reconnect(self) -> None:
        await self._watched("reconnecting", self._reconnect())

    async def _reconnect(self) -> None:
        # If the connection is lost during a reconnect, nats-py can run two of these tasks. In the end,
        # both set the result of one future.
        with contextlib.suppress(asyncio.InvalidStateError):
            await super()._attempt_reconnect()

    async def _ping_interval(self) -> None:
        await self._watched("pinging the server", super()._ping_interval())

    async def _flusher(self) -> None:
        await self._watched("flushing", super()._flusher())

    async def _watched(self, name: str, work: Awaitable[None]) -> None:
        """nats-py ignores the errors of its tasks: `test_an_error_ends_the_reconnects_silently`."""
        try:
            await work
        except Exception as error:  # noqa: BLE001 - the owner of the transport gets it
            self._failed(name, error)
