"""`ReaderRecords`: the named readers of a mesh in the control log, and the orders that wait for them.

| key below `durable/` | record |
|---|---|
| `reader/NODE/HASH` | route, name and progress of a reader |
| `order/NODE/HASH` | the order that it has not obeyed yet |
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable
from typing import Final

import msgspec

from meshfold.consensus import RaftLog
from meshfold.core import Address
from meshfold.core.errors import WiringError
from meshfold.core.model.registry import Action
from meshfold.mesh.member.audit_log import AuditLog
from meshfold.mesh.member.authorization import require_admin
from meshfold.mesh.protocol.call import NOTHING, Nothing
from meshfold.mesh.protocol.paging import PAGE_ROUTES_MAX
from meshfold.mesh.protocol.readers import (
    READER_FORGET,
    READER_NOTE,
    READER_ORDER,
    READERS_LIST,
    GiveOrder,
    ListReaders,
    NameReader,
    NoteReader,
    PendingOrder,
    ReaderOrder,
    ReaderPage,
    ReaderRow,
)
from meshfold.mesh.protocol.store import RouteState
from meshfold.mesh.rpc.responder import Handlers
from meshfold.mesh.voter.store.record_quotas import RecordQuotas
from meshfold.security import GrantBook, Identity
from meshfold.security.capability import pattern_covers

__all__ = ("ReaderRecords",)

READERS: Final = "durable/reader/"
ORDERS: Final = "durable/order/"


def _key(node: str, address: Address, name: str) -> str:
    return f"{node}/{hashlib.sha256(f'{address.text} {name}'.encode()).hexdigest()[:32]}"


class ReaderRecords:
    """Answers the queries about readers at the voter that leads.

    :param require: returns the address of a route if a member may take an action on it, and raises otherwise
    :param state: returns what this voter knows of the route with an address
    """

    def __init__(
        self,
        book: GrantBook,
        audit: AuditLog,
        handlers: Handlers,
        log: RaftLog,
        quotas: RecordQuotas,
        require: Callable[[Identity, Action, str], Address],
        state: Callable[[str], RouteState | None],
    ) -> None:
        self._book = book
        self._audit = audit
        self._log = log
        self._quotas = quotas
        self._require = require
        self._state = state
        self._ordering = asyncio.Lock()
        handlers.serve(READER_NOTE, self._note)
        handlers.serve(READERS_LIST, self._list)
        handlers.serve(READER_ORDER, self._give_order)
        handlers.serve(READER_FORGET, self._forget)

    def _order(self, key: str) -> ReaderOrder | None:
        saved = self._log.state.values.get(ORDERS + key)
        return None if saved is None else msgspec.msgpack.decode(saved.value, type=ReaderOrder)

    async def _note(self, sender: Identity, query: NoteReader) -> PendingOrder:
        address = self._require(sender, Action.META_READ, query.route)
        key = _key(sender.name, address, query.name)
        known = await self._log.get(READERS + key)
        note = NoteReader(address.text, query.name, query.progress)
        record = msgspec.msgpack.encode(note)
        if known is None or known.value != record:
            with self._quotas.reserved((f"reader/{key}", note)):
                await self._log.put(READERS + key, record)
        async with self._ordering:
            order = self._order(key)
            if order is not None and order.id == query.progress.obeyed:
                await self._log.delete(ORDERS + key)
                return PendingOrder(None)
        return PendingOrder(order)

    async def _list(self, sender: Identity, query: ListReaders) -> ReaderPage:
        # Proves that this voter leads, and has every record.
        await self._log.get(READERS)
        held = (capability for grant in self._book.grants_of(sender.tag) for capability in grant.capabilities)
        patterns = [capability.pattern for capability in held if capability.actions & Action.META_READ]
        records = self._log.state.snapshot(f"{READERS}{query.node}/" if query.node else READERS)
        rows: list[ReaderRow] = []
        for key in sorted(key.removeprefix(READERS) for key in records):
            if key <= query.after:
                continue
            note = msgspec.msgpack.decode(records[READERS + key].value, type=NoteReader)
            if any(pattern_covers(pattern, note.route) for pattern in patterns):
                rows.append(self._row(key, note))
            if len(rows) == PAGE_ROUTES_MAX:
                return ReaderPage(rows, key)
        return ReaderPage(rows, "")

    def _row(self, key: str, note: NoteReader) -> ReaderRow:
        state = self._state(note.route)
        return ReaderRow(
            node=key.rpartition("/")[0],
            name=note.name,
            route=note.route,
            progress=note.progress,
            order=self._order(key),
            generation="" if state is None else state.generation,
            stored=None if state is None else state.expired_events + state.events,
        )

    async def _find(self, sender: Identity, reader: NameReader, action: str) -> tuple[str, Address]:
        address = Address.parse(reader.route)
        require_admin(self._book, sender, f"{action} a reader", (address.text,))
        key = _key(reader.node, address, reader.name)
        if await self._log.get(READERS + key) is None:
            raise WiringError(
                f"{reader.node} has no reader {reader.name} of {address.short}",
                fix="`meshfold reader ls` lists the readers",
                item=reader.name,
            )
        self._audit.note(sender.name, f"{action} reader", address.short, True, f"{reader.node} {reader.name}")
        return key, address

    async def _give_order(self, sender: Identity, query: GiveOrder) -> Nothing:
        key, address = await self._find(sender, query.reader, query.kind)
        state = self._state(address.text)
        end_ns = 0 if state is None else state.newest.time_ns + 1
        since_ns = end_ns if query.since_ns is None else min(query.since_ns, end_ns)
        order = ReaderOrder(query.id, query.kind, since_ns, query.event)
        async with self._ordering:
            waiting = self._order(key)
            if waiting is not None and waiting.id != order.id:
                raise WiringError(
                    f"the reader {query.reader.name} has not done its {waiting.kind} yet",
                    fix="start it first, or withdraw that order with `meshfold reader forget`",
                    item=query.reader.name,
                )
            await self._log.put(ORDERS + key, msgspec.msgpack.encode(order))
        return NOTHING

    async def _forget(self, sender: Identity, query: NameReader) -> Nothing:
        key, _ = await self._find(sender, query, "forget")
        await self._log.delete(ORDERS + key)
        await self._log.delete(READERS + key)
        return NOTHING
