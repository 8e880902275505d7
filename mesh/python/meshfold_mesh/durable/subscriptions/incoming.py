"""`DurableReader`: the base of the bridges that read a route from the store into the graph."""

import asyncio
from abc import abstractmethod
from collections import Counter
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import DecodeError, MeshfoldError, SchemaMismatch, TaintExceeded, WiringError
from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.schema.codec import identity_of
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.durable.client.entry_reader import Lag
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.options import ReadOptions
from meshfold_mesh.durable.reading.log_reader import LogReader
from meshfold_mesh.durable.subscriptions.accounts import Accounts
from meshfold_mesh.durable.subscriptions.reader_queues import ReaderQueues
from meshfold_mesh.live.base import Subscriber
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.protocol.route_rows import FlowRow
from meshfold_native import forget_producer
from meshfold_security.stamps import stamp_ms

__all__ = ("DurableReader",)

#: Seconds before a reader that was rejected retries.
REFUSED_S: Final = 2.0


class DurableReader(Subscriber):
    """Delivers batches to the graph as fast as the graph's readers grant credit.

    After a rejection, it resumes once the cause has been resolved.
    """

    def __init__(
        self,
        *,
        graph: Graph,
        clock: HybridClock,
        refusals: Refusals,
        scope: Scope,
        log: DurableLog,
        route: Route[Any],
        options: ReadOptions,
    ) -> None:
        super().__init__(route, scope)
        self._graph = graph
        self._clock = clock
        self._refusals = refusals
        self._log = log
        self.options = options
        self._log_reader: LogReader | None = None
        self._credit = asyncio.Event()
        self._queues = ReaderQueues(graph, route)
        self._intake = Intake(route, refusals)
        self._accounts = Accounts(route, clock.mono_ns(), partial(forget_producer, graph, route))
        self._delivered = self._frames = 0
        #: When the batch in the inlet was encrypted, or 0 if that is unknown.
        self._sealed_ms = 0
        self._dropped: Counter[str] = Counter()
        self.rate = self._accounts.rate
        self._deliver_to(route)

    def _deliver_to(self, route: Route[Any]) -> None:
        self._inlet = self._graph.links.inlet(route, name="bridge")
        # Only the node's loop delivers, so that the queues keep all events.
        self._inlet.on_room = self._on_credit
        self._queues.route = route

    def start(self) -> None:
        """Begin to read."""
        self._scope.defer(self._close)
        self._scope.spawn_threadsafe("reading", self._run)

    @abstractmethod
    async def _read(self) -> None:
        """Read until cancelled. It is called again after an error."""

    async def _run(self) -> None:
        while True:
            try:
                await self._read()
            except MeshfoldError as error:
                self._fail(error)
                self._scope.report("reading", f"{self.route.text} is not read: {error}")
                if isinstance(error, SchemaMismatch | WiringError):
                    return
                await asyncio.sleep(REFUSED_S)

    def _working(self) -> None:
        if self._state != "ready":
            self._recover()
            self._scope.clear("reading")

    async def _open(self, log_reader: LogReader) -> None:
        """Get a consumer.

        :raises WiringError: if the route's delivery guarantee is insufficient for this reader
        """
        await log_reader.entries.open()
        self._check_delivery(log_reader)

    def _check_delivery(self, log_reader: LogReader) -> None:
        state = log_reader.entries.following.routes.get(self.route.address)
        if state is not None and state.delivery == "latest" != self.options.delivery:
            raise WiringError(
                f"{self.route.text} keeps only its latest values",
                fix="declare it with latest=True instead of retention=",
                item=self.route.text,
            )

    def _on_credit(self) -> None:
        self._scope.call_soon_threadsafe(self._credit.set)

    def _drop(self, batch: Batch, reason: str, count: int) -> None:
        """Count events of a batch's incarnation as dropped. A negative count takes that back."""
        self._dropped[reason] += self._accounts.of(batch).drop(reason, count)

    def _delivering(self, batch: Batch, *, keep: bool = True) -> AbstractAsyncContextManager[None]:
        """Return the block in which a batch is pushed. See `ReaderQueues.delivering`."""
        return self._queues.delivering(keep=keep)

    async def _deliver(self, batch: Batch, skip: int = 0, *, keep: bool = True) -> None:
        """Push a batch without its first `skip` events. Wait until the graph has processed all.

        A batch that is malformed, or whose schema or taints the route does not accept, counts as dropped.

        :param keep: see `ReaderQueues.delivering`
        :raises SchemaMismatch: if this program has to be changed to read the route
        """
        try:
            await self._push(batch, skip, keep=keep)
        except SchemaMismatch as error:
            if await self._needs_other_program(batch):
                raise
            self._refusals.reject_values(batch.sender, batch.route.text, error.what)
            self._drop(batch, "schema", batch.count - skip)
        except (DecodeError, TaintExceeded) as error:
            self._refusals.reject("batch" if isinstance(error, DecodeError) else "limit", self.route.text)
            self._drop(batch, "link_loss", batch.count - skip)

    async def _needs_other_program(self, batch: Batch) -> bool:
        """Return whether a batch is unreadable because of the route's declaration, and not of its writer.

        One of the routes that match a placeholder must not stop the others.
        """
        if self.route.placeholders or self._log_reader is None:
            return False
        address = batch.route.addr
        state = self._log_reader.route_states.get(address.text)
        if state is not None and identity_of(state.schema) == batch.schema_id:
            return address.site is not None or self._log.writers.owns(address, batch.sender)
        while True:
            try:
                return await self._log.awaits_newer_program(batch)
            except MeshfoldError as error:
                if not error.retryable:
                    return False
                await asyncio.sleep(REFUSED_S)

    async def _push(self, batch: Batch, skip: int, *, keep: bool) -> None:
        graph = self._graph
        ids = (batch.producer, batch.incarnation)
        if ids == (graph.producer, graph.incarnation):
            # The graph got them when this node published them.
            return
        account = self._accounts.of(batch)
        before_seq = batch.first_seq + skip - 1
        is_match = bool(self.route.addr.placeholders)
        if is_match:
            # The graph passes the events on to the route with placeholders.
            self._deliver_to(batch.route)
        if is_match or account.last_seq != before_seq:
            # The offset decides what is new, not the inlet.
            forget_producer(graph, self._queues.route, *ids)
            self._inlet.expect(*ids, before_seq)
        async with self._delivering(batch, keep=keep):
            taken = self._intake.push(self._inlet, batch)
            account.last_seq = taken.last_seq
            count = account.pending = taken.delivered + taken.held
            account.offered += count
            if (invalid := batch.count - skip - count) > 0:
                self._drop(batch, "schema", invalid)
            self._delivered += count
            self._frames += 1
            self._sealed_ms = stamp_ms(batch.hlc)
        if self.options.delivery != "latest":
            self._working()
        while taken.held and self._inlet.held:
            await self._credit.wait()
            self._credit.clear()
            async with self._delivering(batch, keep=keep):
                self._inlet.resume()
        if is_match:
            forget_producer(graph, batch.route, *ids)
        account.delivered = account.delivered + count
        account.pending = 0
        self.rate.record(self._clock.mono_ns(), count, None)

    def latest(self) -> Event[Any] | None:
        """The newest event of the route in this graph."""
        return self._graph.latest(self.route)

    def producer_ended(self, tag: bytes, incarnation: bytes, *, clean: bool) -> None:
        """Record that an incarnation of a producer has ended.

        This node learns that only if it gets the producer's heartbeats.
        """
        self._accounts.ended(tag, incarnation, clean=clean)

    def flow(self, reader: str) -> list[FlowRow]:
        """The accounting of the last incarnations, as far as this reader has come."""
        rows = self._accounts.rows(reader, self._clock.mono_ns(), self._lag(), unseen=self._unseen())
        return [row for row in rows if row.producer or row.offered or self._state != "closed"]

    def _lag(self) -> Lag:
        """Return the lag, including the events that wait in the inlet.

        The log reader does not know about those events, which may span many entries.
        """
        if self._log_reader is None or self._state == "closed":
            return Lag()
        lag = self._log_reader.lag()
        if not (self._inlet.held and self._sealed_ms):
            return lag
        held_s = round((self._clock.now_ms() - self._sealed_ms) / 1e3, 1)
        return lag._replace(lag_s=max(lag.lag_s, held_s))

    def _unseen(self) -> int:
        """The expired events of this run whose producer is not known."""
        return 0 if self._log_reader is None else self._log_reader.missing.unseen(self.route)

    @property
    def counters(self) -> dict[str, Any]:
        """The counters of this reader.

        The keys are `frames`; the events that were `delivered`, `dropped` (by reason), skipped as
        `duplicates`, or are `held` for credit; and `caught_up`.
        """
        log_reader = self._log_reader
        held = self._inlet.held
        return {
            "frames": self._frames,
            "delivered": self._delivered - held,
            "dropped": dict(
                self._dropped
                + Counter(
                    epoch_unknown=log_reader.deduplicator.unreadable if log_reader else 0,
                    expired=self._unseen(),
                )
            ),
            "duplicates": log_reader.deduplicator.duplicates if log_reader else 0,
            "held": held,
            "caught_up": log_reader is not None and log_reader.caught_up and not held,
        }

    async def _close(self) -> None:
        self._become_closed()
        if self._log_reader is not None:
            await self._log_reader.close()
