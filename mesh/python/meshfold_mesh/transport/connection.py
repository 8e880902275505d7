"""One connection to a NATS server or cluster.

`NatsTransport` replaces it when its login expires or its permissions change.
"""

import asyncio
import base64
import contextlib
import os
import re
import ssl
from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from nats import errors
from nats.aio.subscription import Subscription

from meshfold_core.concurrency.scope import OnFailure
from meshfold_core.errors import ConfigError, MeshfoldError, TransportClosed, TransportTimeout
from meshfold_core.extras import install_hint
from meshfold_core.logs import get_logger
from meshfold_core.ports.transport import PART_SUFFIX, Message, MessageHandler
from meshfold_mesh.transport.client import UNSENT_BYTES, HardenedClient
from meshfold_mesh.transport.dialing import RECONNECT, Dialing
from meshfold_mesh.transport.login import Login, jwt_expiry_s
from meshfold_mesh.transport.server_order import is_local, local_first
from meshfold_mesh.transport.server_versions import SUPPORTED_VERSIONS, too_old

__all__ = ("Interest", "NatsConnection")

CONNECT_S = 5.0
STEP_S = 2
#: The login timeout allows for 16 kbit/s minus the overhead of TCP, and for a TLS handshake of this size.
LOGIN_BYTES_PER_S = 1800
HANDSHAKE_BYTES = 4096
PING_S = 5
PINGS_OUT_MAX = 2
DRAIN_S = 5.0
ERRORS_KEPT_MAX = 8
PROBES = 4
#: The status with which the server responds to a request that has no subscriber.
NO_RESPONDERS = "503"
_SUBSCRIPTION = re.compile(r'subscription to "([^"]+)"')

_log = get_logger("meshfold.mesh.transport")


class Interest(msgspec.Struct, frozen=True):
    """A subscription on one connection."""

    client: HardenedClient
    subscription: Subscription

    def end(self, *, drain: bool = False) -> None:
        """Unsubscribe.

        With `drain`, messages in flight are still delivered until this is called again without `drain`.
        """
        self.client.stop_listening(self.subscription, drain=drain)


class _Asked(msgspec.Struct, eq=False):
    """A subscription that the server has not confirmed yet."""

    refused: bool = False


def _random_token(size_bytes: int) -> str:
    return base64.urlsafe_b64encode(os.urandom(size_bytes)).rstrip(b"=").decode()


class NatsConnection:
    """A NATS client with its callbacks.

    :param emit: called with (kind, detail) of an event
    :param lost: called when the connection was closed permanently
    :param ending: called when the server announces that it will shut down (lame duck mode), or rejects the
        login at a reconnect
    :param failed: called when a task of the client has failed
    :param dialing: None suits a server in the same network
    """

    def __init__(
        self,
        urls: tuple[str, ...],
        login: Login,
        *,
        name: str,
        inbox_prefix: str,
        emit: Callable[[Any, str], None],
        lost: Callable[[NatsConnection], None],
        ending: Callable[[NatsConnection], None],
        failed: OnFailure,
        dialing: Dialing | None = None,
    ) -> None:
        self._dialing = dialing or Dialing(STEP_S, PING_S)
        self._urls = urls
        self._login = login
        self._name = name
        self._inbox_prefix = inbox_prefix
        self._emit = emit
        self._lost = lost
        self._ending = ending
        #: subscriptions that the server has not confirmed yet, by subject
        self._asked: dict[str, list[_Asked]] = {}
        self._errors: list[Exception] = []
        self._up = False
        self.client = HardenedClient(lambda detail: emit("malformed", detail), failed)
        self.client.tls_files = login.tls
        self.client.proxy = self._dialing.proxy
        self.expires_s: int | None = None
        #: whether the login only permits requesting a new one
        self.narrow = False
        #: pending requests by reply subject; a result of None means a timeout
        self.requests_out: dict[str, asyncio.Future[Message | None]] = {}
        self._inbox = f"{inbox_prefix}.{_random_token(3)}"
        self._listens = False
        #: whether the server in use is on this machine, by its URL
        self._are_local: dict[object, bool] = {}
        #: what takes the parts of a response, by their subject
        self._part_handlers: dict[str, MessageHandler] = {}
        self._loop = asyncio.get_running_loop()

    @property
    def connected(self) -> bool:
        """Whether messages can be sent now."""
        return bool(self.client.is_connected)

    @property
    def is_remote(self) -> bool:
        """Whether it is connected to a server on another machine."""
        url = self.client.connected_url
        if url is not None and url not in self._are_local:
            self._are_local = {url: is_local(url.geturl())}
        return url is not None and not self._are_local[url]

    async def connect(self) -> None:
        """Connect to the first server that accepts the login.

        :raises TransportClosed: if no server can be reached, or all reject the login
        :raises ConfigError: if it is not a NATS server, too old, or does not offer the requested TLS
        """
        login_bytes = 0 if self._login.tls is None else HANDSHAKE_BYTES
        if self._login.jwt is not None:
            jwt = self._login.jwt()
            self.expires_s = jwt_expiry_s(jwt)
            login_bytes += len(jwt)
        self.client.login_s = login_bytes / LOGIN_BYTES_PER_S
        server_s = max(CONNECT_S, 2 * self._dialing.step_s) + self.client.login_s
        if self._login.nkey is not None:
            self.client.use_nkey(self._login.nkey)
        try:
            await asyncio.wait_for(self._dial(), server_s * len(self._urls))
        except BaseException as error:
            # nats-py leaves the socket open if the connect fails or is cancelled.
            await self.abandon()
            if isinstance(error, (TimeoutError, OSError, ImportError, errors.Error)):
                raise self._refused(error) from None
            raise
        # From now on the client reconnects by itself, until its login is rejected.
        self.client.options["max_reconnect_attempts"] = -1
        self.client.options["dont_randomize"] = False
        # `HardenedClient` has a backoff instead.
        self.client.options["reconnect_time_wait"] = 0
        version = self.client.server_version()
        if too_old(version):
            await self.abandon()
            raise ConfigError(
                f"nats-server {version} is too old", fix=f"use {SUPPORTED_VERSIONS}", item="server"
            )
        self._up = True

    async def _dial(self) -> None:
        await self.client.connect(
            local_first(self._urls),
            dont_randomize=True,
            name=self._name,
            inbox_prefix=self._inbox_prefix.encode(),
            error_cb=self._on_error,
            disconnected_cb=self._on_disconnected,
            reconnected_cb=self._on_reconnected,
            closed_cb=self._on_closed,
            lame_duck_mode_cb=self._on_lame_duck,
            allow_reconnect=self._dialing.reconnects,
            connect_timeout=self._dialing.step_s,
            max_reconnect_attempts=1,
            reconnect_time_wait=RECONNECT.first_s,  # type: ignore[arg-type]  # seconds, fractions allowed
            ping_interval=self._dialing.ping_s,
            max_outstanding_pings=PINGS_OUT_MAX,
            pending_size=UNSENT_BYTES,
            skip_subject_validation=True,  # `check_subject` has already validated them
            **self._login.options(),
        )

    def _refused(self, error: Exception) -> MeshfoldError:
        causes = [*self._errors, error]
        where = ", ".join(self._urls)
        for cause in causes:
            # The errors of the server, and some of nats-py, differ only in their text.
            text = str(cause)
            if isinstance(cause, errors.SecureConnWantedError):
                text = "the server offers no TLS"
            if isinstance(cause, (ssl.SSLError, errors.SecureConnWantedError)) or "TLS" in text:
                return ConfigError(
                    f"no safe connection to {where}: {getattr(cause, 'verify_message', '') or text}",
                    fix="check the server's certificate and MESHFOLD_CA; there is no fallback to plaintext",
                    item="tls",
                )
            if isinstance(cause, ImportError):
                fix = install_hint("websocket")
                return ConfigError(f"a WebSocket to {where} needs aiohttp", fix=fix, item=where)
            if "INFO message" in text or "json parse" in text:
                return ConfigError(
                    f"the service at {where} is not a NATS server", fix="check host and port", item="service"
                )
            if "authorization" in text.lower() and "proxy" not in text:
                return TransportClosed(
                    f"the server at {where} refuses the login of {self._name}",
                    fix="check the clock, renew its credentials, or ask the operator of the mesh",
                    login=True,
                    address=where,
                    because=text,
                )
        because = next((str(cause) for cause in causes if str(cause)), "no answer")
        return TransportClosed(
            f"cannot connect to {where}: {because}",
            fix="is the mesh running, and its server reachable from here?",
            address=where,
            because=because,
        )

    async def _on_error(self, error: Exception) -> None:
        text = str(error)
        if not self._up:
            self._errors = [*self._errors, error][-ERRORS_KEPT_MAX:]
        if "permissions violation" in text.lower():
            self._on_denial(text)
            self._emit("permission", text)
        elif self._up and "authorization" in text.lower():
            # The client would present the same login forever.
            self._ending(self)
        else:
            _log.debug("transport: %s", text)

    async def _on_disconnected(self) -> None:
        if self._up:
            self._emit("disconnected", "")

    async def _on_reconnected(self) -> None:
        version = self.client.server_version()
        if too_old(version):
            self._emit("too_old", version)
        self._emit("reconnected", version)

    async def _on_lame_duck(self) -> None:
        self._ending(self)

    async def _on_closed(self) -> None:
        if self._up:
            self._up = False
            self._lost(self)

    def _on_denial(self, text: str) -> None:
        """Mark the subscription as denied."""
        match = _SUBSCRIPTION.search(text.lower())
        for asked in self._asked.get(match[1], ()) if match is not None else ():
            asked.refused = True

    async def subscribe(
        self, subject: str, deliver: MessageHandler, timeout_s: float = CONNECT_S
    ) -> Interest | None:
        """Subscribe.

        Return None if the server's permissions do not allow it. Concurrent calls share a round trip.

        :raises TransportClosed: if the connection is closed
        :raises TransportTimeout: if the server does not respond
        """
        interest = Interest(self.client, await self.client.listen(subject, deliver))
        asked = _Asked()
        waiting = self._asked.setdefault(subject.lower(), [])
        waiting.append(asked)
        try:
            # The error for a denied SUB arrives before the PONG of the barrier.
            await self.barrier(timeout_s)
        except BaseException:
            interest.end()
            raise
        finally:
            waiting.remove(asked)
            if not waiting:
                self._asked.pop(subject.lower(), None)
        if asked.refused:
            interest.end()
            return None
        return interest

    async def request(
        self,
        subject: str,
        data: bytes,
        headers: Mapping[str, str] | None,
        timeout_s: float,
        on_part: MessageHandler | None = None,
    ) -> Message:
        """Send a validated request, and return the first response.

        Raises the same errors as `NatsTransport.request`.
        """
        if not self._listens:
            await self.client.listen(f"{self._inbox}.*", self._on_answer)
            self._listens = True
        # The subject is random, because every member may publish to this inbox and only the first response
        # counts. The reply subjects of `Client.request` can be guessed:
        # `test_reply_subjects_are_predictable`.
        reply = f"{self._inbox}.{_random_token(8)}"
        answer: Message | None = None
        if self.client.send(subject, data, reply, headers):
            answered: asyncio.Future[Message | None] = self._loop.create_future()
            self.requests_out[reply] = answered
            if on_part is not None:
                self._part_handlers[reply + PART_SUFFIX] = on_part
            timer = self._loop.call_later(timeout_s, self._settle, reply, None)
            try:
                answer = await answered
            finally:
                timer.cancel()
                del self.requests_out[reply]
                self._part_handlers.pop(reply + PART_SUFFIX, None)
        elif self.client.is_closed:
            raise TransportClosed(f"request on {subject}: the connection is closed", because="lost")
        if answer is None or (not answer.data and answer.headers.get("Status") == NO_RESPONDERS):
            raise TransportTimeout(
                f"no answer on {subject} within {round(timeout_s, 2):g} s",
                subject=subject,
                timeout_s=timeout_s,
                no_responders=answer is not None,
            )
        return answer

    async def reaches(self, other: NatsConnection, timeout_s: float) -> bool:
        """Whether a message of this connection arrives on the other one in time.

        Both need the same inbox prefix.
        """
        subject = f"{self._inbox}.{_random_token(8)}.probe"
        arrived = asyncio.Event()
        interest = Interest(other.client, await other.client.listen(subject, lambda _: arrived.set()))
        try:
            # Retry, because the subscription needs a moment to reach this server.
            for _ in range(PROBES):
                self.client.send(subject, b"", "", None)
                with contextlib.suppress(TimeoutError):
                    return await asyncio.wait_for(arrived.wait(), timeout_s / PROBES)
            return False
        finally:
            interest.end()

    def _on_answer(self, message: Message) -> None:
        if (on_part := self._part_handlers.get(message.subject)) is not None:
            on_part(message)
        else:
            self._settle(message.subject, message)

    def _settle(self, reply: str, answer: Message | None) -> None:
        answered = self.requests_out.get(reply)
        if answered is not None and not answered.done():
            answered.set_result(answer)

    async def barrier(self, timeout_s: float = CONNECT_S) -> None:
        """Wait until the server has processed everything that was sent before.

        :raises TransportClosed: if the connection is closed
        :raises TransportTimeout: if the server does not respond
        """
        if self.client.is_closed:
            raise TransportClosed("the connection is closed", because="lost")
        answered = asyncio.get_running_loop().create_future()
        with contextlib.suppress(TimeoutError, errors.Error, OSError):
            self.client.ping(answered)
            if await asyncio.wait_for(answered, timeout_s):
                return
        raise TransportTimeout("the broker did not answer", subject="PING", timeout_s=timeout_s)

    async def close(self, *, drain: bool) -> None:
        """Close the connection.

        With `drain`, published messages are sent and received ones are handled first.
        """
        self._up = False
        try:
            if drain and self.connected:
                with contextlib.suppress(TransportClosed, TransportTimeout):
                    await self.barrier(2 * DRAIN_S)
        finally:
            await self.abandon()

    async def abandon(self) -> None:
        """Close at once."""
        self._up = False
        with contextlib.suppress(errors.Error, OSError):
            await self.client.hang_up()
