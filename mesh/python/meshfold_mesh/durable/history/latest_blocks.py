"""`LatestBlocks`: uses the index to read only the blocks that may have the latest event of a key."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress

from meshfold_core.errors import DecodeError
from meshfold_mesh.base.producer_keys import RunKey, run_key
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.history.index import RouteIndex, ScanPlan
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.known_summaries import Block
from meshfold_mesh.durable.latest_order import EventRank, capped_hlc
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.ranges import END
from meshfold_mesh.durable.summary import HASH_BYTES, key_hash
from meshfold_native import batch_corrections

__all__ = ("KeyName", "LatestBlocks")

#: The address of a route, and the hash of a full key as it is stored there.
KeyName = tuple[str, bytes]


class LatestBlocks:
    """Reads the blocks for all devices and keys, or for those of a selection.

    :param add: gets each batch. They are not in the order of the stream, so it gets those with corrections
        again at the end
    :param ranks: returns the highest rank of each key among the batches that `add` has got
    :param times: returns the event times of those events
    """

    def __init__(
        self,
        scanner: Scanner,
        selection: Selection,
        add: Callable[[Batch], object],
        ranks: Callable[[], Mapping[KeyName, EventRank]],
        times: Callable[[], Iterable[int]],
    ) -> None:
        self._scanner = scanner
        self._stored = selection.stored(scanner.route)
        self._add = add
        self._ranks = ranks
        self._times = times
        self._has_read_corrections = False

    async def read(self, index: RouteIndex, last_seq: int = END) -> None:
        """Read the entries up to a number. It raises the errors of `Node.latest`."""
        await index.load_with_mirrors(self._scanner.on_progress)
        await index.load_keys(index.blocks, self._scanner.on_progress)
        newest = {name: block for block in index.blocks for name in self._keys_of(block)}
        likely = dict.fromkeys(newest.values())
        await self._read(index, index.plan(list(likely)).up_to(last_seq))
        # The last block of a key does not have its latest event after a late upload, a refill, a loss or
        # a repair.
        ranks = self._ranks()
        rest = [block for block in index.blocks if block not in likely and self._may_be_newer(block, ranks)]
        await self._read(index, index.plan(rest, unindexed=False).up_to(last_seq))
        if self._has_read_corrections or any(block.summary.corrections for block in index.blocks):
            latest = self._stored._replace(since=min(self._times(), default=END))
            blocks = [block for block in index.blocks if latest.may_have_corrections(block.summary)]
            await self._read(index, index.plan(blocks, unindexed=self._has_read_corrections).up_to(last_seq))

    def _keys_of(self, block: Block) -> Iterator[KeyName]:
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

    def _may_be_newer(self, block: Block, ranks: Mapping[KeyName, EventRank]) -> bool:
        hlc = capped_hlc(block.summary.max_hlc, block.stored_ns)
        last_seqs: dict[RunKey, int] = {}
        for events in block.summary.events:
            run = run_key(events.producer(block.writer), events.incarnation)
            last_seqs[run] = max(events.last_seq, last_seqs.get(run, 0))
        # A writer chooses the numbers of keys and runs, so the work must not grow with their product.
        # All runs except the candidate's own compare alike, and any two runs include one of them.
        sample = list(last_seqs)[:2]
        for name in self._keys_of(block) if last_seqs else ():
            if (known := ranks.get(name)) is None:
                return True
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
                with suppress(DecodeError):
                    self._has_read_corrections |= bool(batch_corrections(batch.meta))
