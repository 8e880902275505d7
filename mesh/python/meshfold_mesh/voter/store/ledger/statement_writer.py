"""Stores the statement of a route whenever it changes. See `protocol/route_statements.py`.

Supersessions are stored on any route, so that a link which is added later finds them in their place. On a
route that is sent to another site, the statement also names silent writers, and says whether a rewind is in
progress. It is then repeated: when it has expired, because a link may not have read it; by each new leader,
because its signer may have been removed; and daily, because the other site may have lost its record.
"""

import asyncio
import hashlib
from typing import Final

from meshfold_mesh.durable.entry import STATEMENT_SEQ
from meshfold_mesh.member.enrolment.link_grants import selects
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.route_statements import ROUTE_STATEMENT, RouteStatement
from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.voter.store.catalog.expired_writers import ExpiredWriters
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog, is_compacted
from meshfold_mesh.voter.store.catalog.usage import StoredStatement
from meshfold_mesh.voter.store.consumers.supersession_records import SupersessionRecords
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_mesh.voter.store.ledger.retirements import DAY_MS, ROUTES_MAX
from meshfold_mesh.voter.store.ledger.voter_entries import VoterEntries

__all__ = ("StatementWriter",)

#: The interval at which the statements of all routes are compared with the stored ones.
CHECK_MS: Final = 30_000


class StatementWriter:
    """Writes for the ledgers of one voter. Call its methods while the ledger is locked.

    They raise the errors of `VoterEntries.store`.
    """

    def __init__(
        self,
        me: ThisNode,
        catalog: StoreCatalog,
        supersessions: SupersessionRecords,
        writers: ExpiredWriters,
        entries: VoterEntries,
    ) -> None:
        self._me = me
        self._catalog = catalog
        self._supersessions = supersessions
        self._writers = writers
        self._entries = entries
        #: the ledger whose routes were last checked, and when
        self._checked: object = None
        self._checked_ms = 0

    async def store_due(self, ledger: Ledger) -> None:
        """Store the statements that are due."""
        now_ms = self._me.clock.mono_ms()
        current = ledger.term, ledger.head.generation
        if not ledger.has_counted.is_set() or (
            self._checked == current and now_ms < self._checked_ms + CHECK_MS
        ):
            return
        sent = self._sent()
        stored = 0
        for address in sorted(sent.union(self._supersessions.addresses())):
            stored += await self._store(ledger, address, is_sent=address in sent)
            if stored == ROUTES_MAX:
                return
            await asyncio.sleep(0)
        self._checked = current
        self._checked_ms = now_ms

    def _sent(self) -> set[str]:
        patterns = {pattern for of_site in self._catalog.sent_patterns().values() for pattern in of_site}
        matching = self._catalog.index.matching
        return {text for pattern in patterns for text in matching(pattern) if selects((pattern,), text)}

    async def _store(self, ledger: Ledger, address: str, *, is_sent: bool) -> bool:
        """Return whether an entry was due."""
        if (record := ledger.routes.get(address)) is None or is_mirror(address):
            return False
        usage = ledger.usage(address)
        now_ms = self._me.clock.now_ms()
        has_history = not is_compacted(address, record)
        statement = RouteStatement(
            self._supersessions.of_address(address),
            self._writers.last_events(address, usage, now_ms * 10**6) if is_sent and has_history else [],
        )
        last = usage.statement
        is_empty = not (statement.supersessions or statement.writers)
        if is_empty and last is None:
            return False
        content = ROUTE_STATEMENT.encode(statement)
        is_repeated = is_sent and not is_empty
        digest = hashlib.sha256(content + self._me.identity.tag * is_repeated).digest()[:8]
        if last is not None and last.digest == digest:
            # Only snapshots remove the entries of a `latest` route, so repeats would fill a quiet one.
            is_old = has_history and not 0 <= now_ms - last.stored_ms < DAY_MS
            if not (is_repeated and (is_old or last.seq < usage.messages.floor_seq)):
                return False
        seq = await self._entries.store(ledger, address, STATEMENT_SEQ, content)
        # The usage is saved when the entry has been counted.
        usage.statement = StoredStatement(digest, seq, now_ms)
        return True
