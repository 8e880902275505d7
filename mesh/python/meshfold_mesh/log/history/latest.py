"""`LatestSearch`: finds the stored event of each device and key that has the highest `EventRank`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from meshfold_core.errors import TooLarge
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey, is_selected
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.log.history.index import Block, RouteIndex, ScanPlan
from meshfold_mesh.log.history.scanner import Scanner
from meshfold_mesh.log.history.selection import Selection
from meshfold_mesh.log.latest_order import EventRank, capped_hlc
from meshfold_mesh.log.offset import ReaderOffset
from meshfold_mesh.log.summary import HASH_BYTES, key_hash
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import batch_keys, split_key

__all__ = ("KEYS_MAX", "LatestSearch")

KEYS_MAX: Final = 1_000_000

_Name = tuple[str, bytes]


class _Candidate(NamedTuple):
    """An event that may be the latest of its key."""

    event: Event[Any]
    rank: EventRank

    def replaces(self, known: _Candidate | None) -> bool:
        return known is None or self.rank.replaces(known.rank)


class LatestSearch:
    """One query for the latest events of all devices and keys, or of those of a selection."""

    def __init__(self, scanner: Scanner, selection: Selection) -> None:
        self._scanner = scanner
        self._selection = selection
        self._stored = selection.stored(scanner.route)
        #: by the address of their route, and the hash of their full key as it is stored there
        self._latest: dict[_Name, _Candidate] = {}

    async def run(self) -> dict[FullKey, Event[Any]]:
        """Return the events by full key. It raises the errors of `Node.latest`."""
        await self._scanner.run(self._run)
        newest: dict[FullKey, _Candidate] = {}
        for candidate in self._latest.values():
            event = candidate.event
            # A device that a producer states can be the same as the name that fills a placeholder.
            known = newest.get(event.full_key)
            if is_selected(event, self._selection.device, self._selection.key) and candidate.replaces(known):
                newest[event.full_key] = candidate
        if not newest and self._scanner.refusal is not None:
            raise self._scanner.refusal
        return {full_key: candidate.event for full_key, candidate in newest.items()}

    async def _run(self) -> None:
        if (index := await self._scanner.index(self._selection.device)) is None:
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
        # The last block of a key does not have its latest event after a late upload, a refill, a loss or
        # a correction.
        rest = [block for block in index.blocks if block not in likely and self._may_be_newer(block)]
        await self._read(index, index.plan(rest, unindexed=False))

    def _keys_of(self, block: Block) -> Iterator[_Name]:
        """Yield the wanted keys that a block may have. An empty hash means unknown keys."""
        summary = block.summary
        address = block.route.address
        key = self._stored.key
        if not self._stored.may_match(summary):
            return
        if (keys := summary.keys) is None:
            yield address, b""
        elif key is not None and key.isprintable() and not summary.parts:
            yield address, key_hash(key)
        else:
            yield from ((address, keys[at : at + HASH_BYTES]) for at in range(0, len(keys), HASH_BYTES))

    def _may_be_newer(self, block: Block) -> bool:
        hlc = capped_hlc(block.summary.max_hlc, block.stored_ns)
        last_seqs: dict[bytes, int] = {}
        for events in block.summary.events:
            run = events.producer(block.writer) + events.incarnation
            last_seqs[run] = max(events.last_seq, last_seqs.get(run, 0))
        # A writer chooses the numbers of keys and runs, so the work must not grow with their product.
        # All runs except the candidate's own compare alike, and any two runs include one of them.
        sample = list(last_seqs)[:2]
        for name in self._keys_of(block) if last_seqs else ():
            if name not in self._latest:
                return True
            known = self._latest[name].rank
            if known.window_ns is not None and known.window_ns < min(block.summary.max_ns, block.stored_ns):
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
        with self._scanner.rejecting_malformed(batch):
            # The index has no hash for one part of a full key, so all keys with a device are followed.
            hashes = {
                index: key_hash(full_key)
                for full_key, index in zip(*batch_keys(batch.meta), strict=True)
                if self._stored.key is None
                or (parts := split_key(full_key))[0]
                or parts[1] == self._stored.key
            }
            events, _ = self._scanner.decode(batch, sorted(hashes))
            names = {
                event.full_key: (batch.route.address, digest)
                for event in events
                if (digest := hashes.get(event.seq - batch.first_seq)) is not None
            }
            if len(events) < batch.count and (
                any(event.result_id is not None for event in events)
                or self._scanner.log.supersessions.superseded_ns(batch) < NEVER
            ):
                # The newest window of a key need not be its last event.
                events, _ = self._scanner.decode(batch, range(batch.count))
            for event in events:
                if (name := names.get(event.full_key)) is None:
                    continue
                window_ns = None if event.result_id is None else event.time
                candidate = _Candidate(event, EventRank.of(batch, event.seq, window_ns, 0))
                if candidate.replaces(self._latest.get(name)):
                    self._latest[name] = candidate
        if len(self._latest) > KEYS_MAX:
            fix = "pass key= or device="
            raise TooLarge(f"{route.text} has more than {KEYS_MAX} keys", fix=fix, item=route.text)
