"""What a connector implements, and the data that it exchanges with its node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, Protocol, TypeAlias, runtime_checkable

from meshfold_core.concurrency.scope import error_text
from meshfold_core.durations import Instant
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route

__all__ = ("Reading", "Readings", "Secret", "Setup", "Sink", "Source", "TakesSetpoints")

#: A password or a token. A function is called for each connection, so it may return a newer one.
Secret: TypeAlias = str | Callable[[], str]

REASON_CHARS_MAX: Final = 500
#: A shorter line of a secret, such as a bracket, is no secret by itself.
SECRET_LINE_CHARS_MIN: Final = 8


@dataclass(slots=True)
class Reading:
    """One value or message of another system. Only a `good` one becomes an event.

    >>> from meshfold.connectors import Reading
    >>> Reading(key="load", quality="bad", reason="the sensor has failed").value is None
    True

    :param value: a value of the route's schema.
    :param key: the key of the event, such as a tag or a topic
    :param time: when the device has measured it. None: now
    :param id: a reading is dropped if a recent one had the same key and id
    :param quality: `uncertain` and `bad` are about a tag, and go to the quality route.
        `refused` is a message that cannot be used, and goes to the route of refused records
    :param reason: why it is not good
    :param raw: the message as it has arrived. It is kept if the reading is refused
    """

    value: Any = None
    key: str | None = None
    time: Instant | None = None
    id: str | int | None = None
    quality: Literal["good", "uncertain", "bad", "refused"] = "good"
    reason: str = ""
    raw: bytes | None = None


@dataclass(frozen=True, slots=True)
class Readings:
    """What one `Source.read` returns.

    >>> from meshfold.connectors import Reading, Readings
    >>> Readings([Reading(21.5, key="north")], offset=b"1").offset
    b'1'

    :param items: in the order in which they are published
    :param offset: saved with them, and given to the next `Source.open`. None: the last one stays
    :param missing: why readings before these may be missing, if the source knows that. It shows as a gap
    """

    items: Sequence[Reading]
    offset: bytes | None = None
    missing: str = ""


@dataclass(frozen=True, slots=True)
class Setup:
    """What a connector learns from its node when it is opened."""

    #: of the source or sink
    name: str
    #: for a client id or a consumer group. It is the same in each run, and with failover on each node
    client: str
    route: Route[Any]
    #: of a source: the last one that was saved
    offset: bytes | None = None
    #: True for `meshfold network probe`. The source must leave no session,
    #: offset or acknowledgement at its peer
    is_probe: bool = False
    _secrets: set[str] = field(default_factory=set[str], repr=False)

    def reveal(self, secret: Secret) -> str:
        """Return the text of a secret.

        The node removes it from the errors that it shows. Raises what its function raises.
        """
        text = secret if isinstance(secret, str) else secret()
        if text:
            self._secrets.update((text, repr(text)[1:-1], repr(text.encode())[2:-1]))
            # The traceback of a group of exceptions indents each line.
            self._secrets.update(
                line for line in text.splitlines() if len(line.strip()) >= SECRET_LINE_CHARS_MIN
            )
        return text

    def describe(self, error: BaseException) -> str:
        """Return an error as one line without the secrets that were revealed."""
        text = "it has not answered in time" if _is_bare_timeout(error) else error_text(error)
        return " ".join(self.redact(text).split())[:REASON_CHARS_MAX]

    def redact(self, text: str) -> str:
        """Return a text without the secrets that were revealed."""
        for secret in sorted(self._secrets, key=len, reverse=True):
            text = text.replace(secret, "REDACTED")
        return text


def _is_bare_timeout(error: BaseException) -> bool:
    return isinstance(error, TimeoutError) and not str(error)


@runtime_checkable
class Source(Protocol):
    """Brings readings of another system into a route. Give one to `Node.source`.

    The node calls `open`, and then `read` and `ack` in turns. After any error or timeout it calls `close`,
    and after a pause `open` again, for ever. The calls run in the node's event loop, so they must not block.
    """

    @property
    def replays(self) -> bool:
        """Whether the peer keeps readings while the source is away.

        If not, such a time shows as bad quality.
        """
        ...

    async def open(self, setup: Setup) -> None:
        """Connect, and continue behind `setup.offset`."""
        ...

    async def read(self) -> Readings:
        """Wait for readings, and return those that are there, up to a few thousand.

        Raise if the peer is gone.
        """
        ...

    async def ack(self) -> None:
        """Tell the peer that all readings of the last `read` are on this node's disk,
        or were dropped as repeats.
        """
        ...

    async def close(self) -> None:
        """Disconnect. It is also called after an `open` that has failed or was cancelled."""
        ...


@runtime_checkable
class TakesSetpoints(Protocol):
    """A source whose device can be written."""

    async def write(self, key: str, value: Any) -> Any:
        """Write a value to a tag, at most once, and return the value that it has then.

        A `read` may wait meanwhile.

        :raises Rejected: if nothing was written. After any other error, that is not known
        """
        ...


@runtime_checkable
class Sink(Protocol):
    """Writes the events of a route to another system. Give one to `Node.sink`.

    The node calls `open`, and then `write` for one list after the other. After any error but `Rejected`, or a
    timeout, it calls `close`, and after a pause `open` again, for ever. The calls run in the node's event
    loop, so they must not block.
    """

    async def open(self, setup: Setup) -> bytes | None:
        """Connect, and return the offset that the peer has stored with its last events.

        The node continues behind that.

        Return empty bytes if the peer has no events, and None if it keeps no offset.
        Then the node's own offset counts, and events can come twice after a failure.
        """
        ...

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """Return when the peer has the events for good.

        Storing the offset in the same transaction makes that exactly once.

        With failover, a node that has lost its lease may still make a call.
        So fail if the peer has another offset than the last one.

        :raises Rejected: if an event can never be written. The node tries the list again in halves, and makes
            a dead letter of each event that is rejected alone
        """
        ...

    async def close(self) -> None:
        """Disconnect. It is also called after an `open` that has failed or was cancelled."""
        ...
