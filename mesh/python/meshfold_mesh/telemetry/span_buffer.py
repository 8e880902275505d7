"""Buffers span records between the engine's ring buffers and the exporter.

`SpanBuffer` is thread-safe. Every queue is bounded, and every dropped record is counted.
"""

import threading
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager
from itertools import islice
from typing import Final

from meshfold_core.kernel.tracing import SpanRecord, Tracing

__all__ = ("SpanBuffer",)

#: Records kept for the `trace` query.
KEPT_RECORDS: Final = 8192
#: Maximum number of records waiting for an export.
#: Beyond it they stay in the ring buffer, which drops the oldest.
WAITING_MAX: Final = 8192
EXEMPLAR_RECORDS: Final = 512
#: The maximum records from Python that wait for the export thread.
ADDED_MAX: Final = 8192


class SpanBuffer:
    """Collects the records of a node's graphs, and those that Python adds."""

    def __init__(self, tracing: Tracing) -> None:
        self._tracing = tracing
        #: other graphs with their consumers, and the (recorded, dropped) totals of graphs that have closed
        self._others: dict[Tracing, str | None] = {}
        self._ended = (0, 0)
        self._kept: deque[SpanRecord] = deque(maxlen=KEPT_RECORDS)
        self._waiting: deque[SpanRecord] = deque()
        self._added: deque[SpanRecord] = deque()
        self._added_count = 0
        self._added_dropped = 0
        self._lock = threading.Lock()

    def fill(self) -> bool:
        """Take records from the ring buffer while there is room. Return whether any wait for the export."""
        with self._lock:
            room = WAITING_MAX - len(self._waiting)
            records = self._tracing.take(room) if room > 0 else []
            for tracing, consumer in self._others.items():
                taken = tracing.take(max(0, room - len(records)))
                records += [record._replace(consumer=consumer) for record in taken]
            records += (self._added.popleft() for _ in range(min(len(self._added), room)))
            self._kept.extend(records)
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

    def retain(self, record: SpanRecord) -> None:
        """Keep a record for the `trace` query, without exporting it."""
        with self._lock:
            self._kept.append(record)

    def kept(self) -> list[SpanRecord]:
        """Return the kept records, oldest first, including those still in the ring buffer."""
        self.fill()
        with self._lock:
            return list(self._kept)

    def recent_traces(self) -> dict[str, str]:
        """Return the id of the newest trace of each route among the last `EXEMPLAR_RECORDS` records."""
        with self._lock:
            recent = list(islice(reversed(self._kept), EXEMPLAR_RECORDS))
        return {record.route: record.trace.hex() for record in reversed(recent) if record.event}

    @contextmanager
    def including(self, tracing: Tracing, consumer: str | None) -> Generator[None]:
        """Also collect the records of another graph within the block."""
        with self._lock:
            self._others[tracing] = consumer
        try:
            yield
        finally:
            self.fill()
            with self._lock:
                del self._others[tracing]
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
