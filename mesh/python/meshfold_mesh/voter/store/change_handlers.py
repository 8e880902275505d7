"""Tells the node that runs the links which routes have new entries, so that it can state what is complete."""

from __future__ import annotations

from meshfold_mesh.member.enrolment.link_grants import selects
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.store_changes import CHANGES_MAX, DURABLE_CHANGES, ChangesQuery, StoreChanges
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.store.stream_monitor import StreamMonitor
from meshfold_security import Identity

__all__ = ("ChangeHandlers",)


class ChangeHandlers:
    """Serves `durable_changes` on the leading voter."""

    def __init__(self, handlers: Handlers, monitor: StreamMonitor) -> None:
        self._monitor = monitor
        handlers.serve(DURABLE_CHANGES, self._changes)

    async def _changes(self, sender: Identity, query: ChangesQuery) -> StoreChanges:
        ledger = await self._monitor.ledger()
        name = ledger.term, ledger.head.generation
        last = query.change if (query.term, query.generation) == name else 0
        newest: dict[str, StreamOffset] = {}
        for change, address in ledger.changed_since(last):
            if len(newest) == CHANGES_MAX:
                return StoreChanges(*name, last, newest, None)
            last = change
            if selects(query.patterns, address):
                newest[address] = ledger.usage(address).newest
        return StoreChanges(*name, last, newest, ledger.counted)
