"""`EarlierOutboxes`: sends what earlier runs of a node have left in their outboxes, and refills a store that has lost it.

`Node.publish` shares a route when it is first used, which the next run may never do. So routes that are declared as durable
are noted on the disk, and all that a replica stores.

Invariants
- A route is noted before its first event is written.
- An outbox has one writer at a time: this one, until the program shares the route.
"""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from typing import Any, Final

import msgspec

from meshfold.core import Address, Route, Schema
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import MeshfoldError
from meshfold.core.model.route import Secrecy
from meshfold.mesh.base.files import write_private
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.protocol.store import Retention
from meshfold.mesh.store.committer import Committer
from meshfold.mesh.store.downstream import poll_until
from meshfold.mesh.store.log import DurableLog
from meshfold.mesh.store.options import ShareOptions
from meshfold.mesh.store.sqlite import unavailable
from meshfold.mesh.store.writer import IDLE_S, RouteWriter

__all__ = ("EarlierOutboxes",)

_PREFIX: Final = "shared/"


class _NotedRoute(msgspec.Struct):
    address: str
    description: bytes
    secrecy: Secrecy
    shreddable: bool
    contract: str
    retention: Retention
    outbox_bytes: int


class EarlierOutboxes:
    """The noted routes of one node."""

    def __init__(self, me: ThisNode, scope: Scope, log: DurableLog, committer: Committer) -> None:
        self._me = me
        self._scope = scope
        self._log = log
        self._committer = committer
        #: by address: the routes that this run has shared, the scopes of those that are kept here, and those with unconfirmed rows
        self._shared: set[str] = set()
        self._kept: dict[str, Scope] = {}
        self._unconfirmed: set[str] = set()
        self._is_loading = False
        #: held while the mark is written, which several routes may want at once
        self._marking = asyncio.Lock()

    def start(self) -> None:
        """Keep the events of all noted routes in the store, until they expire."""
        self._is_loading = True
        self._scope.retrying("earlier outboxes", self._load, problem="the outboxes of earlier runs wait")

    async def _load(self) -> None:
        for note in await self._committer.store.notes(_PREFIX):
            noted = msgspec.msgpack.decode(note, type=_NotedRoute)
            if noted.address not in self._shared:
                scope = self._kept[noted.address] = self._scope.child(noted.address)
                self._unconfirmed.add(noted.address)
                scope.defer(partial(self._unconfirmed.discard, noted.address))
                scope.retrying("outbox", partial(self._keep, scope, noted))
        self._is_loading = False

    async def _keep(self, scope: Scope, noted: _NotedRoute) -> None:
        """A writer declares its route, which the program may have given up. So one runs only while the store lacks rows."""
        has_rows = True
        while has_rows:
            sending = scope.child("sending")
            writer = self._writer(sending, noted)
            sending.defer(writer.save)
            try:
                has_rows = await self._refill_once(writer)
            finally:
                await sending.close()
        scope.close_soon()

    async def _refill_once(self, writer: RouteWriter) -> bool:
        """Wait until the store lacks rows, and send them. Return False if all rows have expired instead."""
        outbox = writer.outbox
        address = writer.route.address
        await outbox.open()
        while outbox.confirmed >= outbox.last and not await self._has_lost_data(writer):
            self._unconfirmed.discard(address)
            await writer.tidy()
            if not outbox.size_bytes:
                return False
            await asyncio.sleep(IDLE_S)
        self._unconfirmed.add(address)
        writer.sender.is_urgent = True
        writer.start()
        await outbox.until(lambda: writer.sender.started and outbox.confirmed >= outbox.last)
        return True

    async def _has_lost_data(self, writer: RouteWriter) -> bool:
        """Return whether the voters have found a loss since the rows were confirmed, and the route was not purged."""
        declared = writer.outbox.declared
        # Without the voters, or without the permission to publish there, nothing could be refilled.
        if declared is None or not self._log.policy_sync.is_online:
            return False
        with contextlib.suppress(MeshfoldError):
            self._log.require_ownership(writer.route)
            if await self._log.generation(writer.route) != declared.generation:
                return await self._log.state(writer.route) is not None
        return False

    def _writer(self, scope: Scope, noted: _NotedRoute) -> RouteWriter:
        schema = Schema.from_description(noted.description)
        route = Route(Address.parse(noted.address), schema, noted.secrecy, noted.shreddable)
        options = ShareOptions(noted.contract, noted.retention, noted.outbox_bytes, None)
        return RouteWriter(self._me, scope, self._log, self._committer, route, options, route.address)

    async def hand_over(self, route: Route[Any], options: ShareOptions) -> None:
        """Leave an outbox to the bridge of its route. Note the route, because the next run may not share it. Raises as `LocalStore`."""
        self._shared.add(route.address)
        if (scope := self._kept.pop(route.address, None)) is not None:
            await scope.close()
        if options.token is None:
            await self._note(route, options)

    async def _note(self, route: Route[Any], options: ShareOptions) -> None:
        store = self._committer.store
        key = _PREFIX + route.address
        noted = _NotedRoute(
            route.address,
            route.schema.description,
            route.secrecy,
            route.shreddable,
            options.contract,
            options.retention,
            options.outbox_bytes,
        )
        note = msgspec.msgpack.encode(noted)
        if await store.note(key) != note:
            mark = self._me.store.restart_state.outboxes_path
            try:
                async with self._marking:
                    if not mark.exists():
                        await asyncio.to_thread(write_private, mark, b"")
            except OSError as error:
                raise unavailable(mark, error) from None
            await store.write((), {key: note})

    async def wait_until_sent(self) -> None:
        """Return when the broker has all events that `start` has found, and the voters have confirmed that."""
        await poll_until(lambda: not self._is_loading and not self._unconfirmed)
