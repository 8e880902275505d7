"""`Batch`: consecutive events of one producer that have been verified and decrypted.

Readers of live routes, durable routes and other sites all use this type.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Any, Final

import msgspec

from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import SeedKey, SourceKey, run_key, source_key
from meshfold_mesh.delivery.producer_state import ProducerState
from meshfold_native import Gap, Report, slice_batch
from meshfold_security.stamps import NO_STAMP, Stamp
from meshfold_security.stored import PROGRESS_SCHEMA

__all__ = ("NO_SEED", "Batch")

NO_SEED: Final = SeedKey(b"")


class Batch(msgspec.Struct, frozen=True):
    """Events encoded in the two sections that docs/reference/batch-format.md describes.

    `payload` is None for a reader that only reads metadata.
    """

    #: The sequence number of the batch's entry in the stream, or 0 for a live batch.
    seq: int
    route: Route[Any]
    #: The node that encrypted and signed the batch.
    sender: bytes
    producer: bytes
    incarnation: bytes
    first_seq: int
    count: int
    schema_id: bytes
    meta: bytes
    payload: bytes | None
    #: The fencing token that the sender presented.
    token: int = 0
    #: Number of leading events that are duplicates from an earlier batch.
    seen: int = 0
    #: Number of events of its producer that are missing before this batch or report. See `GapDetector`.
    missed: int = 0
    #: The entry that holds the last events that the reader had of the same incarnation.
    previous_seq: int = 0
    #: Why those events are missing.
    loss_reason: str = "link_loss"
    #: Whether later events of the same incarnation arrived first.
    late: bool = False
    #: Whether the batch is late because it was missing, rather than left unfinished by an earlier run.
    was_missing: bool = False
    #: how many of its events an earlier batch or report has counted in `missed`
    recovered: int = 0
    #: how many of its events were counted as expired before their producer stored them again
    resent: int = 0
    #: The writer's hybrid logical clock when it signed the batch.
    hlc: Stamp = NO_STAMP
    #: The description of the schema `schema_id`. It is empty in a live batch, or if none is available.
    description: bytes = b""
    #: When the entry was stored, by the broker's clock, or 0 for a live batch. For a batch from an outbox, it
    #: is when the row was written, and for one from another site, when this site stored it.
    stored_ns: int = 0
    #: Whether it was stored again, and so has lost its place among the batches of other routes and producers.
    is_refilled: bool = False
    #: If it was joined from several frames and has sampled events: the last sequence number, `hlc` and
    #: `stored_ns` of each frame.
    frame_times: tuple[tuple[int, Stamp, int], ...] = ()
    #: See `EntryHeader.offsets`.
    offsets: bytes = b""
    #: The gaps of its producer that the reader has found before it, or that it fills. A reader of ranges also
    #: finds those that it has skipped.
    gaps: tuple[Gap, ...] = ()
    #: Whether results wait for missing events of its producer from here on. None if that has not changed.
    is_missing: bool | None = None
    #: Progress reports of the voters that precede it, each with the producer that it is about.
    reports: tuple[tuple[bytes, bytes], ...] = ()
    #: What `ReaderOffset.producers` had before and after it.
    states: tuple[ProducerState, ProducerState] | None = None
    #: For a batch from another site: when that site says it has stored it, but not after `stored_ns`.
    home_ns: int = 0
    #: Whether earlier batches of other routes of its site are missing, because a link has delayed them.
    is_out_of_order: bool = False
    #: The seed and the group of its `ProducerId`, joined. It is empty if the producer is a node.
    seed: SeedKey = NO_SEED
    #: See `ReaderOffset.may_repeat`.
    may_repeat: bool = False

    @property
    def first_stored_ns(self) -> int:
        """When it was stored at its own site."""
        return self.home_ns or self.stored_ns

    @property
    def has_reader_reports(self) -> bool:
        """Whether `reader_reports` has any."""
        return bool(self.gaps or self.reports) or self.is_missing is not None

    def reader_reports(self) -> list[tuple[bytes, bytes]]:
        """Return the reports that a graph has to get before the batch, each with its producer."""
        if not self.gaps and self.is_missing is None:
            return list(self.reports)
        report = Report()
        for gap in self.gaps:
            report = report.gap(gap)
        if self.is_missing is not None:
            report = report.missing(self.is_missing)
        return [*self.reports, (self.producer, report.encode())]

    def without_reader_reports(self) -> Batch:
        """Return what is left to do when the graph has got them."""
        if not self.has_reader_reports:
            return self
        states = self.states and (self.states[1], self.states[1])
        return msgspec.structs.replace(self, gaps=(), is_missing=None, reports=(), states=states)

    def times_of(self, seq: int) -> tuple[Stamp, int]:
        """Return `hlc` and `stored_ns` of the frame that had a sampled event."""
        at = bisect_left(self.frame_times, (seq, 0, 0))
        return self.frame_times[at][1:] if at < len(self.frame_times) else (self.hlc, self.stored_ns)

    @property
    def is_progress(self) -> bool:
        """Whether it is a progress report. That has no events, and its content is in `meta`."""
        return self.schema_id == PROGRESS_SCHEMA

    @property
    def last_seq(self) -> int:
        """The sequence number of the last event."""
        return self.first_seq + self.count - 1

    @property
    def source(self) -> SourceKey:
        """The key of this batch in `ReaderOffset.sources`."""
        return source_key(self.route.addr.tag, run_key(self.producer, self.incarnation))

    def part(self, start: int, stop: int) -> Batch:
        """Return the events from index `start` up to, but not including, `stop`.

        `seen`, `missed`, `recovered` and `resent` are 0 in the result.

        :raises DecodeError: if the sections are malformed or contain too few events
        """
        meta = self.meta
        payload = self.payload
        if (start, stop) != (0, self.count):
            source = (self.route.addr.tag, self.producer, self.incarnation)
            meta, section = slice_batch(meta, payload, source, start, stop)
            payload = None if payload is None else section
        return msgspec.structs.replace(
            self,
            first_seq=self.first_seq + start,
            count=stop - start,
            meta=meta,
            payload=payload,
            seen=0,
            missed=0,
            recovered=0,
            resent=0,
        )
