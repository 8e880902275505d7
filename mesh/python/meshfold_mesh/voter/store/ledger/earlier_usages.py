"""Keeps a copy of the usages that is some minutes old, for a loss that reaches behind the saved head.

Invariant: each copy includes all messages of its route up to `StreamHead.earlier`, and possibly later ones.
"""

from collections.abc import Collection
from typing import Final

from msgspec import structs

from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog, StreamHead

__all__ = ("EarlierUsages",)

#: The copy is between one and two of these intervals old. By default, nats-server syncs every two minutes.
INTERVAL_MS: Final = 300_000


class EarlierUsages:
    """Writes the copies for one ledger.

    :param routes: the addresses of the ledger's routes, as they change
    """

    def __init__(
        self, clock: HybridClock, catalog: StoreCatalog, head: StreamHead, routes: Collection[str]
    ) -> None:
        self._clock = clock
        self._catalog = catalog
        self._routes = routes
        #: what the next copy will contain
        self._counted = head.counted
        self._usages = catalog.encoded_usages(routes)
        self._due_ms = clock.mono_ms() + (INTERVAL_MS if head.earlier.seq else 0)

    async def save_if_due(self, head: StreamHead) -> StreamHead:
        """Return the head to save next. Its usages must be saved. It raises the errors of `StoreCatalog`."""
        if self._clock.mono_ms() < self._due_ms:
            return head
        await self._catalog.put_encoded_usages(self._usages, is_earlier=True)
        head = structs.replace(head, earlier=self._counted)
        self._counted = head.counted
        self._usages = self._catalog.encoded_usages(self._routes)
        self._due_ms = self._clock.mono_ms() + INTERVAL_MS
        return head

    def forget(self, address: str) -> None:
        """Write no copy for a route that is being removed."""
        self._usages.pop(address, None)
