"""`LocalQueries`: answers the queries about the local routes of this node, from its outboxes.

Only the running node can open its file. So a command on its machine queries it. The events are given only
to the identity of this node, and to an administrator who may read all events of the route.
"""

from typing import Final

from msgspec import structs

from meshfold_core.errors import FrameRejected, KeyMissing
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.schema import Schema
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.durable.disk.local_rows import LocalRows, is_report
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.summary import SUMMARY
from meshfold_mesh.durable.writing.local_index import local_summaries
from meshfold_mesh.durable.writing.outbox_recovery import OutboxRecovery
from meshfold_mesh.member.authorization import administers, missing_grant
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.local_routes import (
    PAGE_BYTES,
    LocalBatch,
    LocalOutbox,
    LocalPage,
    LocalRange,
    LocalRoute,
    LocalSummaries,
)
from meshfold_security import GrantStore, Identity

__all__ = ("LocalQueries",)

#: Each response reads all summaries, so one with keys is larger. Only the node's own process requests it.
KEYS_PAGE_BYTES: Final = 64 * 2**20


class LocalQueries:
    """The methods raise `GrantDenied`, and the errors of `LocalStore`."""

    def __init__(self, me: ThisNode, book: GrantStore, log: DurableLog, recorded: OutboxRecovery) -> None:
        self._me = me
        self._book = book
        self._log = log
        self._recorded = recorded

    async def locate(self, sender: Identity, tag: bytes) -> LocalRoute:
        """Return the local route with a tag."""
        outboxes = self._log.outboxes
        await poll_until(lambda: not outboxes.is_loading)
        if (route := self._recorded.local_route(tag)) is None:
            return LocalRoute()
        if not self._may_read(sender, route.addr):
            is_visible = self._book.probe(sender.tag, Action.META_READ, route.addr).allowed
            return LocalRoute(route.address if is_visible else "")
        return LocalRoute(
            route.address,
            structs.replace(outboxes.state(route), schema=route.schema.descriptor()),
            [
                LocalOutbox(rows.name, rows.evicted[0], rows.written)
                for rows in sorted(outboxes.local(route.addr), key=lambda rows: rows.name)
            ],
        )

    async def summaries(self, sender: Identity, query: LocalRange) -> LocalSummaries:
        """Return the summaries that begin in a range."""
        page: list[bytes] = []
        left = KEYS_PAGE_BYTES if query.with_keys else PAGE_BYTES
        for summary in await local_summaries(self._outbox(sender, query)):
            if query.after < summary.first_seq <= query.last:
                if left <= 0:
                    return LocalSummaries(page, has_more=True)
                kept = summary if query.with_keys else structs.replace(summary, keys=None, parts=b"")
                page.append(SUMMARY.encode(kept, self._me.format_level))
                left -= len(page[-1])
        return LocalSummaries(page)

    async def batches(self, sender: Identity, query: LocalRange) -> LocalPage:
        """Return the first batches of a range."""
        rows = self._outbox(sender, query)
        route = Route(rows.address, Schema.bytes())
        batches: list[LocalBatch] = []
        damaged = size_bytes = 0
        last = query.last
        for row in await rows.store.rows(rows.name, query.after, PAGE_BYTES // 4):
            if row.number > query.last or size_bytes >= PAGE_BYTES:
                break
            last = row.number
            try:
                opened = (
                    None if is_report(row) else self._log.opener.open_row(route, row, Action.OWN, rows.keys)
                )
            except FrameRejected, KeyMissing:
                damaged += 1
                continue
            if opened is not None:
                header = opened.header
                parts = header.encode(), opened.meta, opened.payload, rows.description(header.schema_id)
                batches.append(LocalBatch(row.number, row.at_ms, *parts))
                size_bytes += sum(len(part or b"") for part in parts)
        return LocalPage(batches, last, damaged)

    def _outbox(self, sender: Identity, query: LocalRange) -> LocalRows:
        for rows in self._log.outboxes.readable:
            if rows.is_local and rows.name == query.outbox and self._may_read(sender, rows.address):
                return rows
        raise missing_grant(sender, Action.KEY_ADMIN, ">", f"read the local routes of {self._me.name}")

    def _may_read(self, sender: Identity, address: Address) -> bool:
        book = self._book
        return self._me.is_ours(sender) or (
            administers(book, sender)
            and book.probe(sender.tag, Action.PAYLOAD_OPEN, address).allowed
            and not book.opens_since(sender.tag, Action.PAYLOAD_OPEN, address)
        )
