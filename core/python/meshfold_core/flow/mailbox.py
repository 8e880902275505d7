"""Mailboxes: bounded in-process queues with leases, acknowledgements and redelivery."""

import contextlib
import hashlib
import itertools
import json
import time
import weakref
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass, field
from os import PathLike
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, Literal, Self, Unpack, get_args

from meshfold_core.concurrency.closing import Closing
from meshfold_core.concurrency.iteration import Wake
from meshfold_core.durations import Duration, fields_to_seconds, to_seconds
from meshfold_core.errors import LeaseExpired, WiringError
from meshfold_core.flow.credit import credit_of_edges
from meshfold_core.flow.notes import FlowNote, notes_of
from meshfold_core.kernel.edge import Edge, counters_of
from meshfold_core.model.address import escape_token
from meshfold_core.model.arguments import check_capacity, check_choice
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry, plain_retry
from meshfold_core.model.policy import FlowPolicy, OverflowRule, overflow_rule
from meshfold_core.model.registry import Overflow
from meshfold_core.model.route import Route, route
from meshfold_core.schema import Schema
from meshfold_core.text import encodable
from meshfold_native import EdgeCounters, MailboxBase, attach_mailbox, detach, set_note

if TYPE_CHECKING:
    from meshfold_core.model.envelope import Envelope
    from meshfold_core.stores.log import EventLog
    from meshfold_native import GraphBase

__all__ = (
    "Consumer",
    "Delivery",
    "GroupSnapshot",
    "Mailbox",
    "MailboxConfig",
    "MailboxNote",
    "MailboxSink",
    "MailboxSnapshot",
    "install_mailbox",
    "installed_mailboxes",
    "mailbox_note",
    "remove_mailbox",
    "snapshot_of",
)

DeliveryMode = Literal["mpsc_serial", "mpmc_unique", "mpmc_replicated", "key_affine"]
OrderingPolicy = Literal[
    "fifo",
    "priority_stable",
    "weighted_fair",
    "round_robin_by_producer",
    "keyed_fifo",
    "latest_only",
    "unordered",
]
#: Names up to this many characters always fit into an address token, even if every character is escaped.
_NAME_MAX: Final = 16
#: Size of a spill file. Small files free disk space soon after their entries were read.
_SPILL_BYTES: Final = 1024 * 1024


_NO_BACKOFF = Retry(4, backoff=0.0)


@dataclass(frozen=True, slots=True)
class MailboxConfig:
    """The settings of a mailbox. `Graph.mailbox` describes each of them.

    :raises WiringError: if a setting is unknown or conflicts with the others
    """

    capacity: int = 128
    delivery_mode: DeliveryMode = "mpsc_serial"
    ordering_policy: OrderingPolicy = "fifo"
    overflow_policy: OverflowRule = Overflow.BLOCK
    max_bytes: int | None = None
    ttl: Duration | None = None
    lease: Duration = 30.0
    retry: Retry | None = None
    block_timeout: Duration | None = None
    weights: Mapping[str, int] = field(default_factory=dict[str, int])
    spill: PathLike[str] | str | None = None

    def __post_init__(self) -> None:
        fields_to_seconds(self, "ttl", "lease", "block_timeout")
        check_choice("delivery_mode", self.delivery_mode, get_args(DeliveryMode))
        check_choice("ordering_policy", self.ordering_policy, get_args(OrderingPolicy))
        check_capacity(self.capacity, "mailbox")
        overflow_rule(self.overflow_policy)
        if self.retry is not None:
            plain_retry(self.retry)
        if self.spill is not None and self.overflow_policy != Overflow.BLOCK:
            raise WiringError(
                f"a mailbox with spill is never full, so the overflow policy {self.overflow_policy}"
                " has no effect",
                fix="omit overflow_policy or spill",
                item="spill",
            )

    def policy(self, *, pauses_by_key: bool = False) -> str:
        """Return the settings as JSON for the engine.

        :param pauses_by_key: whether an entry in backoff blocks only its own key, regardless of the ordering
        """
        retry = self.retry or _NO_BACKOFF
        # `latest_only` is a mailbox with one entry that newer events replace.
        latest = self.ordering_policy == "latest_only"
        return json.dumps(
            {
                "capacity": 1 if latest else self.capacity,
                "bytes_max": self.max_bytes if self.max_bytes is not None else (1 << 63) - 1,
                "mode": self.delivery_mode,
                "ordering": self.ordering_policy,
                "overflow": Overflow.LATEST if latest else self.overflow_policy,
                "spills": self.spill is not None,
                "ttl_ns": int(to_seconds(self.ttl or 0, "ttl") * 1e9),
                "lease_ns": int(to_seconds(self.lease, "lease") * 1e9),
                "attempts_max": retry.times + 1,
                "backoff_ns": int(to_seconds(retry.backoff, "backoff") * 1e9),
                "backoff_factor": retry.factor,
                "backoff_max_ns": int(to_seconds(retry.backoff_max, "backoff_max") * 1e9),
                "pauses_by_key": pauses_by_key or self.ordering_policy == "unordered",
                "block_ns": int(to_seconds(self.block_timeout or 0, "block_timeout") * 1e9),
                "weights": dict(self.weights),
            }
        )


@dataclass(frozen=True, slots=True)
class GroupSnapshot:
    """The current state of a consumer group: its members, queued and leased entries, and counters."""

    name: str
    members: tuple[str, ...]
    waiting: int
    leased: int
    deliveries: int
    redeliveries: int
    acks: int
    nacks: int
    dead_letters: int


@dataclass(frozen=True, slots=True)
class MailboxSnapshot:
    """The current state of a mailbox.

    `credit` is the number of further entries it accepts. `oldest_age` is in seconds.
    `producers` counts entries by (producer, incarnation).
    """

    name: str
    config: MailboxConfig
    depth: int
    payload_bytes: int
    credit: int
    largest_depth: int
    oldest_age: float
    spilled: int
    blocked: int
    blocked_writes: int
    rejected: int
    counters: EdgeCounters
    groups: tuple[GroupSnapshot, ...]
    producers: dict[tuple[bytes, bytes], int]


class Delivery[T]:
    """A mailbox entry that is leased to one consumer.

    Use it as a context manager. Leaving the block normally acknowledges the entry, and an exception returns
    it for redelivery.
    """

    def __init__(self, base: MailboxBase, event: Event[T], ticket: int, attempt: int, deadline: int) -> None:
        self._base = base
        self.event = event
        #: identifies this delivery
        self.ticket = ticket
        #: number of this attempt, from 1
        self.attempt = attempt
        #: when the lease expires, in ns of the graph's clock
        self.deadline = deadline

    @property
    def value(self) -> T:
        """The value of the event."""
        return self.event.value

    def ack(self) -> None:
        """Acknowledge the entry. Its group does not receive it again. Idempotent.

        :raises LeaseExpired: if the lease has expired. `current` is the ticket of the current lease, or None
        """
        self._settled(*self._base.ack(self.ticket))

    def nack(self, *, retryable: bool = True, reason: str = "") -> None:
        """Return the entry for redelivery, after the backoff and before later entries. Idempotent.

        :param retryable: False sends the entry to the dead-letter route immediately
        :param reason: the reason that the dead-letter route shows
        :raises LeaseExpired: if the lease has expired
        """
        self._settled(*self._base.nack(self.ticket, retryable, encodable(reason) or "given back"))

    def _settled(self, how: str, current: int | None) -> None:
        if how == "done":
            return
        raise LeaseExpired(
            f"the lease of attempt {self.attempt} on {self.event.id} has expired",
            fix="acknowledge earlier, or use a longer lease",
            event=self.event.id,
            ticket=self.ticket,
            current=current,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self.ack()
        else:
            with contextlib.suppress(LeaseExpired):
                self.nack(reason=f"{type(error).__name__}: {error}")


class Consumer[T](Closing):
    """A member of a consumer group. Created by `Mailbox.consumer`.

    Closing it returns its unacknowledged entries to the mailbox and ends its loops.
    """

    def __init__(self, mailbox: Mailbox[T], base: MailboxBase, group: str, member: str) -> None:
        self._mailbox = mailbox
        self._base = base
        self.group = group
        self.member = member
        self._closed = False
        base.join(group, member)

    def receive_nowait(self) -> Delivery[T] | None:
        """Lease the next entry to this consumer and return it. None if no entry is available.

        :raises WiringError: if the mailbox or the consumer is closed
        """
        if self._closed:
            raise WiringError("this consumer was closed", fix="create a new consumer", item=self.member)
        leased = self._base.receive(self.group, self.member)
        return None if leased is None else Delivery(self._base, *leased)

    def receive(self, timeout: Duration | None = None) -> Delivery[T] | None:
        """Lease the next entry to this consumer, and wait for one if necessary.

        Returns None after `timeout` seconds without an entry.

        :param timeout: seconds. None waits indefinitely
        :raises WiringError: if the mailbox or the consumer is closed
        :raises KeyboardInterrupt: if the wait is interrupted; no entry was leased
        """
        timeout = None if timeout is None else to_seconds(timeout, "timeout")
        end = None if timeout is None else time.monotonic() + timeout
        while True:
            # Read before `receive_nowait`, so that an entry that arrives after it ends the wait.
            seen = self._base.changes
            delivery = self.receive_nowait()
            left = None if end is None else end - time.monotonic()
            if delivery is not None or (left is not None and left <= 0):
                return delivery
            self._base.wait(seen, left)

    async def areceive(self) -> Delivery[T]:
        """Lease the next entry, and wait for one without blocking the event loop.

        If the call is cancelled, no entry was leased.

        :raises WiringError: if the mailbox or the consumer is closed
        """
        return await self._mailbox.ready.until(self.receive_nowait)

    def __iter__(self) -> Iterator[Delivery[T]]:
        """Iterate over the entries that are available now."""
        while (delivery := self.receive_nowait()) is not None:
            yield delivery

    async def aclose(self) -> None:
        """Call `close`. For `contextlib.aclosing`."""
        self.close()

    def __aiter__(self) -> AsyncIterator[Delivery[T]]:
        return self

    async def __anext__(self) -> Delivery[T]:
        try:
            return await self.areceive()
        except WiringError:
            if self._closed:
                raise StopAsyncIteration from None
            raise

    def close(self) -> None:
        """Leave the group and return unacknowledged entries. Idempotent."""
        self._closed = True
        self._base.leave(self.group, self.member)
        self._mailbox.ready()


class Mailbox[T](Edge):
    """A bounded queue whose consumers acknowledge entries. Created by `Graph.mailbox`.

    Publish with `publish` or on the route `ingress`. Read with a `consumer`, or `connect` the mailbox to a
    route. Entries that exhaust their retries go to `dead_letter_route`, with the reason in the event's
    `operator` field.
    """

    _numbers: Final = itertools.count(1)

    def __init__(
        self,
        graph: GraphBase,
        name: str,
        config: MailboxConfig,
        schema: Schema[T],
        *,
        ingress: Route[T] | None = None,
        dead_letter_route: Route[T] | None = None,
        flow: FlowPolicy | None = None,
    ) -> None:
        self.name = name
        self.config = config
        #: events published on this route enter the mailbox
        self.ingress: Route[T] = ingress or _internal(name, "ingress", schema)
        #: receives the entries that no consumer could process
        self.dead_letter_route: Route[T] = dead_letter_route or _internal(name, "dead_letters", schema)
        #: called when an entry may be available
        self.ready = Wake()
        self._spill: EventLog[T] | None = None
        if config.spill is not None:
            from meshfold_core.stores import log

            self._spill = log.EventLog(config.spill, self.ingress, segment_bytes=_SPILL_BYTES)
        self._base = attach_mailbox(
            graph, self.ingress, name, config.policy(), self.dead_letter_route, self.ready, self._spill
        )
        super().__init__(graph, self._base.edge, sink=dead_letter_route)
        #: False after the mailbox was closed
        self.open = True
        #: the connected routes, by the name of their member
        self.sinks: dict[str, Route[T]] = {}
        self.flow = flow or self.policy()

    def policy(self) -> FlowPolicy:
        """Return the flow policy that this mailbox requires of its edges."""
        return FlowPolicy(mailbox=self.name, async_boundary="queued", overflow=self.config.overflow_policy)

    def publish(self, value: T, **envelope: Unpack[Envelope]) -> Event[T]:
        """Publish a value on the route `ingress` and return its event.

        :raises EncodeError: if the value does not match the schema; nothing was published
        :raises QueueFull: if the mailbox is full and rejects events, or the block timeout has passed; the
            event has no sequence number
        :raises WouldBlock: inside an observer, if the call would have to wait
        :raises TooLarge: if the payload alone exceeds `max_bytes`
        """
        return self._graph.publish(self.ingress, value, **envelope)

    def consumer(self, group: str | None = None, *, name: str | None = None) -> Consumer[T]:
        """Join a consumer group.

        >>> jobs = graph.mailbox("jobs", schema=Schema.str())
        >>> events = jobs.publish("bake"), jobs.publish("cool")
        >>> with jobs.consumer() as worker:
        ...     for job in worker:
        ...         with job:
        ...             print(job.value)
        bake
        cool

        :param group: the name of the group. By default, each consumer has its own group in `mpmc_replicated`
            mode, and otherwise joins the shared group `consumers`
        :param name: the name of the member. By default a name is generated
        :raises WiringError: if the delivery mode allows no further consumer,
            or the group has a member with this name
        """
        member = name or f"consumer-{next(self._numbers)}"
        if group is None:
            group = member if self.config.delivery_mode == "mpmc_replicated" else "consumers"
        return Consumer(self, self._base, group, member)

    def connect(self, sink: Route[T]) -> MailboxSink:
        """Publish each entry on a route. An entry is acknowledged when it was published there.

        :raises WiringError: if the delivery mode allows no further consumer
        """
        replicated = self.config.delivery_mode == "mpmc_replicated"
        member = self._base.connect(sink.address if replicated else "consumers", sink)
        self.sinks[member] = sink
        return MailboxSink(self._graph, self._base, self.sinks, member)

    def snapshot(self) -> MailboxSnapshot:
        """Return the current state of the mailbox.

        :raises WiringError: if it is closed
        """
        return snapshot_of(self._graph, self.name, self.config, self._base)

    def close(self) -> None:
        """Remove the mailbox.

        Waiting entries are counted as `closed`; entries on disk stay there. Idempotent.
        """
        self._base.keep()
        super().close()
        self.open = False
        if self._spill is not None:
            self._spill.close()


@dataclass(slots=True, kw_only=True)
class MailboxNote(FlowNote):
    """The settings and routes of an installed mailbox, stored with its edge."""

    name: str
    config: MailboxConfig
    ingress: Route[Any]
    dead_letter_route: Route[Any]
    sinks: dict[str, Route[Any]] = field(default_factory=dict[str, "Route[Any]"])
    #: the mailbox object, while the application refers to it
    mailbox: weakref.ref[Mailbox[Any]]

    def close(self) -> None:
        """Close the mailbox and its spill file."""
        mailbox = self.mailbox()
        if mailbox is not None:
            mailbox.close()


class MailboxSink(Edge):
    """The connection of a mailbox to a route. Closing it disconnects the route."""

    def __init__(
        self, graph: GraphBase, base: MailboxBase, sinks: dict[str, Route[Any]], member: str
    ) -> None:
        super().__init__(graph, base.edge, sink=sinks[member])
        self._base = base
        self._sinks = sinks
        self._member = member

    def close(self) -> None:
        """Disconnect. Idempotent."""
        self._base.disconnect(self._member)
        self._sinks.pop(self._member, None)


def install_mailbox[T](
    graph: GraphBase,
    name: str,
    config: MailboxConfig,
    schema: Schema[T],
    dead_letter_route: Route[T] | None,
) -> Mailbox[T]:
    """Install a mailbox; see `Graph.mailbox`."""
    if name in installed_mailboxes(graph):
        raise WiringError(f"a mailbox named {name} already exists", fix="use another name", item=name)
    box = Mailbox(graph, name, config, schema, dead_letter_route=dead_letter_route)
    note = MailboxNote(
        name=name,
        config=box.config,
        ingress=box.ingress,
        dead_letter_route=box.dead_letter_route,
        sinks=box.sinks,
        mailbox=weakref.ref(box),
    )
    set_note(graph, box.number, note)
    return box


def installed_mailboxes(graph: GraphBase) -> dict[str, tuple[int, MailboxNote]]:
    """Return the mailboxes of a graph by name, each with the number of its edge."""
    return {note.name: (number, note) for number, note in notes_of(graph, MailboxNote).items()}


def mailbox_note(graph: GraphBase, name: str) -> tuple[int, MailboxNote]:
    """Return the edge number and the note of a mailbox.

    :raises WiringError: if no mailbox has this name
    """
    installed = installed_mailboxes(graph).get(name)
    if installed is None:
        raise WiringError(f"no mailbox is named {name}", fix="create it with graph.mailbox", item=name)
    return installed


def remove_mailbox(graph: GraphBase, name: str) -> None:
    """Remove a mailbox; see `Flow.remove_mailbox`."""
    number, note = mailbox_note(graph, name)
    note.close()
    detach(graph, number)


def snapshot_of(
    graph: GraphBase, name: str, config: MailboxConfig, base: MailboxBase | None
) -> MailboxSnapshot:
    """Return the metrics of a mailbox.

    Raises `WiringError` if `base` is None, which means that the mailbox has been removed.
    """
    if base is None:
        raise WiringError(f"no mailbox is named {name}", fix="create it with graph.mailbox", item=name)
    metrics = base.metrics()
    credit = next(row for row in credit_of_edges(graph) if row.edge == base.edge)
    groups = tuple(
        GroupSnapshot(group, tuple(members), waiting, leased, *counts)
        for group, members, waiting, leased, counts in metrics["groups"]
    )
    return MailboxSnapshot(
        name=name,
        config=config,
        depth=metrics["depth"],
        payload_bytes=metrics["bytes"],
        credit=credit.available,
        largest_depth=metrics["largest_depth"],
        oldest_age=metrics["oldest_age_ns"] / 1e9,
        spilled=metrics["spilled"],
        blocked=credit.waiting,
        blocked_writes=credit.waits,
        rejected=credit.rejected,
        counters=counters_of(graph, base.edge),
        groups=groups,
        producers=metrics["producers"],
    )


def _internal(name: str, stream: str, schema: Schema[Any]) -> Route[Any]:
    # The name of a queued connection contains both routes, which may be too long for an address token.
    token = name
    if len(name) > _NAME_MAX:
        try:
            escape_token(name)
        except WiringError:
            token = f"long-{hashlib.sha256(name.encode(errors='surrogatepass')).hexdigest()[:32]}"
    return route("mailbox", token, stream, schema=schema, plane="state", layer="internal", variant="event")
