"""Implements `node.bridge.append`: atomic batches, and idempotent producers.

The name of a producer determines the `ProducerId` of its events, and the caller supplies their sequence
numbers. A retry therefore has the same event ids, also after a restart, and readers drop it like any other
duplicate. No writer needs state for this. The producers of a token belong to a producer group, so their
retries can go to another node. Readers would also drop other events with the same numbers, so a batch is
compared with those that the node remembers, and otherwise with the store. The voters keep each producer's
highest number, because readers remember it for longer than the store.

Readers deduplicate because a route has no leader that could, and JetStream's `Nats-Msg-Id` covers only a
window of time.
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, cast

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import (
    EncodeError,
    Fenced,
    MeshfoldError,
    QueueFull,
    TooLarge,
    TransportTimeout,
    WiringError,
)
from meshfold_core.graph import Graph
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route, max_age_ns
from meshfold_core.model.versions import publish_version
from meshfold_mesh.base.pending import raise_pending
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.base.producer_keys import run_key
from meshfold_mesh.consumers.checkpoints.outputs import BATCH_BYTES_MAX, Outputs
from meshfold_mesh.durable.entry import EntryHeader, ProducerId
from meshfold_mesh.durable.history.used_numbers import UsedNumbers
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.durable.writing.sealing_queue import with_meta
from meshfold_mesh.durable.writing.writer import RouteWriter
from meshfold_mesh.durable.writing.writer_clock import is_bounded
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.node.append_reporter import AppendReporter
from meshfold_mesh.node.saved_numbers import SavedNumbers
from meshfold_mesh.rpc.voter_client import TRANSIENT, VoterClient
from meshfold_mesh.telemetry.recorder import Recorder
from meshfold_native import Batch, format_level_of, restore, set_batch_origins, set_format_level

__all__ = ("ApiGroup", "Appender", "AppendingToken", "check_append", "is_of_token")


EVENTS_MAX: Final = 4096
SEQUENCE_MAX: Final = 2**53
#: The producers whose batches a node remembers, and the batches of each: the first and the newest ones.
PRODUCERS_MAX: Final = 4096
BATCHES_MAX: Final = 8
#: After this many seconds without a batch, a client may have restarted with numbers that another node has.
PAUSE_S: Final = 5.0
#: Seconds that a batch waits for the voters after the rules have changed, and until the next attempt.
REJOIN_S: Final = 1.0
RETRY_S: Final = 10.0


#: Joins the producer group in which a node writes for tokens, and returns its id.
type ApiGroup = Callable[[], Awaitable[bytes]]


def check_append(route: Route[Any], count: int, producer: str | None, sequence: int | None) -> None:
    """Validate the arguments of `node.bridge.append`."""
    if not route.has_history or route.placeholders or route.local:
        fix = 'use a route with retention="7d", without placeholders and without local=True, or use `publish`'
        raise WiringError(f"events cannot be appended to {route.text}", fix=fix, item=route.text)
    if (producer is None) != (sequence is None) or not (sequence is None or 1 <= sequence <= SEQUENCE_MAX):
        fix = "pass both `producer` and a `sequence` that starts at 1, or neither"
        raise WiringError(
            "the producer or its sequence number is missing or invalid", fix=fix, item="sequence"
        )
    if count > EVENTS_MAX:
        raise TooLarge(
            f"the batch has {count} events", fix=f"append at most {EVENTS_MAX} at a time", item=route.text
        )


class AppendingToken(NamedTuple):
    """The token for which a node appends."""

    name: str
    #: changes with the rules, and the producer group of this node may change with them
    version: str


@dataclass(slots=True)
class _Producer:
    """What this node remembers of a named producer on one route."""

    #: by the first and last sequence number of a batch
    digests: dict[tuple[int, int], bytes] = field(default_factory=dict[tuple[int, int], bytes])
    appended_s: float = 0.0
    #: its highest number, as the voters have last stated it
    saved: int = 0
    #: keeps its batches in order while one of them waits for the store
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def add(self, route: Route[Any], batch: Batch, envelopes: Sequence[Envelope], now_s: float) -> None:
        """Remember a batch. Raises `Fenced` if another one has some of its numbers."""
        digests = self.digests
        keys_and_times = [
            [envelope.get(name) for name in ("device", "key", "time")] for envelope in envelopes
        ]
        digest = hashlib.sha256(repr(keys_and_times).encode() + batch.payload).digest()
        numbers = batch.first_seq, batch.last_seq
        overlaps = any(first <= batch.last_seq and batch.first_seq <= last for first, last in digests)
        if overlaps and digests.get(numbers) != digest:
            raise _reused(route, batch.first_seq)
        digests[numbers] = digest
        if len(digests) > BATCHES_MAX:
            del digests[sorted(digests)[1]]
        self.appended_s = now_s


@dataclass(slots=True)
class _Output:
    scope: Scope
    writer: RouteWriter
    used: UsedNumbers
    saved: SavedNumbers
    reporter: AppendReporter
    #: the producer group in which this node writes for tokens, as of an `AppendingToken.version`
    group: bytes = b""
    version: str = ""
    retry_at: float = 0.0

    def fits(self, route: Route[Any]) -> bool:
        known = self.writer.route
        return known is route or (
            known == route
            and known.secrecy == route.secrecy
            and known.max_age == route.max_age
            and ShareOptions.of(known) == ShareOptions.of(route)
        )


class Appender:
    """The outboxes of the routes to which a node appends."""

    def __init__(
        self, me: ThisNode, durable: DurableRoutes, voters: VoterClient, recorder: Recorder, scope: Scope
    ) -> None:
        self._me = me
        self._graph = me.graph
        self._voters = voters
        self._durable = durable
        self._recorder = recorder
        self._scope = scope
        self._outputs: dict[str, _Output] = {}
        self._opening = asyncio.Lock()
        #: the next sequence number of the batches without a producer, by their producer id and route
        self._sequences: dict[tuple[ProducerId, str], int] = {}
        self._producers: dict[tuple[ProducerId, str], _Producer] = {}

    async def append[T](
        self,
        route: Route[T],
        records: Sequence[tuple[T, Envelope]],
        producer: str | None,
        sequence: int | None,
        timeout_s: float,
        token: AppendingToken | None = None,
        *,
        is_origin: bool = True,
    ) -> list[Event[T]]:
        """See `node.bridge.append`."""
        is_origin = is_origin and any(envelope.get("time") is not None for _, envelope in records)
        self._durable.log.require_ownership(route)
        self._durable.log.secrecy.require(route)
        events: list[Event[T]] = []
        try:
            async with asyncio.timeout(timeout_s):
                group = b""
                if token is not None:
                    group = await self._group(route, token.version)
                    producer = None if producer is None else f"{token.name}/{producer}"
                writer = await self._writer(route, declares=not records)
                if records and producer is not None and sequence is not None:
                    writer, events = await self._add_named(
                        route, records, _id_of(producer, group), sequence, is_origin=is_origin
                    )
                elif records:
                    events = self._add_unnamed(writer, route, records, token, is_origin=is_origin)
                await self._wait_until_stored(writer)
                if events and producer is not None and (output := self._outputs.get(route.address)):
                    output.saved.record(
                        _id_of(producer, group).producer(self._graph.producer), events[-1].seq
                    )
        except TimeoutError:
            output = self._outputs.get(route.address)
            what = "the broker has not stored the events"
            if producer is not None and output is not None and output.used.is_scanning:
                what = "the voters or the broker have not responded, so this node could not check the"
                what += " sequence numbers"
            failure: MeshfoldError = TransportTimeout(
                f"{what} of {route.text} within {timeout_s:g} s",
                fix="" if producer is None else "retry with the same producer and sequence",
                subject=route.text,
                timeout_s=timeout_s,
            )
        except MeshfoldError as error:
            failure = error
        else:
            return events
        # Readers drop the retry of a named producer.
        if events and producer is None:
            raise_pending(failure)
        raise failure

    async def append_corrections(
        self,
        route: Route[Any],
        versions: Sequence[tuple[object, dict[str, Any]]],
        authorize: Callable[[ApiGroup], Awaitable[ProducerId]],
        timeout_s: float,
    ) -> list[Event[Any]]:
        """Store values or `WITHDRAWN` under the producer id that a function returns. See `Corrector`."""
        self._durable.log.secrecy.require(route)
        try:
            async with asyncio.timeout(timeout_s):
                producer_id = await authorize((await self._writer(route)).join_group)
                writer = await self._writer(route)
                key = producer_id, route.address
                records = [(value, cast("Envelope", envelope)) for value, envelope in versions]
                events, batch = self._encode(route, records, producer_id, self._sequences.get(key, 1))
                self._sequences[key] = batch.last_seq + 1
                writer.add_row(writer.seal(batch, EntryHeader(0, producer_id), route.schema.id))
                await self._wait_until_stored(writer)
        except TimeoutError:
            what = f"the broker has not stored the correction of {route.text} within {timeout_s:g} s"
            raise TransportTimeout(what, subject=route.text, timeout_s=timeout_s) from None
        return events

    async def _group(self, route: Route[Any], version: str) -> bytes:
        """Return the producer group in which this node writes for tokens."""
        output = await self._output(route)
        if not output.group:
            output.group = await output.writer.join_group()
            output.version = version
        elif output.version != version and (now := self._scope.loop.time()) >= output.retry_at:
            try:
                async with asyncio.timeout(REJOIN_S):
                    output.group = await output.writer.join_group()
                output.version = version
            except (*TRANSIENT, TimeoutError):
                # Readers get the events even if the node has left its group.
                output.retry_at = now + RETRY_S
        return output.group

    async def _output(self, route: Route[Any]) -> _Output:
        output = self._outputs.get(route.address)
        return output if output is not None and output.fits(route) else await self._open(route)

    async def _writer(self, route: Route[Any], *, declares: bool = False) -> RouteWriter:
        """Return a writer that can take a batch now.

        :param declares: whether to send the declaration even if the route has a writer
        """
        output = await (self._open(route) if declares else self._output(route))
        writer = output.writer
        await writer.outbox.until(lambda: writer.sender.started or writer.refusal or output.scope.closing)
        await poll_until(lambda: not writer.awaits_key)
        if output.scope.closing and not self._scope.closing:
            return await self._writer(route)
        if error := writer.refusal:
            raise error.with_traceback(None)
        if writer.outbox.is_full:
            raise QueueFull(f"the outbox of {route.text} is full", fix="try again later", route=route.text)
        return writer

    async def _open(self, route: Route[Any]) -> _Output:
        self._durable.log.declarations.appended.add(route.address)
        # A declaration that the voters reject must not replace a working writer.
        options = ShareOptions.of(route)
        await self._durable.log.declare(route, options.delivery, options.retention)
        async with self._opening:
            if (known := self._outputs.get(route.address)) is not None:
                if known.fits(route):
                    return known
                await self._outputs.pop(route.address).scope.close()
            scope = self._scope.child(route.text)
            try:
                # The name is part of that of the outbox on disk, so it must not change.
                outputs = Outputs(self._graph, self._durable, scope, "Node.append", [route], send_early=True)
                await outputs.open()
            except BaseException:
                await scope.close()
                raise
            used = UsedNumbers(route, self._durable.scanner, scope)
            saved = SavedNumbers(self._me, self._voters, route.addr, scope)
            writer = outputs.writers[route.address]
            reporter = AppendReporter(writer)
            scope.spawn("reporting progress", reporter.run())
            scope.defer(reporter.close)
            output = self._outputs[route.address] = _Output(scope, writer, used, saved, reporter)
            return output

    def _add_unnamed[T](
        self,
        writer: RouteWriter,
        route: Route[T],
        records: Sequence[tuple[T, Envelope]],
        token: AppendingToken | None,
        *,
        is_origin: bool,
    ) -> list[Event[T]]:
        name = "append" if token is None or not is_origin else f"append/{token.name}"
        producer_id = ProducerId.named(name, self._graph.incarnation)
        key = producer_id, route.address
        events, batch = self._encode(route, records, producer_id, self._sequences.get(key, 1))
        self._sequences[key] = batch.last_seq + 1
        self._stage(writer, route, producer_id, batch, is_origin=is_origin)
        return events

    async def _add_named[T](
        self,
        route: Route[T],
        records: Sequence[tuple[T, Envelope]],
        producer_id: ProducerId,
        sequence: int,
        *,
        is_origin: bool,
    ) -> tuple[RouteWriter, list[Event[T]]]:
        key = producer_id, route.address
        known = self._producers[key] = self._producers.pop(key, _Producer())
        if len(self._producers) > PRODUCERS_MAX:
            del self._producers[next(iter(self._producers))]
        async with known.lock:
            stored = await self._stored(route, producer_id, known, range(sequence, sequence + len(records)))
            writer = await self._writer(route)
            events, batch = self._encode(route, records, producer_id, sequence)
            envelopes = [envelope for _, envelope in records]
            for event, envelope in zip(events, envelopes, strict=True) if stored else ():
                if event.seq in stored and not _is_retry(event, envelope, earlier := stored[event.seq]):
                    raise _reused(route, event.seq, is_compared=earlier is not None)
            known.add(route, batch, envelopes, self._scope.loop.time())
            self._stage(writer, route, producer_id, batch, is_origin=is_origin)
        return writer, events

    async def _stored(
        self, route: Route[Any], producer_id: ProducerId, known: _Producer, numbers: range
    ) -> Mapping[int, Event[Any] | None]:
        """Return the result of `UsedNumbers.events` for a batch that this node does not remember."""
        if (numbers[0], numbers[-1]) in known.digests:
            return {}
        output = await self._output(route)
        producer = producer_id.producer(self._graph.producer)
        if not known.digests:
            # The outbox may have batches from before a restart.
            await self._wait_until_stored(output.writer)
            await output.used.update(0)
            known.saved = await output.saved.highest(producer)
        elif producer_id.group and self._scope.loop.time() - known.appended_s >= PAUSE_S:
            # A running client must outlast an outage of the voters.
            continues = numbers[0] == max(known.digests)[1] + 1
            await output.used.update(PAUSE_S, is_required=not continues)
            if not continues:
                known.saved = await output.saved.highest(producer)
        if producer_id.group:
            self._report_unreadable(route, output.used)
        run = run_key(producer, producer_id.incarnation)
        proven = max([known.saved, *(last for _, last in known.digests)])
        highest = max(proven, output.used.highest.get(run, 0))
        if highest < numbers[0]:
            return {}
        await self._wait_until_stored(output.writer)
        return await output.used.events(run, numbers, highest, proven)

    def _report_unreadable(self, route: Route[Any], used: UsedNumbers) -> None:
        subject = f"sequence numbers of {route.text}"
        if used.unreadable_ns:
            self._graph.problems.report(
                subject,
                f"it may not read the earlier events of {route.text}, so it cannot tell a retry from reused"
                " sequence numbers",
                fix="give its role `reads` and `reads_since` for the route, and restart it",
                severity="warning",
            )
        else:
            self._graph.problems.clear(subject)

    def _stage(
        self,
        writer: RouteWriter,
        route: Route[Any],
        producer_id: ProducerId,
        batch: Batch,
        *,
        is_origin: bool,
    ) -> None:
        if is_origin:
            bounded = is_bounded(max_age_ns(route.max_age))
            meta = set_batch_origins(
                batch.meta, "device", published_ns=SystemClock.wall_ns(), bounded=bounded
            )
            self._outputs[route.address].reporter.record_events(producer_id)
        else:
            # The caller waits for the broker, so the times are those of storing. As an origin, a caller
            # that never returns would delay results for days.
            meta = set_batch_origins(batch.meta, "none")
        writer.add_row(writer.seal(with_meta(batch, meta), EntryHeader(0, producer_id), route.schema.id))

    def _encode[T](
        self, route: Route[T], records: Sequence[tuple[T, Envelope]], producer_id: ProducerId, sequence: int
    ) -> tuple[list[Event[T]], Batch]:
        """Number and validate the events in a temporary graph, so that an error leaves nothing behind."""
        events: list[Event[T]] = []
        graph = Graph(
            producer=producer_id.producer(self._graph.producer), incarnation=producer_id.incarnation
        )
        set_format_level(graph, format_level_of(self._graph))
        with graph, self._recorder.including(graph, continues_traces=True):
            restore(graph, route, [], sequence)
            tap = graph.links.tap(route, capacity=EVENTS_MAX, own=True)
            try:
                events.extend(publish_version(graph, route, value, envelope) for value, envelope in records)
            except EncodeError as error:
                raise EncodeError(
                    f"event {len(events)}: {error.what}", fix=error.fix, **error.fields
                ) from None
            batch = tap.drain(EVENTS_MAX, BATCH_BYTES_MAX)
        if batch is None or batch.count < len(events) or len(batch.payload) > BATCH_BYTES_MAX:
            raise TooLarge("the batch has more than 60 MiB", fix="split it", item=route.text)
        return events, batch

    async def _wait_until_stored(self, writer: RouteWriter) -> None:
        outbox = writer.outbox
        row = outbox.last
        await outbox.until(lambda: outbox.sent >= row or writer.refusal)
        if outbox.sent < row and (error := writer.refusal):
            raise error.with_traceback(None)


def _is_retry(event: Event[Any], envelope: Envelope, stored: Event[Any] | None) -> bool:
    if stored is None or event.full_key != stored.full_key:
        return False
    if envelope.get("time") is not None and event.time != stored.time:
        return False
    # Another process may encode the members of a set or a dictionary in another order.
    return event.payload == stored.payload or (
        event.route.schema.kind == "json" and event.value == stored.value
    )


def _id_of(producer: str, group: bytes) -> ProducerId:
    digest = hashlib.sha256(b"MF1 producer\0" + producer.encode()).digest()
    return ProducerId(digest[:8], digest[8:16], group)


def is_of_token(producer_id: ProducerId, token: str, producer: str | None) -> bool:
    """Return whether a node has appended under an id for a token, with this `producer` or without any."""
    own = ProducerId.named(f"append/{token}") if producer is None else _id_of(f"{token}/{producer}", b"")
    return producer_id.seed == own.seed


def _reused(route: Route[Any], sequence: int, *, is_compared: bool = True) -> Fenced:
    events = "other events" if is_compared else "expired or unreadable events"
    return Fenced(
        f"this producer has already used the sequence number {sequence} for {events} of {route.text}",
        fix="advance it by the size of each batch, and use a new producer id when you restart at 1",
        name=route.text,
        token=sequence,
    )
