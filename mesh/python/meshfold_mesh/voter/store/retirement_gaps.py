"""Tells an operator on which routes a retirement leaves a gap.

It decides nothing: each reader applies the same rule to the frames that it has read, in `AbsentWriters`.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, STOP_SEQ, TASK_STOP_SEQ, unpack
from meshfold_mesh.protocol.members import ROUTES_LISTED_MAX, RetirementGaps
from meshfold_mesh.protocol.retirements import complete_until_ns
from meshfold_mesh.voter.store.ledger import AT_ONCE
from meshfold_mesh.voter.store.revocation_times import RevocationTimes
from meshfold_mesh.voter.store.store_catalog import StoreCatalog, is_compacted
from meshfold_mesh.voter.store.streams import StoreStreams
from meshfold_security import Header, Identity

__all__ = ("RetirementGapFinder",)

#: Seconds after which a retirement is answered without this information.
FIND_S: Final = 3.0


class _End(NamedTuple):
    """How the entries of a writer end on a route."""

    route: str
    stored_ns: int
    missing: Literal["nothing", "events", "results"]


class RetirementGapFinder:
    """Reads the last entries of retired nodes, on the leader."""

    def __init__(self, catalog: StoreCatalog, streams: StoreStreams, revocations: RevocationTimes) -> None:
        self._catalog = catalog
        self._streams = streams
        self._revocations = revocations

    async def find(self, node: Identity) -> RetirementGaps | None:
        """Return the gaps of a retired node, or None if the store does not respond in time."""
        addresses = [
            address for address in self._catalog.routes_of(node.tag) if self._ends_with(node, address)
        ]
        try:
            async with asyncio.timeout(FIND_S):
                ends = await self._ends(node, addresses)
        except MeshfoldError, TimeoutError:
            return None
        return RetirementGaps(
            self._catalog.has_nothing_unsent(node.tag),
            max((end.stored_ns for end in ends), default=0) // 10**6,
            [end.route for end in ends if end.missing == "events"][:ROUTES_LISTED_MAX],
            [end.route for end in ends if end.missing == "results"][:ROUTES_LISTED_MAX],
        )

    def _ends_with(self, node: Identity, address: str) -> bool:
        """Return whether a route has a history, in which no other node can continue the node's results."""
        record = self._catalog.route(address)
        groups = self._catalog.groups(address, node.tag)
        has_failover = groups is not None and any(joined.consumer for joined in groups.memberships)
        return record is not None and not (is_compacted(address, record) or has_failover)

    async def _ends(self, node: Identity, addresses: Sequence[str]) -> list[_End]:
        for monitor in dict.fromkeys(self._streams.of(address).monitor for address in addresses):
            if not await monitor.count_until_now():
                raise TimeoutError
        ends: list[_End] = []
        for start in range(0, len(addresses), AT_ONCE):
            some = addresses[start : start + AT_ONCE]
            ends += filter(None, await all_of(self._end(node, address) for address in some))
        return ends

    async def _end(self, node: Identity, address: str) -> _End | None:
        """Return None if the node has only declared the route."""
        managed = self._streams.of(address)
        ledger = await managed.monitor.ledger()
        usage = ledger.usage(address)
        parsed = Address.parse(address)
        tasks = self._catalog.task_producers.get((node.tag.hex(), parsed.tag), [])
        last = usage.writers.last_entries.get(node.tag)
        if last is None or not (tasks or node.tag in usage.writers.events_ns):
            return None
        message = None
        if usage.writers.events_ns.get(node.tag) != last.time_ns:
            message = await managed.stream.message(ledger.head.stream, seq=last.seq)
        header = None if message is None else Header.parse(unpack(message.data)[-1])
        report = header if header is not None and header.schema_id == PROGRESS_SCHEMA else None
        is_confirmed = self._catalog.has_nothing_unsent(node.tag)
        # The last entry shows the end of only one task.
        if (
            report is not None
            and len(tasks) <= 1
            and report.first_seq == (TASK_STOP_SEQ if tasks else STOP_SEQ)
        ):
            retired_ns = (self._revocations.revoked_ms(node.node_pub) or 0) * 10**6
            is_complete = is_confirmed or 0 < retired_ns <= complete_until_ns(report.hlc, last.time_ns)
        elif tasks:
            return _End(parsed.short, last.time_ns, "results")
        else:
            is_complete = is_confirmed or (report is not None and node.tag in usage.writers.appenders)
        return _End(parsed.short, last.time_ns, "nothing" if is_complete else "events")
