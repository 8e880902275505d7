"""Measures how much the broker can store, while this voter leads.

A server reports its capacity only to its system account, but it rejects a stream that reserves more than it
has. The probe therefore requests ever smaller empty streams, and deletes the first one that is created. The
mesh's own streams reserve nothing, because a server that restarts on a fuller disk would reject every change
to that reservation.
"""

import asyncio
from typing import Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError, NotLeader, StoreUnavailable
from meshfold_core.model.problems import Problems
from meshfold_mesh.durable.client.jetstream import NO_PLACEMENT
from meshfold_mesh.protocol.streams import DEFAULT_STREAM
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.jetstream.stream import StreamInfo
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_mesh.voter.store.monitor.streams import StoreStreams

__all__ = ("CapacityProbe",)

#: The first and the last size that is tried. Each is seven eighths of the one before.
LARGEST_BYTES: Final = 2**43
SMALLEST_BYTES: Final = 2**20
#: The seconds between checks for whether a measurement is due, and between periodic measurements.
LOOK_S: Final = 10.0
EVERY_S: Final = 3600.0
PROBLEM: Final = "size of the store"


class CapacityProbe:
    """Measures when this voter begins to lead, after the server may have restarted, and every hour."""

    def __init__(self, problems: Problems, catalog: StoreCatalog, streams: StoreStreams) -> None:
        self._problems = problems
        self._catalog = catalog
        self._streams = streams
        self._stream = streams.named(DEFAULT_STREAM).stream
        self._lock = asyncio.Lock()
        #: term and outages of the last measurement, and when the next is due, by the clock of the event loop
        self._measured = (0, 0)
        self._due_at = 0.0

    async def run(self) -> None:
        """Measure whenever that is due, until cancelled."""
        while True:
            await asyncio.sleep(LOOK_S)
            if not (ledgers := self._streams.ledgers):
                self._problems.clear(PROBLEM)
            else:
                await self.measure_if_due(ledgers[0])

    async def measure_if_due(self, ledger: Ledger) -> None:
        """Update the capacity of the ledger's quotas. After a failure, the previous value remains."""
        now = asyncio.get_running_loop().time
        async with self._lock:
            state = ledger.term, self._stream.jetstream.outages
            if state == self._measured and now() < self._due_at:
                return
            self._measured = state
            self._due_at = now() + LOOK_S
            try:
                heads = [
                    ledger.head,
                    *(own.head for own in self._streams.ledgers if own.head.alias != ledger.head.alias),
                ]
                infos = await all_of(self._stream.info(head.stream) for head in heads)
                if not ledger.quotas.stream_limit_bytes:
                    size_bytes = await self._measure(infos)
                    await self._catalog.put_capacity(size_bytes)
                    ledger.quotas.measured_bytes = size_bytes
            except MeshfoldError as error:
                self._report(ledger, error)
            else:
                self._due_at = now() + EVERY_S
                self._problems.clear(PROBLEM)

    def _report(self, ledger: Ledger, error: MeshfoldError) -> None:
        """Report a failure once the assumed capacity may start to block nodes."""
        quotas = ledger.quotas
        matters = not quotas.measured_bytes and quotas.used.total() > quotas.credit_bytes
        if matters and not isinstance(error, NotLeader):
            self._problems.report(
                PROBLEM,
                (
                    f"quotas are small, because the size of the store is not known: {error}."
                    f" If this persists, set it: `nats stream edit {ledger.head.stream} --max-bytes SIZE`"
                ),
            )

    async def _measure(self, infos: list[StreamInfo]) -> int:
        if any(info.offline_replicas for info in infos):
            raise StoreUnavailable("a server of the cluster is offline", path="jetstream", because="unsure")
        # An earlier leader may have stopped before it deleted its probe.
        await self._stream.delete_probe()
        size_bytes = LARGEST_BYTES
        stored_bytes = 0
        replicas = max(info.settings.num_replicas or 1 for info in infos)
        total_bytes = sum(info.state.size_bytes for info in infos)
        while size_bytes > SMALLEST_BYTES:
            try:
                await self._stream.create_probe(size_bytes, replicas)
            except StoreUnavailable as error:
                if error.fields.get("because") != "full":
                    raise
                # A cluster compares the reservation with its free space, and a single server with its total
                # space.
                stored_bytes = total_bytes if error.fields.get("err_code") == NO_PLACEMENT else 0
                size_bytes = size_bytes * 7 // 8
            else:
                await self._stream.delete_probe()
                break
        return size_bytes + stored_bytes
