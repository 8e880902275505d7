"""`Batch`: consecutive events of one producer that have been verified and decrypted.

Readers of live routes, durable routes and other sites all use this type. Its fields say what the producer has
written and when that was stored. What a reader concludes from comparing it with earlier batches belongs in
`ReaderFindings`.
"""

from bisect import bisect_left
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import SeedKey, SourceKey, run_key, source_key
from meshfold_mesh.delivery.reader_findings import NO_FINDINGS, ReaderFindings
from meshfold_native import Report, slice_batch
from meshfold_security.stamps import NO_STAMP, Stamp
from meshfold_security.stored import PROGRESS_SCHEMA

__all__ = ("NO_SEED", "Batch")

NO_SEED: Final = SeedKey(b"")


class Batch(msgspec.Struct, frozen=True):
    """Events encoded in the two sections that docs/reference/batch-format.md describes.

    `payload` is None for a reader that only reads metadata.
    """

    #: The sequence number of the batch's entry in the stream, or 0 if it is live or from an outbox.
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

    # What else a stored frame states.
    #: The fencing token that the sender presented.
    token: int = 0
    #: The sender's hybrid logical clock when it signed the batch.
    hlc: Stamp = NO_STAMP
    #: The description of the schema `schema_id`. It is empty if none is available.
    description: bytes = b""
    #: See `EntryHeader.offsets`.
    offsets: bytes = b""
    #: The seed and the group of its `ProducerId`. It is empty if the producer is a node.
    seed: SeedKey = NO_SEED

    # How it was stored.
    #: When the entry was stored, by the broker's clock, or 0 for a live batch. For a batch from an outbox, it
    #: is when the row was written, and for one from another site, when this site stored it.
    stored_ns: int = 0
    #: For a batch from another site: when that site says it has stored it, but not after `stored_ns`.
    home_ns: int = 0
    #: Whether it was stored again, and so has lost its place among the batches of other routes and producers.
    is_refilled: bool = False
    #: If it was joined from several frames and has sampled events: the last sequence number, `hlc` and
    #: `stored_ns` of each frame.
    frame_times: tuple[tuple[int, Stamp, int], ...] = ()

    # What depends on the reader.
    #: The index of the first event to deliver. The reader already has the earlier ones.
    seen: int = 0
    findings: ReaderFindings = NO_FINDINGS

    @property
    def first_stored_ns(self) -> int:
        """When it was stored at its own site."""
        return self.home_ns or self.stored_ns

    def with_findings(self, **changes: object) -> Batch:
        """Return the batch with other values for some fields of its `findings`."""
        return replace(self, findings=replace(self.findings, **changes))

    def reader_reports(self) -> list[tuple[bytes, bytes]]:
        """Return the reports that a graph has to get before the batch, each with its producer."""
        findings = self.findings
        if not findings.gaps and findings.is_missing is None:
            return list(findings.reports)
        report = Report()
        for gap in findings.gaps:
            report = report.gap(gap)
        if findings.is_missing is not None:
            report = report.missing(findings.is_missing)
        return [*findings.reports, (self.producer, report.encode())]

    def without_reader_reports(self) -> Batch:
        """Return the batch as it remains when a graph has got the reports. A checkpoint then covers those."""
        if not self.findings.has_reports:
            return self
        states = self.findings.states
        return self.with_findings(
            gaps=(), is_missing=None, reports=(), states=states and (states[1], states[1])
        )

    def times_of(self, event_seq: int) -> tuple[Stamp, int]:
        """Return `hlc` and `stored_ns` of the frame that had a sampled event."""
        at = bisect_left(self.frame_times, (event_seq, 0, 0))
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

        `seen` and the counts of its `findings` are 0 in the result. The other findings are in every part.

        :raises DecodeError: if the sections are malformed or contain too few events
        """
        meta = self.meta
        payload = self.payload
        if (start, stop) != (0, self.count):
            source = (self.route.addr.tag, self.producer, self.incarnation)
            meta, section = slice_batch(meta, payload, source, start, stop)
            payload = None if payload is None else section
        findings = self.findings
        if findings.missed or findings.recovered or findings.resent:
            findings = replace(findings, missed=0, recovered=0, resent=0)
        first_seq = self.first_seq + start
        return replace(
            self,
            first_seq=first_seq,
            count=stop - start,
            meta=meta,
            payload=payload,
            seen=0,
            findings=findings,
        )
