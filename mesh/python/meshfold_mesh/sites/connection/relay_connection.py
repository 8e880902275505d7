"""One connection to a relay, shared by all links of an inviting end or used by one joining end.

Delivery is unreliable here; `PeerConnection` retransmits what is lost. Messages to the inviting end use the
subject `mflink.INVITER.a.JOINER`, and messages to the joining end use `b` in place of `a`. Both names are
hashes of the ends' keys.
"""

import asyncio
import base64
import contextlib
import hashlib
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import ConfigError, TransportClosed, TransportTimeout
from meshfold_core.ports.transport import Message
from meshfold_mesh.sites.connection.relay_access import RelayAccess, check_relay
from meshfold_mesh.transport.client import UNSENT_BYTES
from meshfold_mesh.transport.connection import NatsConnection
from meshfold_mesh.transport.dialing import RECONNECT, STEADY_S, Dialing
from meshfold_security.tunnel import Card

__all__ = ("SUBJECTS_DENIED", "RelayConnection", "caller", "subject_prefix")

#: The largest message of a tunnel.
MESSAGE_BYTES_MAX: Final = 64 * 1024
#: The timeout of each connection step, and the ping interval of an idle connection, in seconds.
CONNECT_S: Final = 20
PING_S: Final = 120
#: The relay is pinged if nothing arrives for `QUIET_S` after a message was sent. It must then send something
#: within `ANSWER_S`.
QUIET_S: Final = 10.0
ANSWER_S: Final = 30.0
SUBJECTS_DENIED: Final = "its login must be allowed to publish and subscribe to mflink.>"
_LOST: Final = "the connection is lost"


def _name(card: Card, size_bytes: int) -> str:
    digest = hashlib.sha256(b"MT1 subject" + card.tunnel_pub).digest()
    return base64.urlsafe_b64encode(digest[:size_bytes]).decode()


def caller(joiner: Card) -> str:
    """Return the 8-character name of a joining end in the relay's subjects."""
    return _name(joiner, 6)


def subject_prefix(inviter: Card) -> str:
    """Return the prefix of all subjects of an inviting end's links."""
    return f"mflink.{_name(inviter, 9)}"


class _End(NamedTuple):
    take: Callable[[bytes], None]
    wake: Callable[[], None]


class RelayConnection:
    """Carries the messages of the ends that are attached to it.

    :param joiner: this end's card if it is the joining end, or None at the inviting end
    :param on_problem: called with the connection's problem, or with an empty string to clear it
    :param stranger: called with the `caller` name and the message of a joining end that is not attached
    """

    def __init__(
        self,
        scope: Scope,
        inviter: Card,
        *,
        joiner: Card | None,
        on_problem: Callable[[str], None],
        stranger: Callable[[str, bytes], object] | None = None,
    ) -> None:
        self._scope = scope
        self._on_problem = on_problem
        self._stranger = stranger
        prefix = subject_prefix(inviter)
        self._ours = f"{prefix}.a.*" if joiner is None else f"{prefix}.b.{caller(joiner)}"
        self._theirs = f"{prefix}.b." if joiner is None else f"{prefix}.a."
        self._ends: dict[str, _End] = {}
        self._connection: NatsConnection | None = None
        self._lost = asyncio.Event()
        #: why the connection was closed
        self._problem = _LOST
        #: set when a message is sent, and cleared when one arrives
        self._unanswered = False
        self._arrivals = 0

    def attach(
        self, scope: Scope, joiner: Card, take: Callable[[bytes], None], wake: Callable[[], None]
    ) -> str:
        """Pass the messages of one link to `take` until a scope closes, and return the name for `send`.

        :param wake: called when `online` has changed
        :raises ConfigError: if an end is attached for this name already
        """
        name = caller(joiner)
        if name in self._ends:
            raise ConfigError(
                "two links have the same key at their joining end", fix="join the link again", item=name
            )
        self._ends[name] = _End(take, wake)
        scope.defer(lambda: self._ends.pop(name, None))
        return name

    @property
    def online(self) -> bool:
        """Whether messages can be sent now."""
        return self._connection is not None and self._connection.connected

    def send(self, name: str, message: bytes) -> None:
        """Send a message to the peer of a link.

        The message is dropped if the connection is not `online` or the socket is congested.
        """
        connection = self._connection
        if connection is not None and connection.client.unsent_bytes() < UNSENT_BYTES:
            connection.client.send(self._theirs + name, message, "", None)
            self._unanswered = True

    async def run(self, url: str, access: RelayAccess | None, working: Callable[[], None]) -> None:
        """Stay connected until cancelled, and call `working` after each connect.

        :raises ConfigError: if the URL is invalid
        """
        urls = check_relay(url)
        access = access or RelayAccess()
        loop = asyncio.get_running_loop()
        pauses = RECONNECT.delays()
        while True:
            began_s = loop.time()
            was_connected = await self._connect_once(urls, access, working)
            if was_connected and loop.time() - began_s >= STEADY_S:
                pauses = RECONNECT.delays()
            await asyncio.sleep(next(pauses))

    async def _connect_once(
        self, urls: tuple[str, ...], access: RelayAccess, working: Callable[[], None]
    ) -> bool:
        """Use one connection until it fails, and report why. Return whether it was ever usable."""
        connection = NatsConnection(
            urls,
            access.login_for(urls),
            name="link",
            inbox_prefix="mflink.inbox",
            emit=self._on_event,
            lost=lambda _: self._lost.set(),
            ending=lambda _: self._lost.set(),
            failed=self._scope.fail,
            dialing=Dialing(CONNECT_S, PING_S, reconnects=False, proxy=access.proxy),
        )
        self._lost.clear()
        self._problem = _LOST
        try:
            await connection.connect()
            # An inviting end may have nothing to send for days, so check its publish permission right away.
            connection.client.send(f"{self._theirs}probe", b"", "", None)
            if connection.client.max_payload < MESSAGE_BYTES_MAX:
                self._on_problem("it rejects large messages; set its max_payload to 64KB or more")
            elif (
                await connection.subscribe(self._ours, self._on_message, CONNECT_S) is None
                or self._lost.is_set()
            ):
                self._on_problem(self._problem)
            else:
                self._use(connection)
                working()
                await self._watch(connection)
                self._on_problem(self._problem)
                return True
        except TransportClosed as error:
            self._on_problem(f"{error.what}; {access.fix if error.fields.get('login') else 'does it run?'}")
        except (ConfigError, TransportTimeout) as error:
            is_tls = error.fields.get("item") == "tls"
            self._on_problem(
                f"{error.what}; for a private CA, set MESHFOLD_RELAY_CA" if is_tls else str(error)
            )
        finally:
            self._use(None)
            await connection.abandon()
        return False

    def _use(self, connection: NatsConnection | None) -> None:
        if connection is not self._connection:
            self._connection = connection
            for end in self._ends.values():
                end.wake()

    async def _watch(self, connection: NatsConnection) -> None:
        """Wait until the connection is lost.

        Any incoming message proves that it is alive, even while a ping is queued behind other data.
        """
        while connection.connected and not self._lost.is_set():
            arrivals = self._arrivals
            waits = self._unanswered
            await wait_for_event(self._lost, QUIET_S)
            if waits and arrivals == self._arrivals and not self._lost.is_set():
                self._unanswered = False
                with contextlib.suppress(TransportClosed, TransportTimeout):
                    await connection.barrier(ANSWER_S)
                    continue
                if arrivals == self._arrivals:
                    return

    def _on_event(self, kind: str, _: str) -> None:
        if kind == "permission":
            # Reconnect, because new permissions at the relay apply only to a new connection.
            self._problem = SUBJECTS_DENIED
            self._lost.set()

    def _on_message(self, message: Message) -> None:
        self._arrivals += 1
        self._unanswered = False
        name = message.subject.rpartition(".")[2]
        if end := self._ends.get(name):
            end.take(message.data)
        elif self._stranger is not None and message.data:
            self._scope.call_soon(partial(self._stranger, name, message.data))
