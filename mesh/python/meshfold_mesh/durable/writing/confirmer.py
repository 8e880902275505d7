"""Confirms the rows of an outbox once the position of the stream has passed their entries.

That needs no query, unless the voters may have missed or rejected one of the entries. The rows are then *in
doubt*, and are compared with those that the voters have counted.
"""

import asyncio
from enum import Enum, auto
from itertools import takewhile
from typing import Any, Final

from meshfold_core.model.route import Route
from meshfold_mesh.durable.disk.outbox import BrokerReceipt, Outbox
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.member.reporting_rate import LOW_RATE_S
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.protocol.stored_rows import StoredRowsResponse
from meshfold_mesh.protocol.stream_position import EntryQuery, StreamPosition

__all__ = ("ConfirmationResult", "Confirmer", "first_missing_row")

#: Seconds without a confirmation after which the voters are asked whether the stream has the oldest entry.
OVERDUE_S: Final = 90.0


class ConfirmationResult(Enum):
    """The result of a round of confirmations."""

    #: No entry is known to be missing.
    INTACT = auto()
    #: The route is in another generation than that of its declaration.
    OTHER_GENERATION = auto()
    #: The unconfirmed rows have to be sent again.
    LOST = auto()


async def first_missing_row(outbox: Outbox, stream: StoredRowsResponse, after: int, last: int) -> Row | None:
    """Return the first row after a number, up to `last`, that the outbox has and the stream does not."""
    while rows := await outbox.read(after, last):
        for row in rows:
            if not stream.has(row.number, row.at_ms):
                return row
        after = rows[-1].number
    return None


class Confirmer:
    """Confirms the rows of one outbox."""

    def __init__(self, me: ThisNode, log: DurableLog, route: Route[Any], outbox: Outbox) -> None:
        self._me = me
        self._log = log
        self._route = route
        self._outbox = outbox
        #: the epoch of the last position
        self._epoch: int | None = None
        #: The rows up to this one are in doubt, and so is the next entry, which may have been in flight.
        self._doubted_row = -1
        #: by the clock of the event loop
        self._overdue_at: float | None = None

    async def confirm(self, position: StreamPosition, *, is_urgent: bool) -> ConfirmationResult:
        """Confirm what a position allows. It raises the errors of `VoterClient.ask` and `LocalStore`.

        :param is_urgent: whether somebody waits, so that the voters should save their count now
        """
        receipts = self._outbox.receipts
        waiting = next((receipt for receipt in receipts if receipt.seq > position.saved_seq), None)
        if waiting is not None and (is_urgent or self._is_overdue()):
            digest = b"" if is_urgent else waiting.digest
            query = EntryQuery(self._route.address, waiting.seq, digest, is_urgent)
            state = await self._log.entry_state(query)
            self._overdue_at = None
            declared = self._outbox.declared
            if declared is None or state.position.generation != declared.generation:
                return ConfirmationResult.OTHER_GENERATION
            if not state.is_stored and waiting in receipts:
                return ConfirmationResult.LOST
            position = state.position
        self._record_doubt(position)
        saved = list(takewhile(lambda receipt: receipt.seq <= position.saved_seq, receipts))
        if saved and self._outbox.confirmed <= self._doubted_row:
            return await self._confirm_counted(saved, position.generation)
        self._confirm(saved)
        return ConfirmationResult.INTACT

    def doubt(self) -> None:
        """Put the unconfirmed rows and the next entry in doubt."""
        self._doubted_row = max(self._doubted_row, self._outbox.sent)

    def _is_overdue(self) -> bool:
        now = asyncio.get_running_loop().time()
        if self._overdue_at is None:
            self._overdue_at = now + OVERDUE_S + (LOW_RATE_S if self._me.reporting.is_low else 0)
        return now >= self._overdue_at

    def _record_doubt(self, position: StreamPosition) -> None:
        outbox = self._outbox
        rejected_seq = dict(position.rejected).get(self._me.identity.tag, 0)
        may_be_rejected = rejected_seq and any(0 < receipt.seq <= rejected_seq for receipt in outbox.receipts)
        if position.epoch != self._epoch or may_be_rejected:
            self._epoch = position.epoch
            self.doubt()

    async def _confirm_counted(self, saved: list[BrokerReceipt], generation: str) -> ConfirmationResult:
        outbox = self._outbox
        stream = await self._log.stored_rows(self._route.addr, outbox.rows.id, is_refill=False)
        if stream.generation != generation:
            return ConfirmationResult.OTHER_GENERATION
        self._confirm(list(takewhile(lambda receipt: receipt.seq < stream.floor_seq, saved)))
        # Only the rows on disk can be compared.
        written = [receipt for receipt in saved if outbox.confirmed < receipt.number <= outbox.written]
        if not written:
            return ConfirmationResult.INTACT
        missing = await first_missing_row(outbox, stream, outbox.confirmed, written[-1].number)
        if missing is None:
            self._confirm([receipt for receipt in saved if receipt.number <= written[-1].number])
            return ConfirmationResult.INTACT
        # The last receipts before that row can be those of its own parts.
        before = max((receipt.number for receipt in saved if receipt.number < missing.number), default=0)
        self._confirm([receipt for receipt in saved if receipt.number < before])
        return await self._confirm_each(saved, missing.number, generation)

    async def _confirm_each(
        self, saved: list[BrokerReceipt], last_row: int, generation: str
    ) -> ConfirmationResult:
        """Ask about each entry up to a row, because the voters may have forgotten a range of rows."""
        outbox = self._outbox
        for receipt in saved:
            if outbox.confirmed >= last_row or not self._is_next(receipt):
                continue
            if receipt.seq:
                state = await self._log.entry_state(
                    EntryQuery(self._route.address, receipt.seq, receipt.digest)
                )
                if state.position.generation != generation:
                    return ConfirmationResult.OTHER_GENERATION
                if not state.is_stored and self._is_next(receipt):
                    return ConfirmationResult.LOST
            self._confirm([receipt])
        return ConfirmationResult.INTACT

    def _is_next(self, receipt: BrokerReceipt) -> bool:
        receipts = self._outbox.receipts
        return bool(receipts) and receipts[0] is receipt

    def _confirm(self, counted: list[BrokerReceipt]) -> None:
        """Confirm the rows of those receipts that the sender has not removed meanwhile."""
        outbox = self._outbox
        for receipt in counted:
            if self._is_next(receipt):
                outbox.confirmed = outbox.receipts.popleft().number
                self._overdue_at = None
