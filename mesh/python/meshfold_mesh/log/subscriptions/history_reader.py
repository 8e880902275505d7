"""Reads the stored events of a route once, from the first entry to the current last one.

The store is ordered by arrival, and a producer that was offline stores old events late. Events can therefore
be filtered by their time only after all entries have been decrypted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from meshfold_core.errors import (
    DecodeError,
    GrantDenied,
    MeshfoldError,
    SchemaMismatch,
    TransportTimeout,
    WiringError,
)
from meshfold_core.history.gap import Gap
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.live.batch import Batch
from meshfold_mesh.live.intake import Intake, ValidatedEvents
from meshfold_mesh.log.durable_log import DurableLog
from meshfold_mesh.log.entry import SNAPSHOT_SCHEMA
from meshfold_mesh.log.reading.log_reader import LogReader
from meshfold_mesh.log.subscriptions.history_gaps import HistoryGaps, TimeSpan
from meshfold_mesh.member.refusals import Refusals
from meshfold_security import Header

__all__ = ("HistoryReader", "TakeEvents")

#: Gets the events of a batch that are in the span, which may be none,
#: and the share of the store that is read, from 0 to 1.
TakeEvents = Callable[[list[Event[Any]], float], Awaitable[None]]


class HistoryReader:
    """One reading. Its events do not enter the graph."""

    def __init__(self, log: DurableLog, refusals: Refusals, route: Route[Any], span: TimeSpan) -> None:
        self._log = log
        self._reject = refusals.reject
        self._route = route
        self._span = span
        self._intake = Intake(route, refusals)
        self._gaps = HistoryGaps()
        self._has_events = False
        #: why events could not be used
        self._refusal: MeshfoldError | None = None

    async def run(self, take: TakeEvents, timeout_s: float) -> list[Gap]:
        """Read to the end, and return the gaps. It raises the errors of `Node.history`."""
        await self._require_stored()
        async with self._log.follow([self._route]) as log_reader:
            log_reader.deduplicator.on_unreadable = self._record_unreadable
            try:
                async with asyncio.timeout(timeout_s):
                    await log_reader.entries.open()
                following = log_reader.entries.following
                await self._read(log_reader, take, timeout_s)
            except TimeoutError:
                raise TransportTimeout(
                    f"the store has sent no events of {self._route.text} for {timeout_s:g} s",
                    fix="`meshfold status` shows whether the broker and the voters are running",
                    timeout_s=timeout_s,
                ) from None
        gaps = self._gaps.within(self._span, following)
        is_refused = any(gap.reason in ("no_key", "schema") for gap in gaps)
        if is_refused and not self._has_events:
            raise self._refusal or GrantDenied(
                f"this node may read nothing of {self._route.text} in this time range,"
                " because its permission was granted later",
                fix="add `reads_since` to its role in rules.toml, and run `meshfold apply`",
                action="REPLAY_READ",
                route=self._route.text,
            )
        return gaps

    async def _require_stored(self) -> None:
        text = self._route.text
        state = await self._log.state(self._route)
        if state is None:
            raise WiringError(
                f"no events of {text} are stored",
                fix="`meshfold route ls` lists the stored routes; a route is stored if it has `retention`",
                item=text,
            )
        if state.delivery == "latest":
            raise WiringError(
                f"{text} keeps only its latest values, so it has no history",
                fix="use node.read or node.stream to get the latest values",
                item=text,
            )

    async def _read(self, log_reader: LogReader, take: TakeEvents, timeout_s: float) -> None:
        loop = asyncio.get_running_loop()
        # A producer may store faster than this reads.
        entries = log_reader.entries.following.backlog
        done = 0
        deadline = loop.time() + timeout_s
        while done < entries and not log_reader.caught_up:
            entry_seq = log_reader.deduplicator.entry_seq
            async with asyncio.timeout_at(deadline):
                batch = await log_reader.poll()
            has_ended_entry = log_reader.deduplicator.entry_seq != entry_seq
            done += has_ended_entry
            if batch is not None or has_ended_entry:
                await take(self._events_of(batch), done / entries)
                deadline = loop.time() + timeout_s

    def _events_of(self, batch: Batch | None) -> list[Event[Any]]:
        if batch is None or batch.schema_id == SNAPSHOT_SCHEMA:
            return []
        try:
            events, invalid = self._validated(batch)
        except DecodeError:
            # The numbers of its producer show the gap.
            self._reject("batch", batch.route.text)
            return []
        if events:
            self._gaps.record_read(events)
        usable = [event for event in self._span.select(events) if self._is_usable(event, invalid)]
        self._has_events |= bool(usable)
        return usable

    def _validated(self, batch: Batch) -> ValidatedEvents:
        try:
            return self._intake.events(batch)
        except SchemaMismatch as error:
            self._refusal = error
            return self._intake.incompatible_events(batch, error)

    def _is_usable(self, event: Event[Any], invalid: dict[int, str]) -> bool:
        if event.payload_reference is not None or (event.seq not in invalid and event.payload is not None):
            return True
        reason = invalid.get(event.seq, "an event has no payload")
        self._refusal = self._refusal or DecodeError(reason, reason="decode", schema=self._route.schema.name)
        self._gaps.record_unfit(event)
        return False

    def _record_unreadable(self, route: Route[Any], header: Header) -> None:
        self._gaps.record_unreadable(route, header)
        self._refusal = self._log.opener.earlier_keys.refusal(route, header)
