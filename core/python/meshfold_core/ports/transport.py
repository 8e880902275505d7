"""The protocol for the broker connection: at-most-once delivery of opaque bytes."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Literal, NamedTuple, Protocol

__all__ = ("PART_SUFFIX", "Message", "MessageHandler", "Subscribed", "Transport", "TransportEvent")

#: The parts that precede a response are sent to its subject with this suffix.
PART_SUFFIX = "+"


class Message(NamedTuple):
    """A received message. Its content is not verified."""

    subject: str
    data: bytes
    reply: str = ""
    headers: Mapping[str, str] = MappingProxyType({})
    #: the size of the headers as they were sent, with any padding and repeats
    headers_bytes: int = 0


#: Called in the transport's event loop, in the order of arrival for each subscription. It must not
#: block. If it raises, the transport counts the exception and emits the event `handler_error`; the
#: subscription continues.
MessageHandler = Callable[[Message], None]


@dataclass(frozen=True, slots=True)
class TransportEvent:
    """A change or problem of the broker connection."""

    kind: Literal[
        "connected",
        "disconnected",
        "closed",
        "permission",
        "slow_consumer",
        "malformed",
        "handler_error",
        "too_old",
    ]
    detail: str = ""


class Subscribed(Protocol):
    """A live subscription."""

    @property
    def subject(self) -> str:
        """The subject or wildcard of the subscription."""
        ...

    def behind(self, call: Callable[[], None]) -> None:
        """Call `call` in the transport's event loop after all messages that have arrived on this
        subscription were handled.

        Messages of several subscriptions arrive in the order of the connection, but may be handled in another
        order. `call` is not called if the subscription is overloaded or closed first.
        """
        ...

    async def close(self) -> None:
        """End the subscription. Idempotent."""
        ...


class Transport(Protocol):
    """Carries bytes between nodes.

    Messages may be lost. Those of one publisher arrive in order at each subscriber.

    `meshfold_mesh.transport.nats` implements it.
    """

    @property
    def connected(self) -> bool:
        """Whether messages can be sent now."""
        ...

    @property
    def max_payload_bytes(self) -> int:
        """The largest message that the broker accepts, in bytes, including headers."""
        ...

    async def connect(self) -> None:
        """Connect to the broker.

        :raises TransportClosed: if the broker cannot be reached or rejects the login
        :raises ConfigError: if the server is not a NATS server, or is too old
        """
        ...

    async def publish(
        self, subject: str, data: bytes, *, reply: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Send a message. It may be lost after this returns.

        :raises TooLarge: if data and headers together exceed `max_payload_bytes`; nothing was sent
        :raises WiringError: if the subject or a header is not valid; nothing was sent
        :raises TransportClosed: if the transport was closed
        """
        ...

    async def subscribe(self, subject: str, handler: MessageHandler) -> Subscribed:
        """Call `handler` with every message on `subject`, which may contain wildcards.

        When this returns, the broker has accepted the subscription.

        :raises GrantDenied: if the broker's permissions do not allow it
        :raises WiringError: if the subject is not valid
        :raises TransportClosed: if the transport was closed
        """
        ...

    async def request(self, subject: str, data: bytes, *, timeout_s: float) -> Message:
        """Send a message and return the first response.

        :param timeout_s: seconds to wait for the response
        :raises TransportTimeout: if no response arrived, or there is no subscriber
        """
        ...

    async def barrier(self, timeout_s: float = 5.0) -> None:
        """Wait until the broker has processed all messages that were published before.

        :raises TransportTimeout: if the broker did not respond within `timeout_s` seconds
        :raises TransportClosed: if the transport was closed
        """
        ...

    def on_event(self, listener: Callable[[TransportEvent], None]) -> None:
        """Call `listener` for every event of the transport from now on."""
        ...

    def counters(self) -> Mapping[str, int]:
        """Return the counters since the start, such as sent, received, bytes_sent, malformed,
        dropped_slow and reconnects.
        """
        ...

    async def close(self, *, drain: bool = True) -> None:
        """Close the connection. Idempotent.

        :param drain: first send all published messages and handle all received ones
        """
        ...
