"""Stores the rows of an outbox again that a new generation of the stream does not have."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from itertools import takewhile
from typing import Any, Final

from msgspec import structs

from meshfold_core.errors import StoreDamaged, StoreUnavailable
from meshfold_core.model.route import Route
from meshfold_mesh.durable.client.entry_reader import RETRY_S
from meshfold_mesh.durable.disk.outbox import BrokerReceipt, Outbox
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.writing.confirmer import first_missing_row
from meshfold_mesh.durable.writing.entry_writer import EntryWriter
from meshfold_mesh.protocol.store import DeclareResponse
from meshfold_mesh.protocol.stored_rows import StoredRowsResponse

__all__ = ("Refiller",)

#: Seconds between two attempts to refill while the voters count the stream, if new rows need not wait.
RECOUNT_S: Final = 30.0


class Refiller:
    """Refills from one outbox.

    :param evict: removes the rows that have expired
    """

    def __init__(
        self,
        log: DurableLog,
        route: Route[Any],
        outbox: Outbox,
        writer: EntryWriter,
        evict: Callable[[], Awaitable[None]],
    ) -> None:
        self._log = log
        self._route = route
        self._outbox = outbox
        self._writer = writer
        self._evict = evict
        #: events that were stored again because the broker had lost them
        self.refilled = 0
        #: by the clock of the event loop
        self._next_attempt_at = 0.0

    @property
    def is_postponed(self) -> bool:
        """Whether the voters were still counting at the last attempt, and the next one is not due yet."""
        return asyncio.get_running_loop().time() < self._next_attempt_at

    async def enter_generation(
        self, declared: DeclareResponse, on_waiting: Callable[[StoreUnavailable], None]
    ) -> tuple[DeclareResponse, bool]:
        """Refill a new generation. It raises the errors of `EntryWriter` and `VoterClient.ask`.

        Return the declaration with which to continue, and whether any confirmed rows were stored again.

        :param on_waiting: called while it waits for the voters to count the stream
        """
        outbox = self._outbox
        assert outbox.declared is not None
        # A run that has crashed may not have saved how far it had sent.
        self._writer.refill_until = max(self._writer.refill_until, outbox.last_at_start)
        while True:
            stream = await self._log.stored_rows(self._route.addr, outbox.rows.id, is_refill=True)
            if stream.generation != declared.generation:
                raise StoreDamaged("the broker has lost data again", path="jetstream")
            if stream.is_counted:
                return declared, await self._refill(declared, stream)
            if not stream.has_lost_end and declared.stream == outbox.declared.stream:
                # Later rows have already overtaken the lost ones, so waiting would keep no order.
                self._next_attempt_at = asyncio.get_running_loop().time() + RECOUNT_S
                return structs.replace(declared, generation=outbox.declared.generation), False
            what = "the broker has lost data, and the voters are still counting what is left"
            on_waiting(StoreUnavailable(what, path="jetstream", because="unsure"))
            await asyncio.sleep(RETRY_S)

    async def _refill(self, declared: DeclareResponse, stream: StoredRowsResponse) -> bool:
        """Store the confirmed rows that the stream does not have. They then need to be confirmed again.

        Unconfirmed rows lose their receipts from the first lost row on, so that the sender repeats them.
        """
        outbox = self._outbox
        self._writer.require_permission()
        await outbox.until(lambda: outbox.written >= outbox.confirmed)
        # A full disk must not keep the broker from being refilled.
        with contextlib.suppress(StoreUnavailable):
            await self._evict()
        after = 0
        receipts: list[BrokerReceipt] = []
        while lost := await self._next_lost(stream, after, outbox.confirmed):
            if not receipts:
                await self._writer.announce(
                    max(outbox.confirmed, outbox.last_batch), declared, is_refill=True
                )
            stored = await self._writer.store(lost, declared)
            receipts += [BrokerReceipt(lost[0].number - 1, *entry) for entry in stored]
            self.refilled += sum(row.events for row in lost)
            after = lost[-1].number
        await self._writer.end_backlog(outbox.confirmed, declared)
        if receipts:
            outbox.receipts.clear()
            outbox.receipts.extend((*receipts[:-1], receipts[-1]._replace(number=outbox.confirmed)))
            outbox.confirmed = receipts[0].number
            return True
        intact = max(outbox.confirmed, min(outbox.sent, outbox.written))
        if lost := await self._next_lost(stream, outbox.confirmed, intact):
            intact = lost[0].number - 1
        outbox.keep_receipts(intact)
        return False

    async def _next_lost(self, stream: StoredRowsResponse, after: int, last: int) -> list[Row]:
        """Return the next consecutive rows that the stream does not have, for one entry."""
        while first := await first_missing_row(self._outbox, stream, after, last):
            rows = await self._writer.next_rows(first.number - 1, last)
            if lost := list(takewhile(lambda row: not stream.has(row.number, row.at_ms), rows)):
                return lost
            after = first.number  # It was evicted meanwhile.
        return []
