"""Sends what earlier runs of a node left in their outboxes, and refills a store that has lost those events.

`Node.publish` shares a route on first use, which may never happen in the next run. Routes that are declared
as durable are therefore recorded on disk, as is every route that a replica stores. The progress reports of
such a route continue, so that a node that has restarted holds no result back.

Invariants:
- A route is recorded before its first event is written.
- An outbox has one writer at a time. `OutboxRecovery` is that writer until the program shares the route or
  declares the consumer, and again after that consumer is closed.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import all_of, first_of, wait_for_event
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.route import Route, Secrecy
from meshfold_core.record_codec import Codec, EarlierShape
from meshfold_core.schema import Schema
from meshfold_mesh.base.files import write_private
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.disk.outbox import load_rows
from meshfold_mesh.durable.disk.sqlite import unavailable
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.durable.writing.indexer import Indexer
from meshfold_mesh.durable.writing.progress_reporter import ProgressReporter
from meshfold_mesh.durable.writing.writer import IDLE_S, RouteWriter
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.store import Retention

__all__ = ("OutboxRecovery",)

_PREFIX: Final = "shared/"
#: Stands for the list of all outboxes.
_ALL: Final = ""
#: Seconds before an outbox that was taken back is opened. Most consumers are closed because their node ends.
TAKE_BACK_S: Final = 1.0


class _SavedRoute(msgspec.Struct):
    address: str
    description: bytes
    secrecy: Secrecy
    delivery: str
    retention: Retention
    outbox_bytes: int
    #: the name of the outbox, if that is not the address
    output: str = ""
    local: bool = False
    lazy_bytes: int | None = None

    @property
    def name(self) -> str:
        return self.output or self.address

    def route(self) -> Route[Any]:
        schema = Schema.from_description(self.description)
        route = Route(Address.parse(self.address), schema, self.secrecy).with_options(
            lazy_bytes=self.lazy_bytes
        )
        return route.with_options(retention="forever", local=True) if self.local else route


class _RouteOfLevel3(msgspec.Struct):
    address: str
    description: bytes
    secrecy: Secrecy
    shreddable: bool
    delivery: str
    retention: Retention
    outbox_bytes: int
    output: str = ""
    local: bool = False


_ROUTE: Final = Codec("outbox.route", _SavedRoute, since=4, earlier=[EarlierShape(3, _RouteOfLevel3)])


class OutboxRecovery:
    """The recorded routes of one node."""

    def __init__(
        self, me: ThisNode, scope: Scope, log: DurableLog, committer: Committer, indexer: Indexer
    ) -> None:
        self._me = me
        self._scope = scope
        self._log = log
        self._committer = committer
        self._indexer = indexer
        #: by the name of the outbox: the routes that this run has shared, the scopes of those that are kept
        #: here, and those with unconfirmed rows
        self._shared: dict[str, _SavedRoute] = {}
        self._kept: dict[str, Scope] = {}
        self._unconfirmed: set[str] = set()
        #: by the name of the outbox: the current writer, and what ends the delay of one that was taken back
        self._writers: dict[str, RouteWriter] = {}
        self._delays: dict[str, asyncio.Event] = {}
        #: the outboxes that could not be read from the disk, or `_ALL`
        self._unreadable: set[str] = set()
        #: set when one of those, or an outbox, has changed
        self._changed = asyncio.Event()
        self._reporters: set[ProgressReporter] = set()
        #: the local routes by tag, as they were last declared
        self._local: dict[bytes, _SavedRoute] = {}
        #: held while the mark is written, which several routes may want at once
        self._marking = asyncio.Lock()

    def start(self) -> None:
        """Keep the events of all recorded routes in the store until they expire."""
        self._log.outboxes.is_loading = True
        self._scope.retrying(
            "earlier outboxes",
            partial(self._attempt, _ALL, self._load),
            problem="the outboxes of earlier runs cannot be loaded yet",
        )

    async def _attempt(self, name: str, step: Callable[[], Awaitable[None]]) -> None:
        self._unreadable.discard(name)
        try:
            await step()
        except MeshfoldError, OSError:
            self._unreadable.add(name)
            raise
        finally:
            self._changed.set()

    async def stop(self) -> None:
        """Write the last report of each route that this run has not shared."""
        await all_of([reporter.stop() for reporter in self._reporters])

    def local_route(self, tag: bytes) -> Route[Any] | None:
        """Return the local route with a tag, if this node has ever written it."""
        return self._local[tag].route() if tag in self._local else None

    async def _load(self) -> None:
        store = self._committer.store
        outboxes = self._log.outboxes
        routes = [_ROUTE.decode(value) for value in await store.scan(_PREFIX)]
        for saved_route in (saved_route for saved_route in routes if saved_route.delivery != "latest"):
            rows = outboxes.get(store, saved_route.name, Address.parse(saved_route.address))
            await load_rows(rows, saved_route.retention)
            outboxes.offer(rows)
        for saved_route in reversed(routes):
            if saved_route.local:
                self._local.setdefault(Address.parse(saved_route.address).tag, saved_route)
        for saved_route in routes:
            if saved_route.name not in self._shared and saved_route.name not in self._kept:
                self._start_maintaining(saved_route)
        outboxes.finish_loading()

    def _start_maintaining(self, saved_route: _SavedRoute) -> None:
        name = saved_route.name
        scope = self._kept[name] = self._scope.child(name)
        self._unconfirmed.add(name)
        scope.defer(partial(self._forget, name))
        scope.retrying("outbox", partial(self._attempt, name, partial(self._maintain, scope, saved_route)))

    def _stop_waiting_for(self, name: str) -> None:
        self._unconfirmed.discard(name)
        self._changed.set()

    def _forget(self, name: str) -> None:
        self._stop_waiting_for(name)
        self._unreadable.discard(name)
        self._writers.pop(name, None)
        self._delays.pop(name, None)

    async def _maintain(self, scope: Scope, saved_route: _SavedRoute) -> None:
        """Maintain the outbox of an earlier run.

        A writer declares its route, which the program may no longer use, so one runs only while the store is
        missing rows.
        """
        if (delay := self._delays.get(saved_route.name)) is not None:
            await wait_for_event(delay, TAKE_BACK_S)
        if not saved_route.output:
            async with scope.child("reporting") as reporting:
                await self._report_progress(reporting, self._writer(reporting, saved_route))
        has_rows = True
        while has_rows:
            sending = scope.child("sending")
            writer = self._writer(sending, saved_route)
            sending.defer(writer.save)
            try:
                has_rows = await self._refill_once(writer)
            finally:
                await sending.close()
        scope.close_soon()

    async def _report_progress(self, scope: Scope, writer: RouteWriter) -> None:
        """Send the rows and further reports of a route that has any, until it is purged or rejected."""
        reporter = ProgressReporter(self._me, self._committer, writer)
        await reporter.load()
        if not reporter.is_active:
            return
        outbox = writer.outbox
        sender = writer.sender
        await outbox.open()
        reporter.resume()
        self._reporters.add(reporter)
        scope.defer(partial(self._reporters.discard, reporter))
        scope.defer(writer.save)
        self._committer.add_output(writer)
        scope.defer(partial(self._committer.remove_output, writer))
        writer.must_match = outbox.declared is not None and outbox.declared.admits(writer.route)
        sender.is_resumed = sender.is_urgent = True
        writer.start()

        async def send() -> None:
            await outbox.until(lambda: outbox.confirmed >= outbox.last_batch)
            sender.is_urgent = False
            self._stop_waiting_for(outbox.rows.name)
            await outbox.until(lambda: sender.error is not None and not sender.error.retryable)

        await first_of(reporter.run(), send())

    async def _refill_once(self, writer: RouteWriter) -> bool:
        """Wait until the store lacks rows, and send them. Return False if all rows have expired instead."""
        outbox = writer.outbox
        name = outbox.rows.name
        await outbox.open()
        writer.must_match = outbox.declared is not None and outbox.declared.admits(writer.route)
        # The last reports of a consumer say what continues its work. Those of this node are only repeated.
        last = outbox.last_batch if name == writer.route.address else outbox.last
        while outbox.confirmed >= last and not await self._has_lost_data(writer):
            self._stop_waiting_for(name)
            await writer.clean_up()
            if not outbox.size_bytes:
                return False
            await asyncio.sleep(IDLE_S)
        self._unconfirmed.add(name)
        writer.sender.is_resumed = outbox.declared is not None or outbox.confirmed < outbox.last_batch
        writer.sender.is_urgent = True
        writer.start()
        await outbox.until(lambda: writer.sender.started and outbox.confirmed >= outbox.last)
        return True

    async def _has_lost_data(self, writer: RouteWriter) -> bool:
        """Return whether the voters have found a loss since the rows were confirmed,
        and the route was not purged.
        """
        declared = writer.outbox.declared
        # Without the voters, or without the permission to publish there, nothing could be refilled.
        if declared is None or not self._log.policy_sync.is_online:
            return False
        with contextlib.suppress(MeshfoldError):
            self._log.require_ownership(writer.route)
            stream = await self._log.watch.current(writer.route.address, declared.generation)
            if stream.generation != declared.generation:
                return await self._log.state(writer.route) is not None
        return False

    def _writer(self, scope: Scope, saved_route: _SavedRoute) -> RouteWriter:
        options = ShareOptions(saved_route.delivery, saved_route.retention, saved_route.outbox_bytes, None)
        writer = self._writers[saved_route.name] = RouteWriter(
            me=self._me,
            scope=scope,
            log=self._log,
            committer=self._committer,
            indexer=self._indexer,
            route=saved_route.route(),
            options=options,
            key=saved_route.name,
            send_early=False,
        )
        writer.outbox.on_change = self._changed.set
        return writer

    async def hand_over(self, route: Route[Any], options: ShareOptions, name: str) -> None:
        """Leave an outbox to a writer that opens it next.

        Record it, because the next run may not use it. It raises the errors of `LocalStore`.

        :param name: that of the outbox
        """
        saved_route = _SavedRoute(
            route.address,
            route.schema.description,
            route.secrecy,
            options.delivery,
            options.retention,
            options.outbox_bytes,
            "" if name == route.address else name,
            route.local,
            route.lazy_bytes,
        )
        self._shared[saved_route.name] = saved_route
        if route.local:
            self._local[route.addr.tag] = saved_route
        if (scope := self._kept.pop(saved_route.name, None)) is not None:
            await scope.close()
        if options.token is None:
            await self._save(saved_route)

    def take_back(self, name: str) -> None:
        """Send the rest of an outbox whose writer has ended. Do nothing if it was not handed over."""
        if (saved_route := self._shared.pop(name, None)) is not None and not self._scope.closing:
            self._delays[name] = asyncio.Event()
            self._start_maintaining(saved_route)

    async def _save(self, saved_route: _SavedRoute) -> None:
        store = self._committer.store
        key = _PREFIX + saved_route.name
        value = _ROUTE.encode(saved_route)
        if await store.get(key) != value:
            mark = self._me.store.restart_state.outboxes_path
            try:
                async with self._marking:
                    if not mark.exists():
                        await asyncio.to_thread(write_private, mark, b"")
            except OSError as error:
                raise unavailable(mark, error) from None
            await store.write((), {key: value})

    async def wait_until_sent(self) -> None:
        """Wait until the outboxes are open, and the broker has the rows of those that can be sent now."""
        outboxes = self._log.outboxes
        await self._until(lambda: not outboxes.is_loading or _ALL in self._unreadable)
        complete = {name for name in self._delays if outboxes.is_sent(name)}
        for name in self._delays.keys() - complete:
            self._delays[name].set()
        await self._until(lambda: not any(map(self._is_sending, self._unconfirmed - complete)))

    def _is_sending(self, name: str) -> bool:
        if name in self._unreadable:
            return False
        writer = self._writers.get(name)
        if writer is None or not writer.outbox.is_open:
            return True
        # Until the sender has verified the stream, that may lack rows that count as sent.
        is_sent = writer.sender.started and writer.outbox.sent >= writer.outbox.last_at_start
        return not is_sent and writer.is_worth_waiting_for

    async def wait_until_confirmed(self) -> None:
        """Wait until the broker has all events that `start` has found, and the voters have confirmed that."""
        await self._until(lambda: not self._log.outboxes.is_loading and not self._unconfirmed)

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()
