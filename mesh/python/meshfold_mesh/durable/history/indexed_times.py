"""Takes the event times that a new pipeline needs from the index, so that it reads its input only once.

A summary does not say where in its block an old event is. Results therefore wait for the end of each block,
and a block with more events than the state should hold meanwhile is read like one without a summary.
"""

import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping

from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.history.index import RouteIndex
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.known_summaries import Block
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.durable.reading.unread_events import StoredTimes

__all__ = ("indexed_times",)


async def indexed_times(
    indexes: Mapping[Scanner, RouteIndex],
    input_time: Callable[[Batch], int],
    since_ns: int,
    events_max: int,
    on_batch: Callable[[Batch], object] | None = None,
) -> StoredTimes | None:
    """Return the times of all that the broker has of some routes.

    It raises the errors of `Node.history`.

    :param events_max: how many events the blocks of all writers may have together
    :param on_batch: gets the batches that are read, which include all corrections. Without it, the result is
        None if the index is of no use
    """
    writers = sum(state.writers for index in indexes.values() for state in index.states.values())
    times = StoredTimes(input_time, since_ns)
    used: dict[Scanner, list[Block]] = {}
    for scanner, index in indexes.items():
        await index.load(scanner.on_progress)
        used[scanner] = [
            block
            for block in index.blocks
            if times.can_use(block.summary) and block.summary.count * writers <= events_max
        ]
    if on_batch is None and not any(used.values()):
        return None
    async with contextlib.AsyncExitStack() as stack:
        heads: dict[AsyncGenerator[Batch | Block], Batch | Block] = {}
        for scanner, index in indexes.items():
            items = await stack.enter_async_context(
                contextlib.aclosing(_items(scanner, index, used[scanner]))
            )
            if (item := await anext(items, None)) is not None:
                heads[items] = item
        while heads:
            items = min(heads, key=lambda items: (heads[items].stored_ns, heads[items].seq))
            if isinstance(item := heads.pop(items), Block):
                times.add_block(item)
            else:
                times.add(item, is_own=False)
                if on_batch is not None:
                    on_batch(item)
            if (item := await anext(items, None)) is not None:
                heads[items] = item
    return times


async def _items(scanner: Scanner, index: RouteIndex, used: list[Block]) -> AsyncGenerator[Batch | Block]:
    """Yield some blocks, and the batches outside them, in the order of the stream."""
    blocks = deque(used)
    skipped = set(used)
    plan = index.plan([block for block in index.blocks if block not in skipped])
    settings = ReaderSettings(gaps=True, counts_rejections=False, selection=(0, 0, None))
    async with scanner.read(index, plan, ReaderOffset(), settings) as batches:
        async for batch in batches:
            while blocks and blocks[0].seq < batch.seq:
                yield blocks.popleft()
            yield batch
    for block in blocks:
        yield block
