"""Buffers span records between the engine's ring buffers and the exporter.

`SpanBuffer` is thread-safe. Every queue is bounded, and every dropped record is counted.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager
from itertools import islice
from typing import Final

from meshfold_core.kernel.tracing import SpanRecord, Tracing, event_span
from meshfold_core.model.address import Address
from meshfold_core.model.ids import event_id, parse_event_id

__all__ = ("SpanBuffer",)

#: Records kept for the `trace` query.
KEPT_RECORDS: Final = 8192
#: Maximum number of records waiting for an export.
#: Beyond it they stay in the ring buffer, which drops the oldest.
WAITING_MAX: Final = 8192
TAKE_RECORDS: Final = 1024
EXEMPLAR_RECORDS: Final = 512
#: The maximum records of denials, rejections and broker hops that wait for the export thread.
ADDED_MAX: Final = 1024


class SpanBuffer:
    """Collects the records of a node's graphs, and those that Python adds."""

    def __init__(self, tracing: Tracing) -> None:
        self._tracing = tracing
        #: the buffers of other graphs, and the (recorded, dropped) totals of graphs that have closed
        self._others: list[Tracing] = []
        self._ended = (0, 0)
        self._kept: deque[SpanRecord] = deque(maxlen=KEPT_RECORDS)
        self._kept_count = 0
        self._waiting: deque[SpanRecord] = deque()
        self._added: deque[SpanRecord] = deque()
        self._added_count = 0
        self._added_dropped = 0
        self._lock = threading.Lock()

    def fill(self) -> bool:
        """Take records from the ring buffer while there is room. Return whether any wait for the export."""
        with self._lock:
            room = WAITING_MAX - len(self._waiting)
            records = self._tracing.take(min(room, TAKE_RECORDS)) if room > 0 else []
            for tracing in self._others:
                records += tracing.take(max(0, min(room - len(records), TAKE_RECORDS)))
            records += (self._added.popleft() for _ in range(min(len(self._added), room)))
            records = list(map(_with_parent_at_home, records))
            self._kept.extend(records)
            self._kept_count += len(records)
            self._waiting.extend(records)
            return bool(self._waiting)

    def add(self, record: SpanRecord) -> None:
        """Add a record that the engine did not create."""
        with self._lock:
            if len(self._added) >= ADDED_MAX:
                self._added.popleft()
                self._added_dropped += 1
            self._added.append(record)
            self._added_count += 1

    def kept(self) -> list[SpanRecord]:
        """Return the kept records, oldest first, including those still in the ring buffer."""
        self.fill()
        with self._lock:
            return list(self._kept)

    def after(self, place: int, records_max: int) -> tuple[int, list[SpanRecord]]:
        """Return the oldest retained records after the first `place`, preceded by their absolute position."""
        self.fill()
        with self._lock:
            dropped = self._kept_count - len(self._kept)
            start = max(0, place - dropped)
            return dropped + start, list(islice(self._kept, start, start + records_max))

    def recent_traces(self) -> dict[str, str]:
        """Return the id of the newest trace of each route among the last `EXEMPLAR_RECORDS` records."""
        with self._lock:
            recent = list(islice(reversed(self._kept), EXEMPLAR_RECORDS))
        return {record.route: record.trace.hex() for record in reversed(recent) if record.event}

    @contextmanager
    def including(self, tracing: Tracing) -> Generator[None]:
        """Also collect the records of another graph within the block."""
        with self._lock:
            self._others.append(tracing)
        try:
            yield
        finally:
            self.fill()
            with self._lock:
                self._others.remove(tracing)
                recorded, dropped = tracing.counts()
                self._ended = (
                    self._ended[0] + recorded,
                    self._ended[1] + dropped + len(tracing.take(recorded)),
                )

    def take(self, records_max: int) -> list[SpanRecord]:
        """Remove and return the oldest records that wait for the export."""
        with self._lock:
            return [self._waiting.popleft() for _ in range(min(len(self._waiting), records_max))]

    def counts(self) -> tuple[int, int]:
        """Return how many records were created, and how many were dropped."""
        with self._lock:
            counts = [self._ended, *(tracing.counts() for tracing in (self._tracing, *self._others))]
        recorded, dropped = (sum(column) for column in zip(*counts, strict=True))
        return recorded + self._added_count, dropped + self._added_dropped


def _with_parent_at_home(record: SpanRecord) -> SpanRecord:
    """Fix the parent of a remote event's span.

    The event had a different id at its own site, and span ids are derived from event ids.
    """
    if "@" not in record.route or record.kind not in ("process", "handle"):
        return record
    producer, incarnation, _, seq = parse_event_id(record.event)
    at_home = event_id(producer, incarnation, Address.parse(record.route).home_tag, seq)
    return record._replace(parent=event_span(at_home))
