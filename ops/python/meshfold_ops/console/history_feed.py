"""The feed for the history of a durable route.

It reads the whole time range, but keeps only the newest events and a downsampled chart, so memory is bounded.
"""

import asyncio
import heapq
from collections.abc import AsyncGenerator
from typing import Any, Final

from meshfold_core.concurrency.tasks import Subtasks
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_mesh.node import Node
from meshfold_mesh.node.history import selection_of
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.field_types import Int64
from meshfold_mesh.route_lookup.routes import LOAD_S, stored_route
from meshfold_ops.console.envelope import Envelope
from meshfold_ops.console.event_rows import EventRow, Point, point_of, rows_of
from meshfold_ops.console.schedule import STEP_S
from meshfold_ops.console.subjects import parse_subject

__all__ = ("history_feed",)

ROWS_MAX: Final = 200
GAPS_MAX: Final = 20


class _Span(Record, frozen=True):
    route: str
    since_ms: Int64 | None = None
    until_ms: Int64 | None = None


class _Progress(Record, frozen=True):
    #: the number of events in the range so far, and the fraction of the store that has been read
    events: int
    share: float


class _History(_Progress, frozen=True):
    #: the newest first
    rows: list[EventRow]
    points: list[Point]
    gaps: list[str]
    more_gaps: int


class _Digest:
    def __init__(self) -> None:
        self.progress = _Progress(0, 0.0)
        self.envelope = Envelope()
        #: a heap of the time, the place in the store, and the event
        self.newest: list[tuple[int, int, Event[Any]]] = []

    async def take(self, events: list[Event[Any]], share: float) -> None:
        for place, event in enumerate(events, self.progress.events):
            self.envelope.add(point_of(event))
            push = heapq.heappush if len(self.newest) < ROWS_MAX else heapq.heappushpop
            push(self.newest, (event.time, place, event))
        self.progress = _Progress(self.progress.events + len(events), share)
        # Yield to the event loop, so that the other feeds keep updating.
        await asyncio.sleep(0)


async def history_feed(node: Node, subject: str) -> AsyncGenerator[_Progress]:
    """Yield the progress, and then the history. Raises the same errors as `Node.history`."""
    span = parse_subject(subject, _Span)
    route = await stored_route(node, Address.parse(span.route))
    since_ns, until_ns = (None if ms is None else ms * 1_000_000 for ms in (span.since_ms, span.until_ms))
    digest = _Digest()
    async with Subtasks() as subtasks:
        reading = subtasks.start(
            node.diagnostics.inspector.read_history(
                route, selection_of(since_ns, until_ns, None, None), digest.take, LOAD_S
            )
        )
        while not reading.done():
            yield digest.progress
            await asyncio.wait([reading], timeout=STEP_S)
        gaps = reading.result()
    yield _History(
        events=digest.progress.events,
        share=1.0,
        rows=rows_of(event for _, _, event in sorted(digest.newest, reverse=True)),
        points=digest.envelope.points(),
        gaps=[str(gap) for gap in gaps[:GAPS_MAX]],
        more_gaps=max(0, len(gaps) - GAPS_MAX),
    )
