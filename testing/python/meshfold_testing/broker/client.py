"""The broker's side of one client connection.

`ClientConnection` handles the greeting, authentication, pings, permission checks and message delivery.
"""

import asyncio
import base64
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final, cast

import msgspec

from meshfold_core.logs import get_logger
from meshfold_testing.broker.accounts import Account, Accounts
from meshfold_testing.broker.claims import Claims
from meshfold_testing.broker.commands import CommandReader
from meshfold_testing.broker.errors import ProtocolViolation, unsupported
from meshfold_testing.broker.limits import BrokerLimits
from meshfold_testing.broker.output import Output, WriteBatch
from meshfold_testing.broker.permissions import Permissions
from meshfold_testing.broker.router import Packet, Router, Subscription
from meshfold_testing.broker.subjects import is_pattern
from meshfold_testing.broker.timers import Timer
from meshfold_testing.broker.times import format_time

__all__ = ("ClientConnection", "ServerState")

#: Seconds from the login to the first ping, unless pings are more frequent.
FIRST_PING_S: Final = 2.0
#: Only the server may name such reply subjects.
RESERVED_REPLIES: Final = (b"$JS.ACK.", b"_R_.", b"_GR_.")
REFUSED: Final = "Authorization Violation"

_log = get_logger("meshfold.testing.broker")


@dataclass(slots=True)
class ServerState:
    """What the connections of a broker share."""

    limits: BrokerLimits
    #: None if anybody may connect
    accounts: Accounts | None
    #: the fields of the greeting
    info: Mapping[str, object]
    #: the subscriptions of a server without accounts
    router: Router = field(default_factory=Router)
    batch: WriteBatch = field(default_factory=WriteBatch)
    clients: list[ClientConnection] = field(default_factory=list["ClientConnection"])
    stopped: bool = False


class _Options(msgspec.Struct):
    name: str = ""
    jwt: str = ""
    sig: str = ""
    echo: bool = True
    verbose: bool = False
    no_responders: bool = False


class ClientConnection(asyncio.Protocol):
    """Runs the commands of one client, and delivers its messages."""

    _output: Output

    def __init__(self, server: ServerState) -> None:
        self._server = server
        self._reader = CommandReader(server.limits)
        self._nonce = base64.urlsafe_b64encode(os.urandom(11)).decode().rstrip("=")
        self._options = _Options()
        self._router = server.router
        self._account: Account | None = None
        #: None before the login, and at a server without accounts
        self.login: Claims | None = None
        self._permissions = Permissions(None)
        self._subscriptions: dict[bytes, Subscription] = {}
        self._login_timer = Timer(self._login_ended, restart_after_jump=True)
        self._expiry = Timer(partial(self.close, "User Authentication Expired"))
        self._ping_timer = Timer(self._ping)
        self._pings_out = 0
        #: whether the client has sent something since a ping was last due
        self._heard = False
        self._closed = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Greet the client."""
        server = self._server
        self._output = Output(cast("asyncio.Transport", transport), server.limits, server.batch)
        server.clients.append(self)
        if server.stopped:
            self.close()
            return
        info = dict(server.info)
        if server.accounts is not None:
            info |= {"auth_required": True, "nonce": self._nonce}
            self._login_timer.start(server.limits.login_s)
        self._output.send(b"INFO %b \r\n" % msgspec.json.encode(info))

    def connection_lost(self, exc: Exception | None) -> None:
        """Clean up after the client has disconnected."""
        self.close()

    def data_received(self, data: bytes) -> None:
        """Run the commands that are complete."""
        self._heard = True
        with self._server.batch:
            try:
                for command in self._reader.read(data):
                    if self._closed:
                        break
                    if self._login_timer.running and command[0] != b"CONNECT":
                        raise ProtocolViolation(REFUSED)
                    if isinstance(command, Packet):
                        self._publish(command)
                    else:
                        self._run(*command)
            except ProtocolViolation as violation:
                self.close(str(violation))

    def close(self, error: str = "") -> None:
        """Close the connection, after sending the error to the client if there is one. Idempotent."""
        if self._closed:
            return
        self._closed = True
        if error:
            _log.info("the client %r is disconnected: %s", self._options.name, error)
            self._send_error(error.encode())
        for timer in (self._login_timer, self._expiry, self._ping_timer):
            timer.stop()
        while self._subscriptions:
            self._router.remove(self._subscriptions.popitem()[1])
        self._server.clients.remove(self)
        self._output.close()

    def check_login(self) -> None:
        """End the connection if the account no longer accepts its login."""
        if self._account is None or self.login is None:
            return
        if self._account.revokes(self.login):
            self.close("User Authentication Revoked")
        elif not self._account.claims.trusts(self.login.issuer):
            self.close()

    def _send_error(self, text: bytes) -> None:
        self._output.send(b"-ERR '%b'\r\n" % text)

    def _run(self, verb: bytes, arguments: bytes) -> None:
        if verb == b"PING":
            self._output.send(b"PONG\r\n")
        elif verb == b"PONG":
            self._pings_out = 0
        elif verb == b"SUB":
            self._subscribe(arguments.split())
        elif verb == b"UNSUB":
            self._unsubscribe(arguments.split())
        elif verb == b"CONNECT":
            self._connect(arguments)
        else:
            raise ProtocolViolation("Unknown Protocol Operation")

    def _connect(self, arguments: bytes) -> None:
        if self._ping_timer.running:
            raise ProtocolViolation(unsupported("a second CONNECT"))
        try:
            self._options = options = msgspec.json.decode(arguments, type=_Options)
        except ValueError:
            raise ProtocolViolation from None
        if options.verbose:
            raise ProtocolViolation(unsupported("the option verbose"))
        if self._server.accounts is not None:
            try:
                self._account, self.login = self._server.accounts.log_in(
                    options.jwt, options.sig, self._nonce
                )
            except ValueError as error:
                _log.info("the login of %r is refused: %s", options.name, error)
                raise ProtocolViolation(REFUSED) from None
            self._login_timer.stop()
            self._router = self._account.router
            self._permissions = Permissions(self.login)
            if self.login.expires_s:
                self._expiry.start(self.login.expires_s - int(time.time()))
        self._ping_timer.start(min(FIRST_PING_S, self._server.limits.ping_s))

    def _login_ended(self) -> None:
        self.close("Authentication Timeout")

    def _ping(self) -> None:
        limits = self._server.limits
        if not self._heard:
            if self._pings_out >= limits.pings_max:
                self.close("Stale Connection")
                return
            self._pings_out += 1
            self._output.send(b"PING\r\n")
        self._heard = False
        self._ping_timer.start(limits.ping_s)

    def _subscribe(self, words: list[bytes]) -> None:
        if len(words) == 3:
            raise ProtocolViolation(unsupported("queue groups"))
        if len(words) != 2:
            raise ProtocolViolation
        pattern, sid = words
        if not self._permissions.may_subscribe(pattern):
            self._send_error(b'Permissions Violation for Subscription to "%b"' % pattern)
        elif not is_pattern(pattern):
            self._send_error(b"Invalid Subject")
        elif sid not in self._subscriptions:
            self._subscriptions[sid] = Subscription(pattern, partial(self._deliver, sid), self)
            self._router.add(self._subscriptions[sid])

    def _unsubscribe(self, words: list[bytes]) -> None:
        if len(words) == 2:
            raise ProtocolViolation(unsupported("UNSUB after a number of messages"))
        if len(words) != 1:
            raise ProtocolViolation
        if words[0] in self._subscriptions:
            self._router.remove(self._subscriptions.pop(words[0]))

    def _publish(self, packet: Packet) -> None:
        trace_to = packet.header(b"Nats-Trace-Dest") if packet.headers else None
        if trace_to and not self._permissions.may_publish(trace_to):
            self._send_error(b'Permissions Violation for Publish to "%b"' % trace_to)
            return
        error = b""
        if not self._permissions.may_publish(packet.subject):
            error = b'Permissions Violation for Publish to "%b"' % packet.subject
        elif packet.reply.startswith(RESERVED_REPLIES):
            error = b'Permissions Violation for Publish with Reply of "%b"' % packet.reply
        if error:
            self._send_error(error)
        elif not self._router.publish(packet, skip=None if self._options.echo else self):
            self._report_no_responders(packet)
        if trace_to:
            self._report_trace(trace_to, error)

    def _report_no_responders(self, request: Packet) -> None:
        if request.reply and self._options.no_responders:
            status = b"NATS/1.0 503\r\nNats-Subject: %b\r\n\r\n" % request.subject
            for subscription in self._router.match(request.reply):
                if subscription.client is self:
                    subscription.deliver(Packet(request.reply, headers=status))
                    return

    def _report_trace(self, subject: bytes, error: bytes) -> None:
        """Report the arrival of a message. A real server also lists each delivery."""
        arrival = {"type": "in", "ts": format_time(time.time_ns())}
        if error:
            arrival["error"] = error.decode(errors="replace")
        report = {
            "server": {"name": self._server.info["server_name"]},
            "request": {"header": {"Nats-Trace-Dest": [subject.decode(errors="replace")]}},
            "events": [arrival],
        }
        self._router.publish(Packet(subject, data=msgspec.json.encode(report)))

    def _deliver(self, sid: bytes, packet: Packet) -> bool:
        if self._closed or not self._permissions.admit(packet):
            return False
        subject, reply, headers, data = packet
        target = b"%b %b %b" % (subject, sid, reply) if reply else b"%b %b" % (subject, sid)
        if headers:
            size = len(headers) + len(data)
            self._output.send(b"HMSG %b %d %d\r\n%b%b\r\n" % (target, len(headers), size, headers, data))
        else:
            self._output.send(b"MSG %b %d\r\n%b\r\n" % (target, len(data), data))
        return True
