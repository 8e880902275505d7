"""A nats-py client with fixes for its faults.

Each override names the fault, so that it can be removed when nats-py is fixed.

nats-py connects, logs in, pings and reconnects. Messages take a shorter way:
they are written to the socket at once, and read by `MessageReader`.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import ssl
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import ParseResult, urlparse

import msgspec
from nats import errors
from nats.aio.client import Client
from nats.aio.transport import TcpTransport

from meshfold_core.concurrency.scope import OnFailure
from meshfold_core.errors import MeshfoldError
from meshfold_core.ports.transport import Message, MessageHandler
from meshfold_mesh.base.forks import register_after_fork
from meshfold_mesh.transport.arrivals import ArrivalTimes
from meshfold_mesh.transport.dialing import WEBSOCKET_SCHEMES, ask_proxy
from meshfold_mesh.transport.reader import MessageReader
from meshfold_mesh.transport.tls_files import TlsFiles

if TYPE_CHECKING:
    from meshfold_mesh.transport.websocket import WebSocket

__all__ = ("HardenedClient", "NoTlsOffered")

#: Bytes of commands that wait for nats-py.
READ_BYTES = 32 * 1024
#: Bytes that may wait for the socket. Above the first number publishers wait, above the second messages are
#: dropped. The chunks of the largest event, 64 MiB, fit between them.
UNSENT_BYTES = 8 * 1024 * 1024
UNSENT_BYTES_MAX = 10 * UNSENT_BYTES
#: So many commands or bytes are collected at most.
#: Then the recipient can begin with them while this node prepares the next.
COLLECTED_MAX = 16
COLLECTED_BYTES_MAX = 16 * 1024
#: Seconds before the next address of a host name is tried,
#: without waiting for the last one to fail (RFC 8305).
NEXT_ADDRESS_S = 0.25


class _Subscriber(NamedTuple):
    subject: str
    handler: MessageHandler


class _Info(msgspec.Struct):
    """The fields of a server's greeting that nats-py uses without a check."""

    version: str = ""
    max_payload: int = 0
    connect_urls: list[str] | None = None


class NoTlsOffered(errors.Error):
    """The server does not offer TLS, and this client sends no plaintext."""


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


class _Socket(TcpTransport):
    """Tries all addresses of a host name. nats-py waits for the first one until the timeout,
    and knows no proxy.
    """

    proxy: str | None = None

    async def connect(self, uri: ParseResult, buffer_size: int, connect_timeout: int) -> None:
        if self.proxy is None:
            await self._open(uri, buffer_size, connect_timeout)
            return
        proxy = urlparse(self.proxy)
        reader, writer = await self._open(proxy, buffer_size, connect_timeout)
        await asyncio.wait_for(ask_proxy(reader, writer, proxy, uri), connect_timeout)

    async def _open(
        self, uri: ParseResult, buffer_size: int, connect_timeout: int
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        # With a delay, asyncio tries several addresses at once. If that is cancelled just after one
        # has connected, its socket stays open until the garbage collector finds it. Only a host name
        # needs the delay.
        delay_s = None if _is_address(uri.hostname or "") else NEXT_ADDRESS_S
        opening = asyncio.open_connection(
            uri.hostname, uri.port, limit=buffer_size, happy_eyeballs_delay=delay_s
        )
        try:
            reader, writer = await asyncio.wait_for(opening, connect_timeout)
        except (PermissionError, UnicodeError) as error:
            # A firewall, or a name that a server advertised. nats-py would never reconnect after these.
            raise ConnectionError(str(error)) from None
        self._bare_io_reader = self._io_reader = reader
        self._bare_io_writer = self._io_writer = writer
        self._socket = writer.get_extra_info("socket")
        if self._socket is not None:
            register_after_fork(self)
        return reader, writer

    def after_fork_in_child(self) -> None:
        """Close the child's copy of the socket, so that the server notices when the parent ends."""
        # Detached first, so that nothing in the child closes the number again after another file got it.
        number = self._socket._sock.detach()
        if number >= 0:
            os.close(number)

    def abort(self) -> None:
        """Close at once. Bytes that were not sent are lost."""
        if self._io_writer is not None and not self._io_writer.is_closing():
            self._io_writer.transport.abort()
        elif self._bare_io_writer is not None:
            # Python 3.11.2, which Debian 12 has, raises if a TLS transport is aborted after it
            # was closed twice.
            self._bare_io_writer.transport.abort()


class HardenedClient(Client):
    """A client whose read loop survives every message, and that never falls back to plaintext."""

    #: None for a connection without TLS
    tls_files: TlsFiles | None = None
    #: the URL of an HTTP proxy
    proxy: str | None = None
    #: the seconds that TLS and the login may take beyond `connect_timeout`,
    #: once a server has sent its greeting
    login_s = 0.0
    #: the transport, if it is a WebSocket. Then nats-py writes what is pending
    _websocket: WebSocket | None = None

    def __init__(self, malformed: Callable[[str], None], failed: OnFailure) -> None:
        super().__init__()
        self._malformed = malformed
        self._failed = failed
        self._loop = asyncio.get_running_loop()
        self._subscribers: dict[bytes, _Subscriber] = {}
        #: the socket, from the login until it is aborted
        self._wire: asyncio.Transport | None = None
        #: whether something was written in this step of the event loop,
        #: so that further commands are collected
        self._collecting = False
        #: whether the socket did not accept all of the last write
        self._behind = False
        self._has_hung_up = False
        self.arrivals = ArrivalTimes()

    @property
    def ssl_context(self) -> ssl.SSLContext:
        """The context for the next handshake. nats-py would reconnect with the certificate of its
        first connect.
        """
        return super().ssl_context if self.tls_files is None else self.tls_files.context()

    async def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> None:
        if initial_connection:
            msgspec.convert(info, _Info)
            # nats-py has one timeout for all steps.
            # It has to be short for a silent server, and long for a large login.
            self.options["connect_timeout"] += self.login_s
        await super()._process_info(info, initial_connection)

    async def _process_connect_init(self) -> None:
        step_s = self.options["connect_timeout"]
        try:
            await super()._process_connect_init()
        except (OSError, MeshfoldError):
            raise
        except (ValueError, TypeError, msgspec.ValidationError) as error:
            # nats-py would never reconnect after these.
            raise errors.Error(f"an invalid INFO message: {error}") from None
        finally:
            self.options["connect_timeout"] = step_s
        if self._websocket is not None:
            self._websocket.read_messages(self._deliver, self._malformed)
            return
        streams: Any = self._transport
        wire = streams._io_writer.transport
        if wire.is_closing():
            return
        reader = MessageReader(
            wire.get_protocol(), self._deliver, self._malformed, self._abort, self.note_alive
        )
        wire.set_protocol(reader)
        self.arrivals = reader.arrivals
        self._wire = wire
        # Before anything else, so that whoever hears of this client again knows that it has subscribed.
        wire.write(b"".join(_sub(sid, subscriber.subject) for sid, subscriber in self._subscribers.items()))
        if not streams._io_reader._eof:
            early = bytes(streams._io_reader._buffer)
            streams._io_reader._buffer.clear()
            reader.feed(early)

    def _deliver(self, sid: bytes, message: Message) -> None:
        subscriber = self._subscribers.get(sid)
        if subscriber is not None:
            subscriber.handler(message)

    def listen(self, subject: str, handler: MessageHandler) -> bytes:
        """Subscribe, also after each reconnect.

        Return the id of the subscription. The handler must not raise.
        """
        self._sid += 1
        sid = b"%d" % self._sid
        self._subscribers[sid] = _Subscriber(subject, handler)
        if self.is_connected:
            self._write(_sub(sid, subject))
        return sid

    def stop_listening(self, sid: bytes, *, drain: bool = False) -> None:
        """Unsubscribe.

        With `drain`, messages that are under way are delivered until it is called again without.
        """
        if sid in self._subscribers and self.is_connected:
            self._write(b"UNSUB %b\r\n" % sid)
        if not drain:
            self._subscribers.pop(sid, None)

    def send(self, subject: str, data: bytes, reply: str, headers: Mapping[str, str] | None) -> bool:
        """Publish a checked message. Return False if the client is closed, or its buffer is full."""
        limit = UNSENT_BYTES_MAX if self._status == Client.CONNECTED else UNSENT_BYTES
        if self._status == Client.CLOSED or self.unsent_bytes() > limit:
            return False
        if headers:
            fields = "".join(f"{key}: {value}\r\n" for key, value in headers.items())
            block = f"NATS/1.0\r\n{fields}\r\n".encode()
            head = f"HPUB {subject} {reply} {len(block)} {len(block) + len(data)}\r\n".encode() + block
        else:
            head = f"PUB {subject} {reply} {len(data)}\r\n".encode()
        self._write(b"".join((head, data, b"\r\n")))
        return True

    def _write(self, command: bytes) -> None:
        """Write the first command of a step of the event loop at once, and collect the others."""
        self._pending.append(command)
        self._pending_data_size += len(command)
        if not self._collecting:
            self._collecting = True
            self._write_pending()
            self._loop.call_soon(self._end_step)
        elif len(self._pending) >= COLLECTED_MAX or self._pending_data_size >= COLLECTED_BYTES_MAX:
            self._write_pending()

    def _end_step(self) -> None:
        self._write_pending()
        self._collecting = False

    def _write_pending(self) -> None:
        if self._websocket is not None and self._flush_queue is not None and self._flush_queue.empty():
            self._flush_queue.put_nowait(self._loop.create_future())
        # A signal handler that publishes can add a command meanwhile.
        while self._pending and self._wire is not None:
            pending = self._pending
            self._pending = []
            self._pending_data_size = 0
            if not self._wire.is_closing():
                self._wire.write(b"".join(pending))
                self._behind = self._wire.get_write_buffer_size() > 0

    def unsent_bytes(self) -> int:
        """Bytes that wait for the socket."""
        wire = self._wire if self._behind else None
        buffered = 0 if wire is None or wire.is_closing() else wire.get_write_buffer_size()
        return self._pending_data_size + buffered

    async def drained(self) -> None:
        """Return when the socket has accepted most of what waits, or the connection is lost."""
        self._write_pending()
        if self._wire is not None and self._transport is not None:
            with contextlib.suppress(OSError):
                await self._transport.drain()  # type: ignore[no-untyped-call]  # nats-py has no types there

    def note_alive(self) -> None:
        """Note that bytes have arrived, so that pings which wait behind other bytes do not end
        the connection.
        """
        self._pings_outstanding = 0

    async def _process_pong(self) -> None:
        # A PONG for a flush that was cancelled or timed out ended the read loop.
        self._pings_outstanding = 0
        self._pongs_received += 1
        if self._pongs:
            waiting = self._pongs.pop(0)
            if not waiting.done():
                waiting.set_result(True)

    async def _send_ping(self, future: Any = None) -> None:
        # PING overtook buffered messages. In the pending queue it is a barrier.
        self.ping(asyncio.get_running_loop().create_future() if future is None else future)

    async def _connect_to_server(self, s: Any) -> None:
        if self._has_hung_up:
            # `wait_for` loses a cancellation that comes together with its result,
            # and nats-py would then reconnect for ever.
            raise asyncio.CancelledError
        s.last_attempt = time.monotonic()
        self._abort()
        self._transport_encrypted = False
        timeout_s = self.options["connect_timeout"]
        if s.uri.scheme in WEBSOCKET_SCHEMES:
            await self._connect_websocket(s.uri, timeout_s)
            return
        socket = self._transport = _Socket()  # type: ignore[no-untyped-call]  # nats-py has no types there
        socket.proxy = self.proxy
        await socket.connect(s.uri, READ_BYTES, timeout_s)

    async def _connect_websocket(self, uri: ParseResult, timeout_s: int) -> None:
        from meshfold_mesh.transport.websocket import WebSocket

        if self._websocket is not None:
            await self._websocket.wait_closed()
        websocket = self._transport = self._websocket = WebSocket(self.proxy)
        if self.tls_files is None:
            await websocket.connect(uri, READ_BYTES, timeout_s)
        else:
            await websocket.connect_tls(uri._replace(scheme="wss"), self.ssl_context, READ_BYTES, timeout_s)
            self._transport_encrypted = True

    async def _attempt_reconnect(self) -> None:
        # nats-py closes the old socket and waits until the system has sent its bytes or given up, which takes
        # 16 minutes if the address has changed or the server is silent.
        self._abort()
        await self._watched("reconnecting", super()._attempt_reconnect())

    async def _ping_interval(self) -> None:
        await self._watched("pinging the server", super()._ping_interval())

    async def _flusher(self) -> None:
        await self._watched("flushing", super()._flusher())

    async def _watched(self, name: str, work: Awaitable[None]) -> None:
        """nats-py never looks at how its tasks end."""
        try:
            await work
        except Exception as error:  # noqa: BLE001 - the owner of the transport gets it
            self._failed(name, error)

    def _abort(self) -> None:
        self._wire = None
        if isinstance(self._transport, _Socket):
            self._transport.abort()

    def _connect_command(self) -> bytes:
        # nats-py falls back to plaintext, with credentials, if the server does not offer TLS.
        if (
            self.tls_files is not None
            and self._websocket is None
            and not self._server_info.get("tls_required")
        ):
            raise NoTlsOffered("the server offers no TLS")
        return super()._connect_command()

    def ping(self, answered: asyncio.Future[bool]) -> None:
        """Send a PING after all published messages.

        Its PONG sets `answered` to True, and `hang_up` to False.
        """
        self._pongs.append(answered)
        # `_send_command` would wait until the socket accepts the buffered bytes,
        # and a silent server accepts none.
        self._write(b"PING\r\n")

    def use_nkey(self, public: str) -> None:
        """Log in with this public key.

        The signature callback proves it. nats-py would need another library for that.
        """
        self._public_nkey = public

    async def hang_up(self) -> None:
        """Close at once, including the socket of a failed first connect, which `close` leaves open."""
        self._has_hung_up = True
        # `close` would wait until the server has accepted the pending bytes, and it may be silent.
        self._pending = []
        self._pending_data_size = 0
        self._abort()
        for waiting in self._pongs:
            if not waiting.done():
                waiting.set_result(False)
        if self._websocket is not None:
            await self._websocket.wait_closed()
        await self.close()
        # asyncio closes the socket in the next iteration of the loop.
        await asyncio.sleep(0)

    def server_info(self) -> dict[str, Any]:
        """The INFO of the server."""
        return dict(self._server_info)

    def server_version(self) -> str:
        """The version of the server."""
        return str(self._server_info.get("version", "0.0.0"))


def _sub(sid: bytes, subject: str) -> bytes:
    return b"SUB %b %b\r\n" % (subject.encode(), sid)
