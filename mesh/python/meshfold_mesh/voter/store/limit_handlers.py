"""Serves the queries about the store's limits: node quotas, and the retention that an operator sets."""

import heapq
from typing import Final

from msgspec import structs

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import TooLarge, WiringError
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.call import Empty
from meshfold_mesh.protocol.site_names import account_of
from meshfold_mesh.protocol.store import (
    DURABLE_QUOTA,
    DURABLE_RETENTION,
    DURABLE_SET_QUOTA,
    DURABLE_USAGE,
    GenerationQuery,
    NodeUsage,
    Quota,
    Retention,
    SetQuota,
    SetRetention,
    StoreUsage,
)
from meshfold_mesh.protocol.streams import DEFAULT_STREAM
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.voter.store.capacity_probe import CapacityProbe
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog, is_compacted
from meshfold_mesh.voter.store.monitor.streams import StoreStreams
from meshfold_mesh.voter.store.retention.quotas import Quotas
from meshfold_security import Identity

__all__ = ("LimitHandlers",)

#: Nodes with a fixed quota, and other nodes in one response.
FIXED_MAX: Final = 256
LISTED_MAX: Final = 1024


class LimitHandlers:
    """The limits of the store, on the leading voter."""

    def __init__(
        self,
        handlers: Handlers,
        catalog: StoreCatalog,
        streams: StoreStreams,
        gauge: CapacityProbe,
    ) -> None:
        self._catalog = catalog
        self._streams = streams
        self._gauge = gauge
        handlers.serve(DURABLE_QUOTA, self.quota)
        handlers.serve(DURABLE_USAGE, self.usage)
        handlers.serve(DURABLE_SET_QUOTA, self.set_quota)
        handlers.serve(DURABLE_RETENTION, self.set_retention)

    async def quota(self, sender: Identity, query: GenerationQuery) -> Quota:
        """Handle `durable_quota`, for a writer whose credit is used up."""
        monitor = self._streams.of(query.route).monitor
        monitor.hurry()
        ledger = await monitor.ledger()
        if not ledger.quotas.measured_bytes:
            await self._gauge.measure_if_due(ledger)
        return self._streams.quota(ledger, account_of(query.route, sender.name))

    async def usage(self, sender: Identity, query: Empty) -> StoreUsage:
        """Handle `durable_usage`: the nodes that use most, and all with a fixed quota."""
        ledger, *_ = await all_of(own.monitor.ledger() for own in self._streams.in_use())
        await self._gauge.measure_if_due(ledger)
        quotas = ledger.quotas
        used = quotas.used
        largest = heapq.nlargest(LISTED_MAX, sorted(used), key=used.__getitem__)
        nodes = [_usage_of(quotas, node) for node in dict.fromkeys((*largest, *quotas.fixed))]
        return StoreUsage(quotas.pool_bytes, used.total(), nodes)

    async def set_quota(self, sender: Identity, query: SetQuota) -> NodeUsage:
        """Handle `durable_set_quota`. This removes no events.

        :raises TooLarge: if the fixed quotas would not fit into the store, or be too many
        """
        monitor = self._streams.named(DEFAULT_STREAM).monitor
        await self._gauge.measure_if_due(await monitor.ledger())
        async with monitor.checked(None) as ledger:
            quotas = ledger.quotas
            fixed = {node: size_bytes for node, size_bytes in quotas.fixed.items() if node != query.node}
            if query.size_bytes is not None:
                left_bytes = max(0, quotas.pool_bytes - sum(fixed.values()))
                if query.size_bytes > left_bytes or len(fixed) >= FIXED_MAX:
                    raise TooLarge(
                        f"{left_bytes} bytes of the store are left for fixed quotas,"
                        f" of at most {FIXED_MAX} nodes",
                        fix="lower another one (see `meshfold store usage`), or give the broker more space",
                        item=query.node,
                    )
                fixed[query.node] = query.size_bytes
            await self._catalog.put_fixed_quotas(fixed)
            quotas.fixed = fixed
            return _usage_of(quotas, query.node)

    async def set_retention(self, sender: Identity, query: SetRetention) -> Retention:
        """Handle `durable_retention`: an administrator pins the retention of a route, or unpins it.

        :raises WiringError: if the route is not durable, or holds a state
        """
        address = Address.parse(query.route)
        await self._catalog.lead()
        _check_retention_is_settable(address, self._catalog)
        async with self._streams.of(address.text).monitor.checked(address.text) as ledger:
            _check_retention_is_settable(address, self._catalog)
            known = ledger.routes[address.text]
            retention = Retention(*structs.astuple(query.retention or known.retention))
            if retention.size_bytes < known.retention.size_bytes:
                usage = ledger.usage(address.text)
                usage.messages.mark_coarse()
                await self._catalog.put_usage(address.text, usage)
            record = structs.replace(known, retention=retention, pinned=query.retention is not None)
            await self._catalog.put_route(address.text, record)
            ledger.set_route(address.text, record)
            return retention


def _usage_of(quotas: Quotas, node: str) -> NodeUsage:
    return NodeUsage(node, quotas.used_bytes(node), quotas.limit_bytes(node), node in quotas.fixed)


def _check_retention_is_settable(address: Address, catalog: StoreCatalog) -> None:
    record = catalog.route(address.text)
    if record is None:
        raise WiringError(f"{address.short} is not a durable route", item=address.short)
    if is_compacted(address.text, record):
        raise WiringError(
            f"{address.short} holds state, and a shorter retention would remove parts of it",
            fix="its writer removes what is not needed; `meshfold route purge` removes all of it",
            item=address.short,
        )
