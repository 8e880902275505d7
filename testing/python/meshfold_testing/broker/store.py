"""The persistent state of the simulated broker: streams and their messages.

Messages have sequence numbers, which are reused only after `truncate`. Nothing in this module refers to a
broker or an event loop, and each change is complete when its call returns. A broker can therefore be killed
between any two callbacks without corrupting its store.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import chain
from typing import Final, Literal, NamedTuple

import msgspec

from meshfold_testing.broker.subjects import is_literal, matches

__all__ = ("BrokerStore", "Record", "Stream", "StreamConfig")

CAPACITY_BYTES: Final = 2**40
#: What the server's files need for each message, and for one with headers in addition.
RECORD_BYTES: Final = 30
HEADERS_BYTES: Final = 4
#: How long the id of a message keeps others with that id out.
DUPLICATE_NS: Final = 120 * 10**9
#: The messages of a pattern that matches more subjects than this are indexed, for up to so many patterns.
INDEXED_SUBJECTS: Final = 16
PATTERNS_MAX: Final = 64


class StreamConfig(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The settings of a stream that are implemented."""

    name: str
    description: str = ""
    subjects: list[str]
    storage: Literal["file"] = "file"
    discard: Literal["new"]
    #: -1 is no limit
    max_bytes: int = -1
    num_replicas: int = 1
    #: -1 is the server's default
    max_consumers: int = -1

    @property
    def patterns(self) -> list[bytes]:
        """The subjects as on the wire."""
        return [subject.encode() for subject in self.subjects]


class Record(NamedTuple):
    """A stored message."""

    seq: int
    time_ns: int
    subject: bytes
    headers: bytes
    data: bytes

    @property
    def size_bytes(self) -> int:
        """What it counts against the limits."""
        headers_bytes = HEADERS_BYTES + len(self.headers) if self.headers else 0
        return RECORD_BYTES + len(self.subject) + headers_bytes + len(self.data)


class Stream:
    """Messages by number and by subject.

    Where a call takes `filters`, these are patterns that do not overlap; none means all.
    """

    def __init__(self, config: StreamConfig) -> None:
        self.config = config
        self.records: dict[int, Record] = {}
        self.last_seq = 0
        self.size_bytes = 0
        #: the numbers in rising order, of all messages and by subject
        self._numbers: list[int] = []
        self._by_subject: dict[bytes, list[int]] = {}
        #: the same by pattern, until a message is removed
        self._by_pattern: dict[bytes, list[int]] = {}
        #: the number and time of recent messages that have an id, the oldest first
        self._ids: dict[bytes, tuple[int, int]] = {}

    @property
    def first_seq(self) -> int:
        """The number of the oldest message, or of the next one if all were removed. 0 in a new stream."""
        if self._numbers:
            return self._numbers[0]
        return self.last_seq + 1 if self.last_seq else 0

    def original(self, message_id: bytes, now_ns: int) -> int | None:
        """Return the number of a recent message with this id, on any subject."""
        while self._ids and next(iter(self._ids.values()))[1] + DUPLICATE_NS <= now_ns:
            del self._ids[next(iter(self._ids))]
        return self._ids[message_id][0] if message_id in self._ids else None

    def append(self, record: Record, message_id: bytes | None) -> None:
        """Add the message with the next number."""
        if message_id:
            self._ids[message_id] = (record.seq, record.time_ns)
        self.last_seq = record.seq
        self.records[record.seq] = record
        self.size_bytes += record.size_bytes
        self._numbers.append(record.seq)
        self._by_subject.setdefault(record.subject, []).append(record.seq)
        for pattern, numbers in self._by_pattern.items():
            if matches(pattern, record.subject):
                numbers.append(record.seq)

    def remove(self, seq: int) -> None:
        """Remove a message that is there."""
        record = self.records.pop(seq)
        self._by_pattern.clear()
        self.size_bytes -= record.size_bytes
        for numbers in (self._numbers, self._by_subject[record.subject]):
            del numbers[bisect_left(numbers, seq)]
        if not self._by_subject[record.subject]:
            del self._by_subject[record.subject]

    def purge(self, filters: Sequence[bytes], before_seq: int) -> int:
        """Remove the messages before a number, and return how many there were."""
        doomed = [
            seq for numbers in self._select(filters) for seq in numbers[: bisect_left(numbers, before_seq)]
        ]
        for seq in reversed(doomed):
            self.remove(seq)
        return len(doomed)

    def truncate(self, since_ns: int) -> None:
        """Lose the messages that were stored at this time or later, as if they had never come.

        Their numbers are used again.
        """
        first = self.seq_at(since_ns)
        for seq in reversed(self._numbers[bisect_left(self._numbers, first) :]):
            self.remove(seq)
        self._ids = {message_id: known for message_id, known in self._ids.items() if known[0] < first}
        self.last_seq = first - 1

    def counts(self, pattern: bytes) -> dict[bytes, int]:
        """Return how many messages each matching subject has."""
        return {subject: len(self._by_subject[subject]) for subject in self._subjects(pattern)}

    def count_from(self, filters: Sequence[bytes], seq: int) -> int:
        """Return how many messages have this number or a higher one."""
        return sum(len(numbers) - bisect_left(numbers, seq) for numbers in self._select(filters))

    def next_from(self, filters: Sequence[bytes], seq: int) -> Record | None:
        """Return the first message with this number or a higher one."""
        firsts = [
            numbers[bisect_left(numbers, seq)] for numbers in self._select(filters) if numbers[-1] >= seq
        ]
        return self.records[min(firsts)] if firsts else None

    def last(self, filters: Sequence[bytes]) -> Record | None:
        """Return the newest message."""
        return self.records.get(max((numbers[-1] for numbers in self._select(filters)), default=0))

    def seq_at(self, time_ns: int) -> int:
        """Return the sequence number of the first message stored at or after a time, or else the next one."""
        return next(
            (seq for seq, record in self.records.items() if record.time_ns >= time_ns), self.last_seq + 1
        )

    def _subjects(self, pattern: bytes) -> Iterable[bytes]:
        if is_literal(pattern):
            return (pattern,) if pattern in self._by_subject else ()
        # With thousands of routes, comparing the literal end first is much faster.
        end = b"" if pattern.endswith(b">") else pattern.rpartition(b"*")[2]
        return [
            subject for subject in self._by_subject if subject.endswith(end) and matches(pattern, subject)
        ]

    def _select(self, filters: Sequence[bytes]) -> list[list[int]]:
        """Return lists of numbers, none of them empty."""
        if not filters:
            return [self._numbers] if self._numbers else []
        return [numbers for pattern in filters for numbers in self._numbers_of(pattern)]

    def _numbers_of(self, pattern: bytes) -> list[list[int]]:
        if pattern not in self._by_pattern:
            lists = [self._by_subject[subject] for subject in self._subjects(pattern)]
            if len(lists) <= INDEXED_SUBJECTS or len(self._by_pattern) >= PATTERNS_MAX:
                return lists
            self._by_pattern[pattern] = sorted(chain.from_iterable(lists))
        return [self._by_pattern[pattern]]


class BrokerStore:
    """The disk of a broker, in memory.

    Give it to the next `Broker` for a restart, or create a new one for a lost disk.
    """

    def __init__(self) -> None:
        #: what all streams together may reserve and hold (`max_file_store`)
        self.capacity_bytes = CAPACITY_BYTES
        #: while it is set, nothing can be written.
        #: A stream that has tried stays frozen until the broker restarts
        self.full = False
        self.streams: dict[str, Stream] = {}

    @property
    def size_bytes(self) -> int:
        """The size of all messages."""
        return sum(stream.size_bytes for stream in self.streams.values())

    @property
    def reserved_bytes(self) -> int:
        """The sum of the streams' limits."""
        return sum(max(stream.config.max_bytes, 0) for stream in self.streams.values())
