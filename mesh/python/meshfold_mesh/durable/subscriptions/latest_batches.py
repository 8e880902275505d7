"""The latest values of a route as events, for a caller without a graph."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, NamedTuple

from meshfold_core.errors import NoQuorum, TransportClosed, TransportTimeout
from meshfold_core.model.event import Event
from meshfold_core.model.keys import is_selected
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.latest_table import LatestTable
from meshfold_mesh.durable.reading.log_reader import LogReader
from meshfold_mesh.durable.subscriptions.follower import valid_events
from meshfold_mesh.durable.subscriptions.latest_follower import TURN_VALUES, LatestFollower, LatestTables
from meshfold_mesh.durable.subscriptions.outbox_values import OutboxValues

__all__ = ("LatestBatch", "OwnLatestFollower", "latest_batches")


class LatestBatch(NamedTuple):
    """Events, of which the last one of each key is now its latest value."""

    events: list[Event[Any]]
    #: the values that cannot be decoded
    missed: int


class OwnLatestFollower(LatestFollower):
    """Follows a route with a history that this node publishes, also without the broker.

    :param flush: waits until the store has what this node has published
    :param timeout_s: for reading the outboxes
    """

    def __init__(
        self,
        *,
        scanner: Scanner,
        selection: Selection,
        outboxes: OutboxValues,
        flush: Callable[[], Awaitable[None]],
        now_ms: Callable[[], int],
        timeout_s: float,
    ) -> None:
        super().__init__(scanner, selection)
        self._outboxes = outboxes
        self._flush = flush
        self._now_ms = now_ms
        self._timeout_s = timeout_s
        #: whether the last load has only read the outboxes
        self._is_partial = False

    async def _start(self) -> tuple[LogReader, LatestTables]:
        offset = ReaderOffset(since_ns=self._now_ms() * 10**6)
        tables = await self._load_stored()
        self._is_partial = tables is None
        if tables is None:
            await self._close_reader()
            tables = {self._route.address: await self._load_outboxes()}
        else:
            self._outboxes.forget()
        return await self._use(self._log.follow([self._route], offset)), tables

    def _must_load(self) -> bool:
        policy_sync = self._log.policy_sync
        return self._is_partial and policy_sync.is_online and policy_sync.hears_voters

    async def _load_stored(self) -> LatestTables | None:
        """Return None if the store cannot be reached."""
        if self._route.local:
            await self._flush()
            tables = defaultdict[str, LatestTable](lambda: LatestTable(ReaderOffset()))
            await self._scanner.run(lambda: self._search(tables))
            return tables
        if self._log.policy_sync.is_online:
            with contextlib.suppress(NoQuorum, TransportClosed, TransportTimeout):
                await self._flush()
                return (await super()._start())[1]
        return None

    async def _load_outboxes(self) -> LatestTable:
        try:
            async with asyncio.timeout(self._timeout_s):
                return await self._outboxes.load()
        except TimeoutError:
            raise TransportTimeout(
                f"this node cannot reach the stored events of {self._route.text}",
                fix="try again later",
                timeout_s=self._timeout_s,
            ) from None


async def latest_batches(
    follower: LatestFollower, scanner: Scanner, selection: Selection
) -> AsyncGenerator[LatestBatch]:
    """Yield the selected values, even if there are none, and then the events that replace them."""
    intake = Intake(scanner.route, scanner.refusals)
    is_first = True
    async with contextlib.aclosing(follower.updates()) as updates:
        async for values, stored in updates:
            batches = [stored] if values is None and stored else (value.batch() for value in values or ())
            events: list[Event[Any]] = []
            missed = 0
            for count, batch in enumerate(batches, 1):
                if not count % TURN_VALUES:
                    await asyncio.sleep(0)
                valid = await valid_events(scanner.log, intake, batch)
                missed += batch.count - batch.seen - len(valid)
                events += (event for event in valid if is_selected(event, selection.device, selection.key))
            if is_first or events or missed:
                is_first = False
                yield LatestBatch(events, missed)
