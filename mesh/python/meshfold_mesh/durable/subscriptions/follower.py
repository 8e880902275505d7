"""Implements `Node.stream` with `batches=True`, for a caller that keeps the offset itself."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Any, Final

from meshfold_core.errors import (
    DecodeError,
    NoQuorum,
    SchemaMismatch,
    TransportClosed,
    TransportTimeout,
    WiringError,
)
from meshfold_core.model.event import Event
from meshfold_core.model.position import ParsedPosition
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.entry import SNAPSHOT_SCHEMA
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.seeker import has_passed
from meshfold_mesh.durable.subscriptions.cursor import decode_cursor, encode_cursor
from meshfold_mesh.durable.subscriptions.versions import CorrectionScan, VersionFilter
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.protocol.supersessions import NEVER

__all__ = ("Follower", "StreamBatch", "valid_events")


#: The seconds that a producer of the route waits for the voters, before it starts by its own clock.
VOTERS_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class StreamBatch[T]:
    """Consecutive events from `Node.stream` with `batches=True`."""

    events: list[Event[T]]
    #: pass it to `Node.stream`, on any node, to resume after these events
    cursor: str
    #: the events since the previous batch that have expired, are lost, or cannot be decrypted or decoded
    missed: int
    #: whether no later event was stored when these were read
    caught_up: bool
    #: the corrections since the previous batch that are left out, because the stream has not asked for them
    skipped_corrections: int = 0


class Follower[T]:
    """Reads a route for one call of `Node.stream`.

    :param is_shared: whether this node shares the route, in which case its outboxes are read too
    """

    def __init__(self, log: DurableLog, refusals: Refusals, route: Route[T], *, is_shared: bool) -> None:
        self._log = log
        self._route = route
        self._intake = Intake(route, refusals)
        self._is_shared = is_shared
        self._scan = CorrectionScan(log, refusals, route)

    async def batches(
        self, start: ParsedPosition, cursor: str | None, *, provisional: bool, corrections: bool
    ) -> AsyncGenerator[StreamBatch[T]]:
        """See `Node.stream`."""
        route = self._route
        time_ns = start.event_time_ns
        if cursor is None:
            offset = await self._start(start)
            until = 0 if start.kind == "now" else None
        else:
            offset, until, time_ns = self._resume(cursor, start)
        skipped: list[Event[T]] = []
        versions = VersionFilter(has_asked=corrections, on_skipped=skipped.extend)
        backlog_version = await self._begin_backlog(versions, until)

        def next_cursor() -> str:
            return encode_cursor(
                route, offset, None if time_ns is None else _as_written(start), backlog_version
            )

        yield StreamBatch([], next_cursor(), 0, False)
        missed = 0
        was_caught_up = False
        async with self._log.follow([route], offset, own=self._is_shared) as reader:
            while True:
                batch = await reader.poll(join=True)
                events: list[Event[T]] = []
                if batch is not None and batch.schema_id != SNAPSHOT_SCHEMA:
                    events = await valid_events(self._log, self._intake, batch)
                    offset.missed += batch.count - batch.seen - len(events)
                    if (since_ns := self._log.supersessions.superseded_ns(batch)) < NEVER:
                        events = [event for event in events if event.time < since_ns]
                if not provisional:
                    events = [event for event in events if not event.provisional]
                if time_ns is not None:
                    events = [event for event in events if event.time >= time_ns]
                    if has_passed(time_ns, reader, is_online=self._log.reachable):
                        time_ns = None
                events = versions.select(events)
                backlog_version *= not reader.caught_up
                if events or skipped or offset.missed > missed or (reader.caught_up and not was_caught_up):
                    was_caught_up = reader.caught_up
                    yield StreamBatch(
                        events, next_cursor(), offset.missed - missed, was_caught_up, len(skipped)
                    )
                    missed = offset.missed
                    skipped.clear()

    async def _begin_backlog(self, versions: VersionFilter, until: int | None) -> int:
        """Collect the corrections up to a version, or all for None. Return the `backlog_version`."""
        if until == 0:
            return 0
        stored = await self._scan.read(own=self._is_shared)
        if until is None:
            until = max((event.version or 1 for event in stored), default=0)
        versions.begin_backlog([event for event in stored if event.version <= until])
        return until

    def _resume(self, cursor: str, start: ParsedPosition) -> tuple[ReaderOffset, int, int | None]:
        """Return the content of a cursor, and the event time if its reader was still skipping events."""
        with contextlib.suppress(WiringError):
            return *decode_cursor(self._route, cursor), None
        return *decode_cursor(self._route, cursor, _as_written(start)), start.event_time_ns

    async def _start(self, start: ParsedPosition) -> ReaderOffset:
        if self._is_shared and start.kind == "now":
            return ReaderOffset(since_ns=start.value)
        if self._route.local:
            return ReaderOffset()
        if self._is_shared and not await self._is_online():
            # Evicted rows are only at the broker.
            return ReaderOffset(since_ns=self._log.outboxes.kept_since_ns(self._route.addr))
        state = await self._log.state(self._route) if start.kind == "now" else None
        return ReaderOffset() if state is None else ReaderOffset(state.newest)

    async def _is_online(self) -> bool:
        with contextlib.suppress(TimeoutError, NoQuorum, TransportClosed, TransportTimeout):
            async with asyncio.timeout(VOTERS_S if self._log.policy_sync.hears_voters else 0):
                await self._log.state(self._route)
                return True
        return False


def _as_written(start: ParsedPosition) -> int | None:
    return start.event_time_ns if start.age_ns is None else -start.age_ns


async def valid_events(log: DurableLog, intake: Intake, batch: Batch) -> list[Event[Any]]:
    """Return the new events of a batch that can be decoded.

    :raises SchemaMismatch: if it has a newer version of the schema
    """
    try:
        events, invalid = intake.events(batch)
    except DecodeError:
        return []
    except SchemaMismatch as error:
        if await log.awaits_newer_program(batch):
            raise
        events, invalid = intake.incompatible_events(batch, error)
    return [event for event in events if event.seq not in invalid]
