"""Counts the messages that one route has in the stream, and finds those that exceed its retention.

A record of every message would be too large for the control log, so consecutive messages are added up in
spans of about 1/32 of a limit, and only whole spans expire. With a retention of 32 hours, the messages of
09:00 to 10:00 are one span, which is removed 32 hours after 10:00. All routes with that retention end their
spans on the hour, so one purge serves them all. A route that is far below its size limit has spans of 1/32 of
its own size, so that a lower limit can take effect.
"""

import math
from typing import Final, NamedTuple

import msgspec

from meshfold_mesh.protocol.store import SIZE_BYTES, Retention, StreamOffset

__all__ = ("CountedMessages", "MessageSpan")

#: Spans into which each limit is divided.
PARTS: Final = 32
SPANS_MAX: Final = 4 * PARTS


class MessageSpan(msgspec.Struct, array_like=True):
    """Consecutive messages of a route, which expire together."""

    first_ns: int
    first_seq: int
    last_ns: int = 0
    last_seq: int = 0
    #: the number of its last entry; the other messages are payloads and index summaries
    entry_seq: int = 0
    entries: int = 0
    events: int = 0
    size_bytes: int = 0
    closed: bool = False
    #: whether it was counted under a larger size limit, so that it may fill most of the current one
    coarse: bool = False

    def absorb(self, later: MessageSpan) -> None:
        """Add the messages of the next span."""
        self.first_seq = min(self.first_seq, later.first_seq)
        self.last_ns = max(self.last_ns, later.last_ns)
        self.last_seq = later.last_seq
        self.entry_seq = max(self.entry_seq, later.entry_seq)
        self.entries += later.entries
        self.events += later.events
        self.size_bytes += later.size_bytes


class _Eviction(NamedTuple):
    stored_ns: int = 0
    limit_bytes: int = 0


class CountedMessages(msgspec.Struct, array_like=True):
    """The messages of a route from `floor_seq` to `last_seq`. The stream must have all of them."""

    #: oldest first, and at most `SPANS_MAX`
    spans: list[MessageSpan] = []
    #: always the sum of the spans
    size_bytes: int = 0
    #: The messages before this number are to be removed. It never decreases
    floor_seq: int = 0
    #: the last message of any kind that was counted
    last_seq: int = 0
    #: the last entry, which is not after `last_seq`
    newest: StreamOffset = StreamOffset()
    #: The last entry with events, which is not after `newest`. Later ones are progress reports or snapshots
    last_events: StreamOffset = StreamOffset()
    #: the entries with events before and after the last run of entries without any
    pause: tuple[int, StreamOffset] = (0, StreamOffset())
    #: the newest message that only the size limit has removed, and that limit
    evicted: _Eviction = _Eviction()

    @property
    def events(self) -> int:
        """The events that are stored."""
        return sum(span.events for span in self.spans)

    @property
    def entries(self) -> int:
        """The entries that the stream must have at least."""
        return sum(span.entries for span in self.spans)

    @property
    def completed_seq(self) -> int:
        """The last message before the span that is being filled."""
        return self.spans[-2].last_seq if len(self.spans) > 1 else self.floor_seq - 1

    @property
    def _limited_bytes(self) -> int:
        # A coarse span is retained until later spans fill the limit, or the route would be almost empty.
        return self.size_bytes - (self.spans[0].size_bytes if self.spans and self.spans[0].coarse else 0)

    def add(
        self, at: StreamOffset, size_bytes: int, events: int | None, retention: Retention, *, entries: int = 1
    ) -> None:
        """Count a message, or the sum of several entries up to `at`. Only entries have `events`."""
        if not self.spans or self._is_full(self.spans[-1], at.time_ns, retention):
            if len(self.spans) >= SPANS_MAX:
                self._merge_spans(retention)
            self.spans.append(MessageSpan(at.time_ns, at.seq))
        span = self.spans[-1]
        span.last_ns = max(span.last_ns, at.time_ns)
        span.last_seq = self.last_seq = at.seq
        span.size_bytes += size_bytes
        self.size_bytes += size_bytes
        if events is not None:
            if events and self.last_events != self.newest:
                self.pause = self.last_events.seq, at
            if events:
                self.last_events = at
            span.entry_seq = at.seq
            self.newest = at
            span.entries += entries
            span.events += events

    def _span_bytes(self, retention: Retention) -> int:
        return min(retention.size_bytes, max(SIZE_BYTES, self.size_bytes)) // PARTS

    def _is_full(self, span: MessageSpan, now_ns: int, retention: Retention) -> bool:
        return (
            span.closed
            or span.size_bytes >= self._span_bytes(retention)
            or (retention.events is not None and span.events * PARTS >= retention.events)
            or _expiry_ns(now_ns, retention) > _expiry_ns(span.first_ns, retention)
        )

    def _merge_spans(self, retention: Retention) -> None:
        """Merge the smallest neighbours that expire together. The first span may be trimmed, so it stays."""

        def cost(index: int) -> tuple[bool, int]:
            first, second = self.spans[index : index + 2]
            expires_later = _expiry_ns(second.last_ns, retention) > _expiry_ns(first.last_ns, retention)
            return expires_later, first.size_bytes + second.size_bytes

        index = min(range(1, len(self.spans) - 1), key=cost)
        self.spans[index].absorb(self.spans.pop(index + 1))

    def include_earlier(self, seq: int) -> None:
        """Record an earlier message that is retained for as long as the one that was counted last."""
        for span in self.spans:
            span.first_seq = min(span.first_seq, seq)

    def mark_coarse(self) -> None:
        """Mark the current spans as coarse. Call this before lowering the size limit."""
        for span in self.spans:
            span.closed = True
            span.coarse = True

    def expire(self, retention: Retention, now_ns: int, last_entry_seq: float) -> list[MessageSpan]:
        """Remove and return the spans that exceed the retention, and have no entry after `last_entry_seq`."""
        removed: list[MessageSpan] = []
        while self.spans and (oldest := self.spans[0]).entry_seq <= last_entry_seq:
            has_enough = retention.events is not None and self.events - oldest.events >= retention.events
            if not has_enough and not self.is_due_by_age(retention, now_ns):
                if self._limited_bytes <= retention.size_bytes:
                    break
                self.evicted = _Eviction(oldest.last_ns, retention.size_bytes)
            removed.append(self._remove_oldest())
        return removed

    def trim(self, before_seq: int) -> list[MessageSpan]:
        """Raise the floor to a number. Remove and return the spans that are entirely below it."""
        removed = [self._remove_oldest() for span in list(self.spans) if span.last_seq < before_seq]
        if self.spans and before_seq > self.floor_seq:
            # An unknown part of this span is gone. Its full size counts until the next trim removes the rest.
            self.spans[0].entries = 0
            self.spans[-1].closed = True
        self.floor_seq = max(self.floor_seq, before_seq)
        return removed

    def _remove_oldest(self) -> MessageSpan:
        span = self.spans.pop(0)
        self.size_bytes -= span.size_bytes
        self.floor_seq = max(self.floor_seq, span.last_seq + 1)
        return span

    def is_due_by_age(self, retention: Retention, now_ns: int) -> bool:
        """Return whether the oldest span is beyond the age limit."""
        return now_ns > self.deadline_ns(retention)

    def deadline_ns(self, retention: Retention) -> float:
        """Return when the oldest span reaches the age limit."""
        return _expiry_ns(self.spans[0].last_ns, retention) if self.spans else math.inf

    def excess_bytes(self, retention: Retention) -> int:
        """Return by how much the route exceeds 9/8 of its size limit, beyond which expiry must not wait."""
        return self._limited_bytes - retention.size_bytes * 9 // 8

    def room(self, retention: Retention) -> tuple[int, float, float]:
        """Return the bytes and events that fit into the last span without `excess_bytes`, and its end."""
        span = self.spans[-1]
        span_bytes = 0 if span.closed else self._span_bytes(retention) - span.size_bytes
        return (
            min(span_bytes, -self.excess_bytes(retention)),
            math.inf if retention.events is None else retention.events // PARTS - span.events,
            _expiry_ns(span.first_ns, retention) - int((retention.age_s or 0) * 1e9),
        )

    def shortened_to_s(self, retention: Retention, now_ns: int) -> float | None:
        """Return how far back the route reaches, if the size limit has shortened its retention."""
        age_ns = max(0, now_ns - self.evicted.stored_ns)
        is_too_old = retention.age_s is not None and age_ns > retention.age_s * 1e9
        return None if is_too_old or self.evicted.limit_bytes != retention.size_bytes else age_ns / 1e9

    def resumed_ns(self, seq: int) -> int | None:
        """Return when the first events after an entry were stored, if that is in the last `pause`."""
        before_seq, resumed = self.pause
        return resumed.time_ns if before_seq <= seq < resumed.seq else None


def _expiry_ns(stored_ns: int, retention: Retention) -> float:
    """Return when a message expires by age. Its time is rounded up to a multiple of 1/32 of the limit."""
    if retention.age_s is None:
        return math.inf
    age_ns = int(retention.age_s * 1e9)
    return stored_ns + -stored_ns % max(1, age_ns // PARTS) + age_ns
