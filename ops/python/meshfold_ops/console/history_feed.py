"""The feed for the history of a durable route.

It reads the whole range, but keeps only one page of events and a downsampled chart, so memory is bounded.
"""

import asyncio
import heapq
import time
from collections.abc import AsyncGenerator
from typing import Any, Final, NamedTuple, Self

from msgspec import structs

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.errors import ConfigError
from meshfold_core.history.gap import time_text
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_mesh.node import Node
from meshfold_mesh.node.history import selection_of
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.field_types import INT64_MAX
from meshfold_mesh.route_lookup.routes import LOAD_S, stored_route
from meshfold_ops.console.envelope import LINES_MAX, Envelope
from meshfold_ops.console.event_rows import EventRow, Point, point_of, results_among, rows_of
from meshfold_ops.console.schedule import STEP_S
from meshfold_ops.console.subjects import parse_subject
from meshfold_ops.lookup.closed_periods import find_closed_times

__all__ = ("history_feed",)

ROWS_MAX: Final = 200
GAPS_MAX: Final = 20


class _Query(Record, frozen=True):
    route: str
    since_ms: int | None = None
    until_ms: int | None = None
    device: str | None = None
    key: str | None = None
    #: the `newer` or `older` of another page; empty for the newest events
    before: str = ""


class _Place(NamedTuple):
    """The order of the table. No two events share a place, and new events do not move the others."""

    time: int
    seq: int
    event: str

    @classmethod
    def parse(cls, text: str) -> Self:
        try:
            time_ns, seq, event = text.split("_", 2)
            return cls(int(time_ns), int(seq), event)
        except ValueError:
            raise ConfigError("the link has an invalid page", fix="choose a range", item="before") from None

    def __str__(self) -> str:
        return "_".join(map(str, self))


class _Progress(Record, frozen=True):
    #: the number of events in the range so far, and the fraction of the store that has been read
    events: int
    share: float


class _History(_Progress, frozen=True):
    #: when the query began
    as_of_ms: int
    #: the newest first, and the number of events on the newer pages
    rows: list[EventRow]
    skipped: int
    #: the `before` of the neighbouring pages, or None if there is no such page
    newer: str | None
    older: str | None
    points: list[Point]
    #: how often a key occurs on average, if the points are the extremes of all keys together
    rounds: float | None
    gaps: list[str]
    more_gaps: int
    #: False until the closed results are marked. That can take seconds if their pipeline does not respond
    is_last: bool


class _Digest:
    def __init__(self, before: _Place | None) -> None:
        self.progress = _Progress(0, 0.0)
        self.envelope = Envelope()
        self.skipped = 0
        #: a heap of the events of the page, each with a number that keeps a repeated event comparable
        self.page: list[tuple[_Place, int, Event[Any]]] = []
        self._before = before
        #: the places of the next newer page, and the one after them
        self._newer: list[_Place] = []

    async def take(self, events: list[Event[Any]], share: float, _: object) -> None:
        for number, event in enumerate(events, self.progress.events):
            self.envelope.add(point_of(event))
            place = _Place(event.time, event.seq, event.id)
            if self._before is None or place < self._before:
                push = heapq.heappush if len(self.page) < ROWS_MAX else heapq.heappushpop
                push(self.page, (place, number, event))
            else:
                self.skipped += 1
                self._newer.append(place)
        self._newer = sorted(self._newer)[: ROWS_MAX + 1]
        self.progress = _Progress(self.progress.events + len(events), share)
        # Yield to the event loop, so that the other feeds keep updating.
        await asyncio.sleep(0)

    @property
    def newer(self) -> str | None:
        return str(self._newer[-1]) if self.skipped > ROWS_MAX else "" if self.skipped else None

    @property
    def older(self) -> str | None:
        return str(self.page[0][0]) if self.skipped + len(self.page) < self.progress.events else None


async def history_feed(node: Node, subject: str) -> AsyncGenerator[_Progress]:
    """Yield the progress, and then the history. Raises the same errors as `Node.history`."""
    query = parse_subject(subject, _Query)
    since_ns, until_ns = (
        None if ms is None else max(-INT64_MAX, min(ms * 1_000_000, INT64_MAX))
        for ms in (query.since_ms, query.until_ms)
    )
    if since_ns is not None and until_ns is not None and until_ns < since_ns:
        text = f"the range ends at {time_text(until_ns)}, before it begins at {time_text(since_ns)}"
        raise ConfigError(text, fix="swap the two times", item="until")
    selection = selection_of(None, None, query.key, query.device)._replace(since=since_ns, until=until_ns)
    digest = _Digest(_Place.parse(query.before) if query.before else None)
    as_of_ms = time.time_ns() // 1_000_000
    route = await stored_route(node, Address.parse(query.route))
    async with Subtasks() as subtasks:
        reading = subtasks.start(
            node.diagnostics.inspector.read_history(route, selection, digest.take, LOAD_S)
        )
        while not reading.done():
            yield digest.progress
            await asyncio.wait([reading], timeout=STEP_S)
        gaps = reading.result()
    events = [event for _, _, event in sorted(digest.page, reverse=True)]
    results = results_among(events)
    history = _History(
        events=digest.progress.events,
        share=1.0,
        as_of_ms=as_of_ms,
        rows=rows_of(events),
        skipped=digest.skipped,
        newer=digest.newer,
        older=digest.older,
        points=digest.envelope.points(),
        rounds=digest.progress.events / keys if (keys := digest.envelope.keys) > LINES_MAX else None,
        gaps=[str(gap) for gap in gaps[:GAPS_MAX]],
        more_gaps=max(0, len(gaps) - GAPS_MAX),
        is_last=not results,
    )
    yield history
    if results:
        closed = await find_closed_times(node, results)
        yield structs.replace(history, rows=rows_of(events, closed), is_last=True)
