"""Tells an operator on which routes a retirement leaves a gap.

Each reader applies the same rule to the frames that it has read, in `AbsentWriters`.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial
from typing import Final, Literal, NamedTuple

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, is_stop, is_task_stop, stop_until_ns, unpack
from meshfold_mesh.protocol.members import ROUTES_LISTED_MAX, RetirementGaps
from meshfold_mesh.voter.store.catalog.revocation_times import RevocationTimes
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog, is_compacted
from meshfold_mesh.voter.store.ledger.ledger import AT_ONCE, Ledger
from meshfold_mesh.voter.store.monitor.streams import StoreStreams
from meshfold_security import Header, Identity

__all__ = ("RetirementGapFinder",)

#: Seconds after which a retirement is answered without this information.
FIND_S: Final = 3.0
#: Seconds that a confirmed retirement waits until it is stored on its routes.
STORE_S: Final = 10.0


class _End(NamedTuple):
    """How the entries of a writer end on a route."""

    route: str
    stored_ns: int
    #: `restart` means that it has stopped with nothing left to send, and may have run again
    missing: Literal["nothing", "restart", "events", "results"]


def _has_retirement(ledger: Ledger, address: str, writer: bytes) -> bool:
    return address not in ledger.routes or ledger.usage(address).writers.retired.get(writer, (0, 0))[1] > 0


class RetirementGapFinder:
    """Reads the last entries of retired nodes, on the leader."""

    def __init__(self, catalog: StoreCatalog, streams: StoreStreams, revocations: RevocationTimes) -> None:
        self._catalog = catalog
        self._streams = streams
        self._revocations = revocations

    async def find(self, node: Identity) -> RetirementGaps | None:
        """Return the gaps of a retired node, or None if the store does not respond in time."""
        if (ends := await self._ends(node)) is None:
            return None
        return RetirementGaps(
            self._catalog.has_nothing_unsent(node.tag),
            max((end.stored_ns for end in ends), default=0) // 10**6,
            [end.route for end in ends if end.missing in ("restart", "events")][:ROUTES_LISTED_MAX],
            [end.route for end in ends if end.missing == "results"][:ROUTES_LISTED_MAX],
        )

    async def has_stopped(self, node: Identity) -> bool:
        """Return whether the last entries of a node show that it had no events left to send."""
        ends = await self._ends(node)
        return ends is not None and all(end.missing != "events" for end in ends)

    async def wait_until_stored(self, node: Identity) -> None:
        """Wait until the routes of a node have its retirement, or for `STORE_S`.

        Readers would take the events of a successor that precede the confirmation for the end of a gap.
        """
        with contextlib.suppress(MeshfoldError, TimeoutError):
            async with asyncio.timeout(STORE_S):
                for address in self._routes_of(node):
                    ledger = await self._streams.of(address).monitor.ledger()
                    await poll_until(partial(_has_retirement, ledger, address, node.tag))

    def _routes_of(self, node: Identity) -> list[str]:
        return [address for address in self._catalog.routes_of(node.tag) if self._ends_with(node, address)]

    def _ends_with(self, node: Identity, address: str) -> bool:
        """Return whether a route has a history, in which no other node can continue the node's results."""
        record = self._catalog.route(address)
        groups = self._catalog.groups(address, node.tag)
        has_failover = groups is not None and any(joined.consumer for joined in groups.memberships)
        return record is not None and not (is_compacted(address, record) or has_failover)

    async def _ends(self, node: Identity) -> list[_End] | None:
        try:
            async with asyncio.timeout(FIND_S):
                return await self._read_ends(node, self._routes_of(node))
        except MeshfoldError, TimeoutError:
            return None

    async def _read_ends(self, node: Identity, addresses: Sequence[str]) -> list[_End]:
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
        if report is not None and len(tasks) <= 1 and is_stop(report) and is_task_stop(report) == bool(tasks):
            retired_ns = (self._revocations.revoked_ms(node.node_pub) or 0) * 10**6
            is_complete = is_confirmed or 0 < retired_ns <= stop_until_ns(report, last.time_ns)
            return _End(parsed.short, last.time_ns, "nothing" if is_complete else "restart")
        if tasks:
            return _End(parsed.short, last.time_ns, "results")
        is_complete = is_confirmed or (report is not None and node.tag in usage.writers.appenders)
        return _End(parsed.short, last.time_ns, "nothing" if is_complete else "events")
