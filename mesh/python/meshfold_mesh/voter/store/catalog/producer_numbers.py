"""Keeps the highest sequence number of each named producer, which readers remember after its events expire.

A writer's numbers count only for itself and for its producer group, which can use those numbers anyway.
"""

import asyncio

from meshfold_core.model.address import Address
from meshfold_mesh.protocol.call import NOTHING, Empty
from meshfold_mesh.protocol.producer_numbers import (
    DURABLE_NUMBER,
    DURABLE_SAVE_NUMBERS,
    NUMBERS_MAX,
    HighestNumber,
    NumberQuery,
    SaveNumbers,
)
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.store.catalog.record_quotas import RecordQuotas
from meshfold_mesh.voter.store.catalog.store_catalog import NUMBERS_RECORD, NumbersRecord, StoreCatalog
from meshfold_security import Identity

__all__ = ("ProducerNumbers",)


class ProducerNumbers:
    """Serves the queries about these numbers on the leading voter."""

    def __init__(self, handlers: Handlers, catalog: StoreCatalog, quotas: RecordQuotas) -> None:
        self._catalog = catalog
        self._quotas = quotas
        self._changing = asyncio.Lock()
        handlers.serve(DURABLE_SAVE_NUMBERS, self._save)
        handlers.serve(DURABLE_NUMBER, self._highest)

    async def _save(self, sender: Identity, query: SaveNumbers) -> Empty:
        address = Address.parse(query.route).text
        async with self._changing:
            await self._catalog.lead()
            # Otherwise the route was purged, and nothing would remove the record.
            if self._catalog.writer(address, sender.tag) is not None:
                numbers = self._catalog.numbers(address, sender.tag)
                for producer, number in query.numbers:
                    numbers[producer] = max(number, numbers.pop(producer, 0))
                record = NumbersRecord(sender.name, list(numbers.items())[-NUMBERS_MAX:])
                key = f"numbers/{address}/{sender.tag.hex()}"
                with self._quotas.reserved((key, NUMBERS_RECORD.encode(record))):
                    await self._catalog.put_numbers(address, sender.tag, record)
        return NOTHING

    async def _highest(self, sender: Identity, query: NumberQuery) -> HighestNumber:
        address = Address.parse(query.route).text
        await self._catalog.lead()
        groups = self._token_groups(address, sender.tag)
        numbers = (
            self._catalog.numbers(address, tag).get(query.producer, 0)
            for tag in self._catalog.writers_with_number(address, query.producer)
            if tag == sender.tag or groups & self._token_groups(address, tag)
        )
        return HighestNumber(max(numbers, default=0))

    def _token_groups(self, address: str, writer: bytes) -> set[bytes]:
        record = self._catalog.groups(address, writer)
        return {joined.group for joined in (record.memberships if record else ()) if not joined.consumer}
