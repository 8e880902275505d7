"""`NewestEvents`: finds the ids of the stored events of a route that have the highest event times."""

import heapq
from operator import itemgetter

from meshfold_core.model.address import Address
from meshfold_core.model.versions import CurrentVersions
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.history.corrections import collect_corrections
from meshfold_mesh.durable.history.index import RouteIndex, ScanPlan
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.known_summaries import Block
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_native import filter_batch

__all__ = ("NewestEvents",)


class NewestEvents:
    """One query for at most `count` events. Superseded results and replaced versions do not count."""

    def __init__(self, scanner: Scanner, count: int) -> None:
        self._scanner = scanner
        self._count = count
        self._versions = CurrentVersions()
        #: by id, newest first: the event time, the timestamp of the frame, and the sequence number
        self._newest: dict[str, tuple[int, int, int]] = {}

    async def run(self) -> dict[str, int]:
        """Return the event times in ns by id, oldest first. It raises the errors of `EventLookup.run`."""
        await self._scanner.run(self._run)
        return {event_id: rank[0] for event_id, rank in reversed(self._newest.items())}

    async def _run(self) -> None:
        scanner = self._scanner
        if (index := await scanner.index()) is None:
            return
        for address, state in index.states.items():
            if state.delivery == "latest":
                for value in await scanner.latest_values(index.route.at(Address.parse(address)), state):
                    self._add(value)
        if all(state.delivery == "latest" for state in index.states.values()):
            return
        self._versions, _ = await collect_corrections(scanner, index, Selection())
        await self._read(index, index.plan([]))
        blocks = sorted(index.blocks, key=_highest_rank, reverse=True)
        step = 1
        while blocks and ((lowest := self._lowest_rank()) is None or _highest_rank(blocks[0]) >= lowest):
            await self._read(index, index.plan(blocks[:step], unindexed=False))
            del blocks[:step]
            step *= 2

    def _lowest_rank(self) -> tuple[int, int] | None:
        """Return the time and the timestamp that a further event must reach. None while there is room."""
        return min(self._newest.values())[:2] if len(self._newest) == self._count else None

    async def _read(self, index: RouteIndex, plan: ScanPlan) -> None:
        async with self._scanner.read(index, plan, ReaderOffset()) as batches:
            async for batch in batches:
                self._add(batch)

    def _add(self, batch: Batch) -> None:
        lowest = self._lowest_rank()
        with self._scanner.rejecting_malformed(batch):
            indices = filter_batch(batch.meta, None if lowest is None else lowest[0], None, None)
            for events in map(self._versions.select, self._scanner.decode(batch, indices)):
                self._newest |= {event.id: (event.time, batch.hlc, event.seq) for event in events}
        self._newest = dict(heapq.nlargest(self._count, self._newest.items(), key=itemgetter(1)))


def _highest_rank(block: Block) -> tuple[int, int]:
    return block.summary.max_ns, block.summary.max_hlc
