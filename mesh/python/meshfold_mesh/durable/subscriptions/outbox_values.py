"""`OutboxValues`: the latest values in the outboxes of this node, for the time without a store."""

import asyncio
from typing import Any, Final

from meshfold_core.errors import TooLarge
from meshfold_core.model.route import Route
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.latest_table import LatestTable

__all__ = ("OutboxValues",)

KEYS_MAX: Final = 100_000


class OutboxValues:
    """Reads the outboxes of one route. Each call continues where the previous one ended."""

    def __init__(self, log: DurableLog, route: Route[Any]) -> None:
        self._log = log
        self._route = route
        self._reading = asyncio.Lock()
        #: the time of the first row, the offset after the last one, and their values
        self._read: tuple[int, ReaderOffset, LatestTable] | None = None

    def forget(self) -> None:
        """Free the memory."""
        self._read = None

    async def load(self) -> LatestTable:
        """Return the values. It waits for the store if another writer is known.

        :raises TooLarge: if the route has too many keys
        """
        log = self._log
        async with self._reading:
            # Only the broker has the evicted rows, which may have replaced what was read earlier.
            since_ns = log.outboxes.kept_since_ns(self._route.addr)
            if self._read is None or self._read[0] != since_ns:
                self._read = since_ns, ReaderOffset(since_ns=since_ns), LatestTable(ReaderOffset())
            _, offset, table = self._read
            async with log.follow([self._route], offset) as log_reader:
                while len(table) <= KEYS_MAX:
                    if (batch := await log_reader.poll(join=True)) is not None:
                        table.apply(batch, log.supersessions.superseded_ns(batch))
                    if log_reader.caught_up:
                        return table.copy()
        raise TooLarge(
            f"{self._route.text} has more than {KEYS_MAX} keys", fix="try again when the node is online"
        )
