"""`BlockBuilder`: computes the summary of consecutive batches."""

from collections.abc import Iterable
from typing import Final

import msgspec

from meshfold_mesh.durable.entry import PROGRESS_SCHEMA, SNAPSHOT_SCHEMA, EntryHeader, has_gaps
from meshfold_mesh.durable.ranges import coalesce, union
from meshfold_mesh.durable.reading.latest_table import SNAPSHOT_PART, snapshot_order
from meshfold_mesh.durable.summary import INTERVALS_MAX, BlockEvents, BlockSummary, key_hash
from meshfold_native import (
    batch_corrections,
    batch_intervals,
    batch_keys,
    batch_times,
    report_gaps,
    split_key,
)
from meshfold_security import Header
from meshfold_security.stamps import Stamp

__all__ = ("BlockBuilder",)

#: A summary omits its keys if there are more.
KEYS_MAX: Final = 16_384
#: Event times that are at most this far apart are in one interval.
INTERVAL_GAP_NS: Final = 10 * 10**9

#: The `seed`, `incarnation` and `group` of `BlockEvents`.
_Source = tuple[bytes | None, bytes, bytes]


class BlockBuilder:
    """Adds batches to a summary. The caller sets its range."""

    def __init__(self, summary: BlockSummary) -> None:
        self.summary = summary
        summary.snapshot_keys = None
        self.keys: set[str | None] = set()
        self._intervals: list[tuple[int, int]] = []
        self._corrections: list[tuple[int, int]] = []
        #: the newest event range of each producer id and incarnation
        self._newest: dict[_Source, BlockEvents] = {}
        #: the ids of the outages that have begun in the block and not ended, and the end of all other gaps
        self._open_outages: set[int] = set()
        self._gaps_until_ns = -(2**63)

    def add(self, header: Header, section: bytes) -> None:
        """Add a batch with its metadata section. Raises `DecodeError` if that is malformed."""
        if has_gaps(header):
            self.add_gaps(EntryHeader.unwrap(section)[1])
        if header.schema_id == SNAPSHOT_SCHEMA:
            rows = SNAPSHOT_PART.decode(EntryHeader.unwrap(section)[1]).rows
            if hashes := [*(self.summary.snapshot_keys or ()), *(snapshot_order(row.key) for row in rows)]:
                self.summary.snapshot_keys = min(hashes), max(hashes)
        if header.schema_id in (PROGRESS_SCHEMA, SNAPSHOT_SCHEMA):
            return
        envelope, meta = EntryHeader.unwrap(section)
        source = envelope.producer_id or (None, header.incarnation, b"")
        self.add_events(meta, source, header.first_seq, header.first_seq + header.n_events - 1, header.hlc)

    def add_events(self, meta: bytes, source: _Source, first_seq: int, last_seq: int, hlc: Stamp) -> None:
        """Add the metadata of consecutive events. Raises `DecodeError` if it is malformed."""
        first_ns, last_ns, min_ns, max_ns = batch_times(meta)
        summary = self.summary
        summary.min_ns = min(summary.min_ns, min_ns)
        summary.max_ns = max(summary.max_ns, max_ns)
        self._add_times(meta, min_ns, max_ns)
        if corrected := [(time_ns, time_ns) for _, time_ns in batch_corrections(meta)]:
            self._corrections = coalesce(union([*self._corrections, *corrected]), INTERVALS_MAX)
        summary.max_hlc = max(summary.max_hlc, hlc)
        if len(self.keys) <= KEYS_MAX:
            self.keys.update(batch_keys(meta)[0])
        seed, incarnation, group = source
        events = self._newest.get(source)
        if events is None or not events.first_seq <= first_seq <= events.last_seq + 1:
            self._newest[source] = BlockEvents(
                seed, incarnation, first_seq, last_seq, first_ns, last_ns, group
            )
            summary.events.append(self._newest[source])
        elif last_seq > events.last_seq:
            events.last_seq = last_seq
            events.last_ns = last_ns

    def _add_times(self, meta: bytes, min_ns: int, max_ns: int) -> None:
        intervals = self._intervals
        if max_ns - min_ns > INTERVAL_GAP_NS:
            intervals += batch_intervals(meta, INTERVAL_GAP_NS, INTERVALS_MAX)
        elif intervals and intervals[-1][0] <= min_ns <= intervals[-1][1] + INTERVAL_GAP_NS:
            intervals[-1] = intervals[-1][0], max(max_ns, intervals[-1][1])
        else:
            intervals.append((min_ns, max_ns))
        if len(intervals) > 8 * INTERVALS_MAX:
            self._intervals = coalesce(union(intervals), INTERVALS_MAX)

    def add_gaps(self, report: bytes) -> None:
        """Add a progress report. Raises `DecodeError` if it is malformed."""
        for gap in report_gaps(report):
            since_ns = -(2**63) if gap.since_ns is None else gap.since_ns
            # These may end or shorten an earlier gap, which affects all later times.
            is_final = not gap.is_filled and gap.cause not in ("offline", "behind", "retired")
            until_ns = gap.until_ns
            if gap.cause == "not_measured" and until_ns is None:
                self._open_outages.add(gap.id)
                until_ns = since_ns
            elif gap.cause == "not_measured":
                is_final = gap.id in self._open_outages
                self._open_outages.discard(gap.id)
            until_ns = until_ns if is_final and until_ns is not None else 2**63 - 1
            self._gaps_until_ns = max(self._gaps_until_ns, until_ns)
            first_ns = min((self.summary.gaps_ns or (since_ns,))[0], since_ns)
            self.summary.gaps_ns = first_ns, 2**63 - 1 if self._open_outages else self._gaps_until_ns

    def without_keys(self) -> BlockSummary:
        """Return the summary of the batches so far."""
        intervals = coalesce(union(self._intervals), INTERVALS_MAX)
        return msgspec.structs.replace(
            self.summary, intervals=intervals if len(intervals) > 1 else [], corrections=self._corrections
        )

    def with_keys(self) -> BlockSummary:
        """Return the summary with the hashes of its keys, unless there are too many."""
        if len(self.keys) > KEYS_MAX:
            return self.without_keys()
        pairs = (pair for pair in map(split_key, self.keys) if pair[0] is not None)
        parts = {part for pair in pairs for part in pair if part is not None}
        return msgspec.structs.replace(self.without_keys(), keys=_hashes(self.keys), parts=_hashes(parts))


def _hashes(keys: Iterable[str | None]) -> bytes:
    return b"".join(sorted(map(key_hash, keys)))
