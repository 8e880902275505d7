"""The NATS transport: a connection, and a supervisor that replaces it before its login expires."""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of, wait_for_event
from meshfold_core.errors import (
    ConfigError,
    GrantDenied,
    MeshfoldError,
    TooLarge,
    TransportClosed,
    TransportTimeout,
)
from meshfold_core.logs import get_logger
from meshfold_core.ports.transport import Message, MessageHandler, Subscribed, TransportEvent
from meshfold_mesh.transport.client import UNSENT_BYTES, UNSENT_BYTES_MAX
from meshfold_mesh.transport.connection import DRAIN_S, Interest, NatsConnection
from meshfold_mesh.transport.dialing import RECONNECT, STEADY_S
from meshfold_mesh.transport.login import Login, login_faults
from meshfold_mesh.transport.server_order import is_local
from meshfold_mesh.transport.server_versions import SUPPORTED_VERSIONS
from meshfold_mesh.transport.subscription import NatsSubscription
from meshfold_mesh.transport.tls_files import TlsFiles
from meshfold_mesh.transport.validation import check_headers, check_subject

__all__ = ("NatsTransport", "check_url", "check_urls")

#: A login is renewed after this fraction of its remaining lifetime.
RENEW_AT = 2 / 3
RENEW_S_MIN = 0.2
#: The seconds that a replaced connection waits for pending responses.
RETIRE_S = 10.0
#: Seconds for a subscription, and for a message, to reach the other servers of a cluster.
SUBSCRIPTION_SPREADS_S = 0.25
MESSAGE_SPREADS_S = 0.05
#: Seconds between two attempts to return to the server on this machine.
RETURN_S = 5.0
#: Seconds to wait for the test message that is sent through that server.
PROBE_S = 1.0
SCHEMES = ("nats", "tls")

_log = get_logger("meshfold.mesh.transport")


def check_url(url: str, schemes: tuple[str, ...] = SCHEMES) -> str:
    """Return the URL if it is valid.

    :raises ConfigError: if it is not a NATS URL, or has credentials
    """
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        parts = urlsplit("")
        port = None
    if "@" in url:
        # The message does not repeat the URL, because it may have a password.
        raise ConfigError(
            "credentials inside a URL are not allowed, because others can see the command line",
            fix="use --creds FILE, a password_file, or NATS_USER and NATS_PASSWORD",
            item="url",
        )
    if parts.scheme not in schemes or not parts.hostname or (port is not None and port == 0):
        raise ConfigError(f"{url!r} is not a NATS URL", fix="write nats://host:port", item="url")
    return url


def check_urls(text: str) -> tuple[str, ...]:
    """Return the URLs of a comma-separated list.

    :raises ConfigError: in the same cases as `check_url`, for any of them
    """
    return tuple(check_url(part.strip()) for part in text.split(","))


class NatsTransport:
    """A transport over a NATS server or cluster.

    Implements `meshfold.core.ports.Transport`, which documents the guarantees.

    :param url: `nats://host:port` or `tls://host:port`, or several joined by commas
    :param login: the credentials; a JWT is read at each connect, and renewed after 2/3 of its lifetime
    :param inbox_prefix: subject prefix for responses, which nobody else may subscribe to
    """

    def __init__(self, url: str, *, name: str, login: Login | None = None, inbox_prefix: str) -> None:
        self._urls = check_urls(url)
        self._login = login or Login()
        if self._login.tls is None and any(part.startswith("tls:") for part in self._urls):
            self._login = self._login.over(TlsFiles())
        self._name = name
        self._inbox_prefix = inbox_prefix
        self._counts: Counter[str] = Counter()
        self._listeners: list[Callable[[TransportEvent], None]] = []
        #: an ordered set
        self._subscriptions: dict[NatsSubscription, None] = {}
        self._connection: NatsConnection | None = None
        #: held while subscriptions move to another connection, which waits for `_subscribed`
        self._moving = asyncio.Lock()
        self._subscribing = 0
        self._subscribed = asyncio.Event()
        self._subscribed.set()
        #: cleared while messages must not be published
        self._gate = asyncio.Event()
        self._gate.set()
        #: messages that were sent while the gate was closed, and their size
        self._gated: list[tuple[str, bytes, str, Mapping[str, str] | None]] = []
        self._gated_bytes = 0
        #: set when a new connection is needed
        self._wanted = asyncio.Event()
        self._scope: Scope | None = None
        #: replaced connections that wait for pending responses
        self._retiring: list[NatsConnection] = []
        self._closed = False
        self._lost_at: float | None = None
        #: the seconds by which other nodes may reconnect later than this one did, because of their backoff
        self.reconnect_spread_s = 0.0
        #: an ordered set of the pending results of `ping`
        self._pongs: dict[asyncio.Future[bool], None] = {}

    @property
    def connected(self) -> bool:
        """Whether messages can be sent now."""
        return self._connection is not None and self._connection.connected

    @property
    def closed(self) -> bool:
        """Whether the transport has started closing, after which it never connects again."""
        return self._closed

    @property
    def login_faults(self) -> list[str]:
        """What is unsafe about the login. See `meshfold_mesh.transport.login.login_faults`."""
        return login_faults(self._login.jwt()) if self._login.jwt is not None else []

    @property
    def login_expires_s(self) -> int | None:
        """When the current login expires, as Unix time in seconds; None if it never does."""
        return self._connection.expires_s if self._connection is not None else None

    @property
    def narrow(self) -> bool:
        """Whether the narrow login is in use, because the server rejected the normal one."""
        return self._connection is not None and self._connection.narrow

    @property
    def max_payload_bytes(self) -> int:
        """The server's limit for one message, headers included."""
        return int(self._connection.client.max_payload) if self._connection is not None else 0

    @property
    def delay_s(self) -> float:
        """The estimated seconds that a response may queue behind large messages; 0 if fast."""
        return self._connection.client.arrivals.delay_s if self._connection is not None else 0.0

    @property
    def silent_s(self) -> float:
        """The seconds since bytes last arrived."""
        return self._connection.client.arrivals.silent_s if self._connection is not None else 0.0

    @property
    def server(self) -> dict[str, Any]:
        """The server's INFO fields: `version`, `server_name`, `cluster` and more."""
        if self._connection is None:
            return {}
        info = self._connection.client.server_info()
        return {
            key: info.get(key) for key in ("version", "server_name", "cluster", "jetstream", "tls_required")
        } | {"nonce": "nonce" in info}

    def on_event(self, listener: Callable[[TransportEvent], None]) -> None:
        """Call `listener` for every event from now on.

        Errors that it raises are logged, and counted as `listener_error`.
        """
        self._listeners.append(listener)

    def _emit(self, kind: Any, detail: str = "") -> None:
        if kind == "reconnected":
            self._counts["reconnects"] += 1
            kind = "connected"
        elif kind == "too_old":
            _log.warning(
                "%s has reconnected to nats-server %s, which is too old and can skip events; use %s",
                self._name,
                detail,
                SUPPORTED_VERSIONS,
            )
        self._record_outage(kind)
        if kind == "disconnected":
            for pong in self._pongs:
                if not pong.done():
                    pong.set_result(False)
        self._counts[kind] += 1
        for listener in self._listeners:
            try:
                listener(TransportEvent(kind, detail))
            except Exception:  # noqa: BLE001 - a listener must not end the transport
                self._counts["listener_error"] += 1
                _log.exception("listener of %s", kind)

    def _record_outage(self, kind: str) -> None:
        """Log when the server is lost, and when it is back."""
        now = time.monotonic()
        if kind == "disconnected" and self._lost_at is None:
            self._lost_at = now
            _log.warning("%s lost the server at %s and is reconnecting", self._name, ", ".join(self._urls))
        elif kind == "connected" and self._lost_at is not None:
            _log.warning("%s is connected again after %.1f s", self._name, now - self._lost_at)
            self.reconnect_spread_s = min((now - self._lost_at) / 2, RECONNECT.max_s)
            self._lost_at = None

    async def connect(self, owner: Scope | None = None) -> None:
        """Connect.

        :param owner: receives the error if a task of the transport fails. Without one, `close` raises it
        :raises TransportClosed: if no server can be reached, or all reject the login
        :raises GrantDenied: if they reject the narrow login, too, because the node was retired
        :raises ConfigError: if it is not a NATS server, too old, or does not offer the requested TLS
        """
        if self._scope is None:
            self._scope = Scope(f"transport of {self._name}") if owner is None else owner.child("transport")
        connection = self._connection = await self._open()
        self._emit("connected", connection.client.server_version())
        self._scope.spawn("renewing the login", self._supervise(self._scope))
        if local := tuple(filter(is_local, self._urls)):
            self._scope.every(
                "returning to the local server", RETURN_S, partial(self._return_to, local), at_once=False
            )

    async def _open(self) -> NatsConnection:
        """Connect with the normal login, or with the narrow one if the server rejects it."""
        connection = self._new_connection(self._login)
        try:
            await connection.connect()
        except TransportClosed as error:
            if self._login.narrow is None or not error.fields.get("login"):
                raise
            _log.warning("%s: requesting a new login with the narrow one: %s", self._name, error)
            connection = await self._narrow_connection()
            self._counts["narrow_logins"] += 1
        return connection

    async def _narrow_connection(self) -> NatsConnection:
        """Connect with the narrow login, which only permits requesting a new one.

        :raises GrantDenied: if the server also rejects that login, because the node was retired
        """
        connection = self._new_connection(self._login.narrowed())
        try:
            await connection.connect()
        except TransportClosed as error:
            if not error.fields.get("login"):
                raise
            raise GrantDenied(
                f"the server at {', '.join(self._urls)} no longer accepts any login of {self._name}:"
                " it was retired, or this is the server of another mesh",
                fix="ask the operator of the mesh. To join again with a token, move the node's folder away",
                principal=self._name,
                action="connect",
                route="",
            ) from None
        connection.narrow = True
        return connection

    def _new_connection(self, login: Login) -> NatsConnection:
        def emit(kind: str, detail: str) -> None:
            # Losing a connection that was already replaced is not an outage.
            if made is self._connection or kind not in ("disconnected", "reconnected"):
                self._emit(kind, detail)

        made = NatsConnection(
            self._urls,
            login,
            name=self._name,
            inbox_prefix=self._inbox_prefix,
            emit=emit,
            lost=self._on_lost,
            ending=self._on_ending,
            failed=self._on_failure,
        )
        return made

    def _on_failure(self, name: str, error: BaseException) -> None:
        if self._scope is not None:
            self._scope.fail(name, error)

    def _on_lost(self, connection: NatsConnection) -> None:
        """Handle a connection that the server closed permanently, as it does when a login expires."""
        if connection is self._connection and not self._closed:
            self._emit("disconnected", "closed by the server")
            self._wanted.set()

    def _on_ending(self, connection: NatsConnection) -> None:
        """Handle a server that is shutting down, or that rejected the login on a reconnect.

        Another server or login is needed.
        """
        if connection is self._connection:
            self._wanted.set()

    async def _supervise(self, scope: Scope) -> None:
        loop = asyncio.get_running_loop()
        pauses = RECONNECT.delays()
        made_at = loop.time()
        while not self._closed:
            await wait_for_event(self._wanted, self._renewal_in_s())
            if self._wanted.is_set() and loop.time() - made_at < STEADY_S:
                await asyncio.sleep(next(pauses))
            else:
                pauses = RECONNECT.delays()
            self._wanted.clear()
            try:
                await self.renew()
                scope.clear("logins")
            except (MeshfoldError, OSError) as error:
                if isinstance(error, GrantDenied) and error.fields.get("action") == "connect":
                    scope.report("logins", str(error))
                _log.warning("login of %s not renewed: %s", self._name, error)
                self._counts["renewal_failed"] += 1
                self._wanted.set()
            made_at = loop.time()

    async def _return_to(self, local: tuple[str, ...]) -> None:
        """Move back to the server on this machine if it is in the same cluster as the server in use."""
        current = self._connection
        if current is not None and current.is_remote and await self._is_joined(local, current):
            _log.info("%s returns to the server on its own machine", self._name)
            self._wanted.set()

    async def _is_joined(self, urls: tuple[str, ...], current: NatsConnection) -> bool:
        def ignore(*_: object) -> None:
            """Do nothing: the transport's listeners are not notified about probes."""

        probe = NatsConnection(
            urls,
            self._login,
            name=self._name,
            inbox_prefix=self._inbox_prefix,
            emit=ignore,
            lost=ignore,
            ending=ignore,
            failed=self._on_failure,
        )
        try:
            await probe.connect()
            return await probe.reaches(current, PROBE_S)
        except MeshfoldError:
            return False
        finally:
            await probe.abandon()

    def _renewal_in_s(self) -> float | None:
        expires_s = self.login_expires_s
        return None if expires_s is None else max(RENEW_S_MIN, (expires_s - time.time()) * RENEW_AT)

    async def renew(self) -> None:
        """Open a second connection with a new login, move every subscription there, and drain the first.

        No message is lost or duplicated, and those of one publisher stay in order. Call it when the login's
        permissions have changed. Before a login expires it is called automatically.

        :raises TransportClosed: if the transport was closed, or no server accepts the login; the old
            connection stays in use
        :raises ConfigError: in the same cases as `connect`
        """
        async with self._moving:
            await self._subscribed.wait()
            if self._closed:
                raise TransportClosed("renew: the transport is closed", because="closed")
            fresh = await self._open()
            old = self._connection
            try:
                await self._move(old, fresh)
            except BaseException:
                await fresh.abandon()
                raise
            self._counts["renewals"] += 1
        if old is not None and self._scope is not None:
            self._retiring.append(old)
            self._scope.spawn("closing the old connection", self._retire(old))
        self._emit("connected", "login renewed")

    async def check_login(self) -> None:
        """If the connection was lost, find out whether the server still accepts a login.

        :raises GrantDenied: if it accepts none, because the node was retired
        """
        if self._connection is not None and not self.connected:
            with contextlib.suppress(TransportClosed, TransportTimeout, ConfigError):
                await (await self._open()).abandon()

    async def _move(self, old: NatsConnection | None, fresh: NatsConnection) -> None:
        moving = [subscription for subscription in self._subscriptions if subscription.open]
        try:
            inners = await all_of(
                fresh.subscribe(subscription.subject, subscription.moving()) for subscription in moving
            )
        except MeshfoldError:
            for subscription in moving:
                subscription.stayed()
            raise
        servers = {
            connection.client.server_info().get("server_id")
            for connection in (old, fresh)
            if connection and connection.connected
        }
        if len(servers) > 1:
            await asyncio.sleep(SUBSCRIPTION_SPREADS_S)
        self._gate.clear()
        try:
            if old is not None and old.connected:
                for subscription in moving:
                    subscription.drain()
                # Messages on the old connection must reach the server before those on the new one.
                with contextlib.suppress(TransportTimeout, TransportClosed):
                    await old.barrier(DRAIN_S)
                if len(servers) > 1:
                    await asyncio.sleep(MESSAGE_SPREADS_S)
                # After this barrier, messages that arrived on both connections are held, and later ones
                # arrive on the new one only.
                with contextlib.suppress(TransportTimeout):
                    await fresh.barrier(DRAIN_S)
            self._connection = fresh
            if fresh.connected:
                # Any renewal that the old connection requested in the meantime is now complete.
                self._wanted.clear()
            for subscription, inner in zip(moving, inners, strict=True):
                self._moved(subscription, inner)
        finally:
            self._gate.set()
            gated = self._gated
            self._gated = []
            self._gated_bytes = 0
            for message in gated:
                self._send(self._connection or fresh, *message)

    def _moved(self, subscription: NatsSubscription, inner: Interest | None) -> None:
        subscription.moved(inner)
        if inner is None and self.narrow:
            # The narrow login cannot subscribe to anything else.
            # The subscription returns with the next login.
            self._counts["subscriptions_waiting"] += 1
        elif inner is None:
            subscription.open = False
            self._forget(subscription)
            self._emit(
                "permission", f'the renewed login has lost its subscription to "{subscription.subject}"'
            )

    def _forget(self, subscription: NatsSubscription) -> None:
        self._subscriptions.pop(subscription, None)

    async def _retire(self, old: NatsConnection) -> None:
        deadline = asyncio.get_running_loop().time() + RETIRE_S
        while old.requests_out and asyncio.get_running_loop().time() < deadline:  # noqa: ASYNC110 - bounded
            await asyncio.sleep(RECONNECT.first_s)
        await old.close(drain=True)
        self._retiring.remove(old)

    async def _current(self, what: str) -> NatsConnection:
        if not self._gate.is_set():
            await self._gate.wait()
        if self._closed or self._connection is None:
            raise TransportClosed(f"{what}: the transport is closed", because="closed")
        return self._connection

    async def publish(
        self, subject: str, data: bytes, *, reply: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Send a message, waiting while the send buffer is congested. Raises the same errors as `send`."""
        if not self._gate.is_set():
            await self._gate.wait()
        self.send(subject, data, reply=reply, headers=headers)
        if self.congested:
            await self.drained()

    @property
    def congested(self) -> bool:
        """Whether the send buffer is so full that callers of `send` should wait for `drained`."""
        unsent = self._connection.client.unsent_bytes() if self._connection is not None else 0
        return unsent + self._gated_bytes > UNSENT_BYTES

    async def drained(self) -> None:
        """Wait until the socket has accepted most of what was sent, or the connection is lost."""
        await self._gate.wait()
        if self._connection is not None:
            await self._connection.client.drained()

    def send(
        self, subject: str, data: bytes, *, reply: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Send a message without waiting. If the buffer is full, it is dropped, and counted as `dropped_out`.

        :raises TooLarge: if it exceeds the server's limit; nothing was sent
        :raises WiringError: if the subject or a header is invalid; nothing was sent
        :raises TransportClosed: if the transport was closed
        """
        connection = self._checked(subject, data, reply, headers)
        if self._gate.is_set():
            self._send(connection, subject, data, reply, headers)
        elif self._gated_bytes > UNSENT_BYTES_MAX:
            self._counts["dropped_out"] += 1
        else:
            self._gated.append((subject, data, reply, headers))
            self._gated_bytes += len(subject) + len(data)

    def _checked(
        self, subject: str, data: bytes, reply: str, headers: Mapping[str, str] | None
    ) -> NatsConnection:
        """Return the current connection if the message may be sent on it."""
        connection = self._connection
        if self._closed or connection is None:
            raise TransportClosed(f"publish on {subject}: the transport is closed", because="closed")
        check_subject(subject, wildcards=False)
        if reply:
            check_subject(reply, wildcards=False)
        # The server closes the connection if payload and headers together exceed its limit.
        size = len(data) + (check_headers(dict(headers)) if headers else 0)
        if size > connection.client.max_payload:
            raise TooLarge(
                f"a message of {size} bytes on {subject}",
                fix=f"the broker accepts at most {connection.client.max_payload} bytes",
                size_bytes=size,
                limit_bytes=connection.client.max_payload,
                item=subject,
            )
        return connection

    def _send(
        self,
        connection: NatsConnection,
        subject: str,
        data: bytes,
        reply: str,
        headers: Mapping[str, str] | None,
    ) -> None:
        if connection.client.send(subject, data, reply, headers):
            self._counts["sent"] += 1
            self._counts["bytes_sent"] += len(data)
        else:
            # The buffer is full, or the supervisor is opening the next connection.
            self._counts["dropped_out"] += 1

    async def subscribe(self, subject: str, handler: MessageHandler) -> Subscribed:
        """Deliver the messages of a subject or pattern. The server has confirmed the subscription on return.

        :raises GrantDenied: if the server's permissions do not allow it
        :raises WiringError: if the subject is invalid
        :raises TransportClosed: if the transport was closed
        :raises TransportTimeout: if the server does not respond
        """
        check_subject(subject, wildcards=True)
        while self._moving.locked():
            async with self._moving:
                pass
        self._subscribing += 1
        self._subscribed.clear()
        try:
            made = await self._subscribe(subject, handler)
        finally:
            self._subscribing -= 1
            if not self._subscribing:
                self._subscribed.set()
        return made

    async def _subscribe(self, subject: str, handler: MessageHandler) -> NatsSubscription:
        connection = await self._current(f"subscribe to {subject}")
        made = NatsSubscription(subject, handler, self._emit, self._counts, forget=self._forget)
        made.inner = await connection.subscribe(subject, made.live)
        if made.inner is None:
            raise GrantDenied(
                f"the broker does not let {self._name} subscribe to {subject}",
                fix="its login allows only what its grants cover; see `meshfold grant explain`",
                principal=self._name,
                action="subscribe",
                route=subject,
            )
        self._subscriptions[made] = None
        return made

    async def request(
        self,
        subject: str,
        data: bytes,
        *,
        timeout_s: float,
        headers: Mapping[str, str] | None = None,
        on_part: MessageHandler | None = None,
    ) -> Message:
        """Send a request and return the first response.

        :param on_part: gets the messages with `PART_SUFFIX` that arrive before it, and must not raise
        :raises TransportTimeout: if there is no response. Its field `no_responders` is true if nobody
            subscribes to the subject
        :raises TooLarge, WiringError, TransportClosed: as `send`
        """
        if not self._gate.is_set():
            await self._gate.wait()
        return await self._checked(subject, data, "", headers).request(
            subject, data, headers, timeout_s, on_part
        )

    async def barrier(self, timeout_s: float = 5.0) -> None:
        """Wait until the server has processed everything that was published before.

        :raises TransportTimeout: if the server does not respond
        :raises TransportClosed: if the transport was closed
        """
        await (await self._current("barrier")).barrier(timeout_s)

    def ping(self) -> asyncio.Future[bool]:
        """Send a ping, and return a future that completes when all earlier bytes have arrived.

        This covers both directions. The result is False if the connection is lost or closed first. There is
        no timeout.
        """
        pong: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        if self._connection is None or not self._connection.connected:
            pong.set_result(False)
            return pong
        self._pongs[pong] = None
        pong.add_done_callback(self._pongs.pop)
        self._connection.client.ping(pong)
        return pong

    def counters(self) -> Mapping[str, int]:
        """Counters since the start."""
        return dict(self._counts)

    async def close(self, *, drain: bool = True) -> None:
        """Close.

        With `drain`, published messages are sent and received ones are handled first. Idempotent.
        """
        if self._closed:
            return
        async with self._moving:
            self._closed = True
        try:
            if self._scope is not None:
                await self._scope.close()
        finally:
            await self._close_connections(drain)

    async def abandon(self) -> None:
        """Close without waiting for the server. This also interrupts a `close` that is in progress."""
        if self._connection is not None:
            await self._connection.abandon()
        await self.close(drain=False)

    async def _close_connections(self, drain: bool) -> None:
        for old in self._retiring:
            await old.abandon()
        if self._connection is not None:
            await self._connection.close(drain=drain)
            self._emit("closed")
