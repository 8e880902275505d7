"""`LatestSearch`: finds the stored event of each key that was published last.

The events of one producer run are ordered by their sequence numbers. Different runs are ordered by the
timestamps of their frames, so a late upload does not replace a newer value. A timestamp counts as no later
than the time of storing, so a writer whose clock is ahead cannot pin a value.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from meshfold_core.errors import TooLarge
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.log.history.index import Block, RouteIndex, ScanPlan
from meshfold_mesh.log.history.scanner import Scanner
from meshfold_mesh.log.offset import ReaderOffset
from meshfold_mesh.log.summary import HASH_BYTES, key_hash
from meshfold_native import batch_keys

__all__ = ("LatestSearch",)

KEYS_MAX: Final = 1_000_000


class _Candidate(NamedTuple):
    event: Event[Any]
    #: producer + incarnation
    run: bytes
    hlc: int

    def is_older_than(self, run: bytes, seq: int, hlc: int) -> bool:
        return self.event.seq < seq if run == self.run else self.hlc <= hlc


def _capped(hlc: int, stored_ns: int) -> int:
    return min(hlc, (stored_ns // 10**6 + 1) << 16)


class LatestSearch:
    """One query for the latest event of all keys, or of one."""

    def __init__(self, scanner: Scanner, key: str | None) -> None:
        self._scanner = scanner
        self._key = key
        self._latest: dict[str | None, _Candidate] = {}

    async def run(self) -> dict[str | None, Event[Any]]:
        """Return the events by key. It raises the errors of `Node.latest`."""
        await self._scanner.run(self._run)
        if not self._latest and self._scanner.refusal is not None:
            raise self._scanner.refusal
        return {key: candidate.event for key, candidate in self._latest.items()}

    async def _run(self) -> None:
        if (index := await self._scanner.index(self._key)) is None:
            return
        compacted = [address for address, state in index.states.items() if state.delivery == "latest"]
        if len(compacted) < len(index.states):
            await self._search(index)
        for address in compacted:
            for value in await self._scanner.latest_values(index.route.at(Address.parse(address))):
                self._add(value)

    async def _search(self, index: RouteIndex) -> None:
        await index.load(self._scanner.on_progress)
        await index.load_keys(index.blocks, self._scanner.on_progress)
        newest = {name: block for block in index.blocks for name in self._keys_of(block)}
        likely = dict.fromkeys(newest.values())
        await self._read(index, index.plan(list(likely)))
        # The last block of a key does not have its latest event after a late upload, a refill or a loss.
        by_hash = {key_hash(key): candidate for key, candidate in self._latest.items()}
        rest = [block for block in index.blocks if block not in likely and self._may_be_newer(block, by_hash)]
        await self._read(index, index.plan(rest, unindexed=False))

    def _keys_of(self, block: Block) -> Iterator[bytes]:
        """Yield the hashes of the wanted keys that a block may have. An empty hash means unknown keys."""
        keys = block.summary.keys
        if (name := self._scanner.route.addr.key_of(block.route.addr)) is not None:
            keys = key_hash(name)
        if self._key is not None:
            if keys is None or key_hash(self._key) in keys:
                yield key_hash(self._key)
        elif keys is None:
            yield b""
        else:
            yield from (keys[at : at + HASH_BYTES] for at in range(0, len(keys), HASH_BYTES))

    def _may_be_newer(self, block: Block, by_hash: dict[bytes, _Candidate]) -> bool:
        hlc = _capped(block.summary.max_hlc, block.stored_ns)
        last_seqs: dict[bytes, int] = {}
        for events in block.summary.events:
            run = events.producer(block.writer) + events.incarnation
            last_seqs[run] = max(events.last_seq, last_seqs.get(run, 0))
        # A writer chooses the numbers of keys and runs, so the work must not grow with their product.
        # All runs except the candidate's own compare alike, and any two runs include one of them.
        sample = list(last_seqs)[:2]
        for name in self._keys_of(block) if last_seqs else ():
            if (known := by_hash.get(name)) is None:
                return True
            runs = (run for run in (known.run, *sample) if run in last_seqs)
            if any(known.is_older_than(run, last_seqs[run], hlc) for run in runs):
                return True
        return False

    async def _read(self, index: RouteIndex, plan: ScanPlan) -> None:
        async with self._scanner.read(index, plan, ReaderOffset()) as batches:
            async for batch in batches:
                self._add(batch)

    def _add(self, batch: Batch) -> None:
        route = self._scanner.route
        run = batch.producer + batch.incarnation
        hlc = _capped(batch.hlc, batch.stored_ns)
        with self._scanner.rejecting_malformed(batch):
            keys, indices = batch_keys(batch.meta)
            if self._key is not None and not route.placeholders:
                indices = [indices[keys.index(self._key)]] if self._key in keys else []
            for event in self._scanner.decode(batch, sorted(indices))[0]:
                known = self._latest.get(event.key)
                if self._key in (None, event.key) and (
                    known is None or known.is_older_than(run, event.seq, hlc)
                ):
                    self._latest[event.key] = _Candidate(event, run, hlc)
        if len(self._latest) > KEYS_MAX:
            raise TooLarge(f"{route.text} has more than {KEYS_MAX} keys", fix="pass key=", item=route.text)
