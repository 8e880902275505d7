"""`LastTimeSearch`: finds how far in event time some producers have got with each key. It reads no values."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from meshfold_core.model.keys import FullKey
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.log.history.index import Block
from meshfold_mesh.log.history.latest import KEYS_MAX, Candidate, LatestSearch
from meshfold_mesh.log.history.scanner import Scanner
from meshfold_mesh.log.history.selection import Selection
from meshfold_mesh.log.summary import key_hash
from meshfold_native import batch_keys

__all__ = ("LastTimeSearch",)


class LastTimeSearch(LatestSearch):
    """One query on a route with a history.

    :param producers: by the tag of the node that has written their events
    """

    def __init__(self, scanner: Scanner, producers: Mapping[bytes, bytes]) -> None:
        super().__init__(scanner, Selection())
        scanner.reads_payloads = False
        self._producers = producers
        self._intake = Intake(scanner.route, scanner.refusals)

    async def times(self) -> dict[FullKey, int]:
        """Return the latest time of a final event of each key. It raises the errors of `Node.latest`."""
        await self._scanner.run(self._run)
        return {last.event.full_key: last.event.time for last in self._latest.values()}

    def _keys_of(self, block: Block) -> Iterator[tuple[str, bytes]]:
        return super()._keys_of(block) if block.writer in self._producers else iter(())

    def _add(self, batch: Batch) -> None:
        if self._producers.get(batch.sender) != batch.producer or len(self._latest) > KEYS_MAX:
            return
        superseded_ns = self._scanner.log.supersessions.superseded_ns(batch)
        with self._scanner.rejecting_malformed(batch):
            events = self._intake.stored_events(batch)
            names = {
                events[index - batch.seen].full_key: (batch.route.address, key_hash(key))
                for key, index in zip(*batch_keys(batch.meta), strict=True)
                if index >= batch.seen
            }
            for event in events:
                if not event.provisional and event.time < superseded_ns:
                    name = names[event.full_key]
                    candidate = Candidate(event, batch.producer + batch.incarnation, batch.hlc, event.time)
                    if candidate.replaces(self._latest.get(name)):
                        self._latest[name] = candidate
