"""The interfaces that connectors implement, and the data that they exchange with their node."""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Literal, Protocol, TypeAlias, runtime_checkable

from meshfold_core.concurrency.scope import error_text
from meshfold_core.durations import Instant
from meshfold_core.errors import Rejected
from meshfold_core.model.event import Event
from meshfold_core.model.problems import Problems
from meshfold_core.model.route import Route
from meshfold_core.ports.message_budget import MessageBudget
from meshfold_core.record_codec import NEWEST_LEVEL

__all__ = (
    "CollectsReadings",
    "Reading",
    "Readings",
    "Secret",
    "Setup",
    "Sink",
    "Source",
    "StampsReadings",
    "TakesSetpoints",
    "WriteOutcomes",
)

#: A password or a token. A function is called for each connection, so it may return a newer one.
Secret: TypeAlias = str | Callable[[], str]

REASON_CHARS_MAX: Final = 500
#: A shorter line of a multi-line secret, such as a bracket, is not redacted on its own.
SECRET_LINE_CHARS_MIN: Final = 8


@dataclass(slots=True)
class Reading:
    """A value or message from an external system. Only a `good` reading becomes an event.

    >>> from meshfold.connectors import Reading
    >>> Reading(key="load", quality="bad", reason="the sensor has failed").value is None
    True

    :param value: a value that matches the route's schema
    :param key: the key of the event, such as a tag or a topic
    :param time: when the device measured the value. The default is now
    :param id: identifies the reading, together with its key and its time. Another value replaces it, and a
        repeat of any earlier value is dropped. Without a time, another value is a new reading
    :param quality: `uncertain` and `bad` describe a tag, and go to the quality route. `refused` marks an
        unusable message, which goes to the route for rejected records
    :param reason: why the quality is not `good`
    :param raw: the original message, which is preserved if the reading is rejected
    :param traceparent, tracestate: the W3C trace context that the event continues. An invalid one is ignored
    :param partition: names a sequence of readings that are in the order of their times, such as a Kafka
        partition. Each has a watermark of its own. By default, each key has one
    :param position: the file or partition that has its message, and the offset there. By that, or else by
        `id`, a node that was restored or replaced recognizes the readings that are already stored. Set
        it only if the source resumes exactly at `Setup.offset`, or else reports what is `missing`
    :param follows_loss: with a quality of `bad`, whether values of its key were lost. That is a gap
    :param kind: a `change` is new. A `snapshot` is the current value, which a peer sends when a connection
        begins: it becomes an event only if its key had another value before, or if it has a new `id`.
        `history` was measured earlier and is sent now, also after later readings
    """

    value: Any = None
    key: str | None = None
    time: Instant | None = None
    id: str | int | None = None
    quality: Literal["good", "uncertain", "bad", "refused"] = "good"
    reason: str = ""
    raw: bytes | None = None
    traceparent: str | None = None
    tracestate: str | None = None
    partition: str | None = None
    position: tuple[str, int] | None = None
    follows_loss: bool = False
    kind: Literal["change", "snapshot", "history"] = "change"


@dataclass(frozen=True, slots=True)
class Readings:
    """The result of one `Source.read` call.

    >>> from meshfold.connectors import Reading, Readings
    >>> Readings([Reading(21.5, key="north")], offset=b"1").offset
    b'1'

    :param items: the readings, in the order in which they are published
    :param offset: the source offset, which is committed with the readings and passed to the next
        `Source.open`. None keeps the previous offset
    :param missing: why earlier readings may be missing, if the source knows. It is reported as a gap
    """

    items: Sequence[Reading]
    offset: bytes | None = None
    missing: str = ""


class WriteOutcomes:
    """What a sink knows about the single events of its running `write`. It is `Setup.outcomes`.

    However the write ends, the node passes none of these events again. The others are written if `write`
    returns, and are retried if it fails. A sink whose peer stores the offset writes all events or none, and
    records nothing here.
    """

    def __init__(self) -> None:
        #: by the identity of an event: the event, and why it was rejected
        self._known: dict[int, tuple[Event[Any], str | None]] = {}

    def written(self, event: Event[Any]) -> None:
        """Record that the peer has acknowledged an event."""
        self._known[id(event)] = event, None

    def rejected(self, event: Event[Any], reason: str) -> None:
        """Record that an event can never be written. It becomes a dead letter."""
        self._known[id(event)] = event, reason

    def encode[T](
        self, events: Sequence[Event[Any]], encode: Callable[[Event[Any]], T]
    ) -> list[tuple[Event[Any], T]]:
        """Return each event with its message, and record those for which `encode` raises `Rejected`."""
        encoded: list[tuple[Event[Any], T]] = []
        for event in events:
            try:
                encoded.append((event, encode(event)))
            except Rejected as error:
                self.rejected(event, error.what)
        return encoded

    def raise_if_rejected(self, events: Sequence[Event[Any]]) -> None:
        """Raise `Rejected` if one of the events was rejected. Call it at the end of `write`."""
        for event in events:
            if (known := self._known.get(id(event))) is not None and known[1] is not None:
                raise Rejected(known[1])

    def take(self) -> dict[int, str | None]:
        """Return the reason for each rejection, or None for a written event, by `id(event)`. Forget all."""
        known, self._known = self._known, {}
        return {identity: reason for identity, (_, reason) in known.copy().items()}


async def _discard(offset: bytes) -> None:
    pass


@dataclass(frozen=True, slots=True)
class Setup:
    """The context that a node passes to a connector when it opens it."""

    #: the name of the source or sink
    name: str
    #: a stable identifier to use as a client id or consumer group. It includes the mesh, and is the same in
    #: every run and, with failover, on every node
    client: str
    route: Route[Any]
    #: for a source: the last committed offset
    offset: bytes | None = None
    #: True for `meshfold network probe`. The source must leave no session,
    #: offset or acknowledgement at its peer
    is_probe: bool = False
    #: the connector's counters, to which it may add its own. They outlast the connection
    counters: Counter[str] = field(default_factory=Counter[str])
    #: the connector's problems. `meshfold status` shows each one, without the revealed secrets, until the
    #: connector clears it or is stopped
    problems: Problems = field(default_factory=lambda: Problems("connector", log=False))
    #: set by a probe. A source that decodes messages calls it with the topic, the payload and the readings of
    #: each, and with the reason if there are no readings
    on_message: Callable[[str, bytes | None, Sequence[Reading], str], None] | None = None
    #: limits the memory for each message. A source charges it for all that it decompresses or builds from one
    budget: MessageBudget = field(default_factory=MessageBudget, repr=False, compare=False)
    #: for a source: whether other nodes may have read further than `offset`
    has_failover: bool = False
    #: for `Source.open`: commits an offset without readings, before a step that changes the peer's state
    save_offset: Callable[[bytes], Awaitable[None]] = field(default=_discard, repr=False, compare=False)
    #: the newest format that the mesh allows for an offset
    format_level: int = NEWEST_LEVEL
    #: see `is_replaced`: the identities by name, and the names for which it has returned True
    identities: dict[str, str] = field(default_factory=dict[str, str])
    replaced: list[str] = field(default_factory=list[str])
    #: for a sink: where `write` records the outcomes of single events
    outcomes: WriteOutcomes = field(default_factory=WriteOutcomes, repr=False, compare=False)
    _secrets: set[str] = field(default_factory=set[str], repr=False)

    def is_replaced(self, name: str, identity: str) -> bool:
        """Return whether `offset` refers to something else that had this name. Call it in `Source.open`.

        The source must then read it from its start. The node records a gap, and saves the identity with the
        next offset.

        :param name: what the source reads, such as `the topic orders`
        :param identity: what distinguishes it from a predecessor, such as an id or its time of creation
        """
        is_other = self.identities.get(name, identity) != identity
        self.identities[name] = identity
        if is_other:
            self.replaced.append(name)
        return is_other

    def reveal(self, secret: Secret) -> str:
        """Return the value of a secret, and register it for redaction from error messages.

        If the secret is a function, its exceptions propagate.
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
        """Return a string without the secrets that were revealed."""
        for secret in sorted(self._secrets, key=len, reverse=True):
            text = text.replace(secret, "REDACTED")
        return text


def _is_bare_timeout(error: BaseException) -> bool:
    return isinstance(error, TimeoutError) and not str(error)


@runtime_checkable
class Source(Protocol):
    """Reads from an external system into a route. Pass one to `Node.source`.

    The node calls `open`, and then alternates between `read` and `ack`. After any error or timeout, it calls
    `close` and reopens the source after a backoff, indefinitely. All calls run in the node's event loop, so
    they must not block.

    The node reports its clock for a source only while that has read all that there is. A source can state
    this with an attribute `holds_readings`, which is true while it knows of readings that `read` has not
    returned yet. Otherwise a backlog ends with a current reading, or when `read` waits for three seconds.

    An attribute `id_scope` says what identifies a reading besides its key and `id`: its `time`, which is the
    default; its `value`, if the times are not those of the device; or nothing more, for a `record`.

    A source lists the values of `Reading.kind` that it returns besides `change` in an attribute `kinds`. With
    `history`, the results of an origin wait after its snapshot until no history has arrived for 15 seconds.

    With a true attribute `is_table`, each `read` returns all rows of a table, with their keys, and optionally
    the times from which they are valid. The node publishes what differs from the route.
    """

    @property
    def replays(self) -> bool:
        """Whether the external system retains readings while the source is offline.

        If it does not, an outage is reported as bad quality.
        """
        ...

    async def open(self, setup: Setup) -> None:
        """Connect, and resume after `setup.offset`."""
        ...

    async def read(self) -> Readings:
        """Wait for readings and return those that are available, up to a few thousand.

        Raise an exception if the connection is lost.
        """
        ...

    async def ack(self) -> None:
        """Acknowledge the last `read`. Its readings are on this node's disk or were dropped as duplicates."""
        ...

    async def close(self) -> None:
        """Disconnect. This is also called after an `open` that failed or was cancelled."""
        ...


@runtime_checkable
class CollectsReadings(Protocol):
    """A source that knows how long its readings can wait. A steady one is committed once a second.

    The node reads from other sources again after 50 ms, because their peer may wait for `ack`.
    If one `read` may not return all that has accumulated, set an attribute `has_backlog` while more is left.

    >>> from meshfold.connectors import CollectsReadings, MqttSource
    >>> isinstance(MqttSource("mqtt://broker.local", topics=["plant/#"]), CollectsReadings)
    True
    """

    async def collect(self, seconds: float) -> None:
        """Let readings accumulate for the next `read`, for at most this long. It is called after `ack`.

        Return earlier if the peer would be slowed down or lose readings, or if no more can arrive in time.
        Leave errors to `read`, unless no reading is lost with the connection.
        """
        ...


@runtime_checkable
class StampsReadings(Protocol):
    """A source that gives its readings the time of this node's clock, when it receives them.

    Their maximum age is then zero, so the last windows close while the source is quiet. That also holds for
    a source whose readings have no time, which does not need this protocol.
    """

    @property
    def stamps_readings(self) -> bool:
        """Whether the times of all readings so far are from this node's clock."""
        ...

    @property
    def holds_readings(self) -> bool:
        """Whether it has readings with a time that `read` has not returned yet. Read only while open."""
        ...


@runtime_checkable
class TakesSetpoints(Protocol):
    """A source whose device accepts writes."""

    async def write(self, key: str, value: Any) -> Any:
        """Write a value to a tag, at most once, and return the tag's resulting value.

        A `read` may be pending at the same time.

        :raises Rejected: if nothing was written. After any other error, the outcome is unknown
        """
        ...


@runtime_checkable
class Sink(Protocol):
    """Writes the events of a route to an external system. Pass one to `Node.sink`.

    The node calls `open`, and then `write` for one batch at a time. After a timeout or any error other than
    `Rejected`, it calls `close` and reopens the sink after a backoff, indefinitely. All calls run in the
    node's event loop, so they must not block.

    A sink gets only final results, unless it has an attribute `provisional` that is true. It must then
    replace each provisional event with the next event that has the same route, device and `result_id`.

    A sink gets corrections if it has an attribute `corrections` that is true, or if `Node.sink` asks for
    them. An event with `replaces` then takes the place of the earlier versions of that id, which the sink may
    never have had, and one that is `withdrawn` removes them. No version follows a newer one. Set the
    attribute to None if the sink can pass corrections on, but only its user knows whether they are wanted.
    A rewind then also sends it the withdrawals.

    If its attribute `is_atomic` is true, a withdrawn result is in one write with those that take its place,
    even if that exceeds `batch`.

    A sink can have an attribute `is_disconnected`, which is true if its peer has closed the idle connection.
    The node then reopens it before the next write, which is no failure.
    """

    async def open(self, setup: Setup) -> bytes | None:
        """Connect, and return the offset that the external system stored with its last events.

        The node resumes after that offset. Return empty bytes if the system has no events yet, and None if it
        does not store offsets. With None, the node uses its own offset, and events may be delivered twice
        after a failure.
        """
        ...

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        """Write a batch, and return once the external system has stored it durably.

        Storing the offset in the same transaction makes the write exactly-once. With failover, a node that
        has lost its lease may still make a call, so fail if the stored offset differs from the last one that
        you saw. A large offset usually begins with the one before it, so it is enough to append the rest.

        If the peer responds for each event, record that in `Setup.outcomes`.

        :raises Rejected: if an event can never be written. Unless the outcomes name it, the node bisects the
            other events and retries, and dead-letters each event that is rejected on its own
        :raises ConfigError: if the external system would reject every event, for example because of the
            layout of a table. The sink waits, whatever its retry policy, and creates no dead letter
        """
        ...

    async def close(self) -> None:
        """Disconnect. This is also called after an `open` that failed or was cancelled."""
        ...
