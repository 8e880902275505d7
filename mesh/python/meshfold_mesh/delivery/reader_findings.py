"""`ReaderFindings`: what one reader has found out by comparing a batch with what it had read before.

Two readers of the same frame can have different findings, and the batch of a live route has none. A reader
that had the events 1 to 3 and gets 7 to 9 finds that 3 events were `missed`, and a gap. If 4 to 6 arrive
afterwards, it finds that they are `late`, that 3 events are `recovered`, and that the gap is filled.
"""

from typing import Final

import msgspec

from meshfold_mesh.delivery.producer_state import ProducerState
from meshfold_native import Gap

__all__ = ("NO_FINDINGS", "ReaderFindings")


class ReaderFindings(msgspec.Struct, frozen=True):
    """The defaults describe a batch that directly follows the previous one of its producer."""

    # The order of the events, which decides their taints.
    #: Whether later events of the same run arrived first.
    late: bool = False
    #: Whether the batch is `late` because it was missing, rather than left unfinished by an earlier reader.
    was_missing: bool = False
    #: Whether earlier batches of other routes of its site are missing, because a link has delayed them.
    is_out_of_order: bool = False
    #: Whether the batch may be a duplicate, because the offset has evicted the numbers that would show it.
    may_repeat: bool = False

    # Counts for the accounts of the reader. Apply them once, however the batch is divided.
    #: The events of its producer that are missing before the batch, and why.
    missed: int = 0
    loss_reason: str = "link_loss"
    #: The events of the batch that an earlier one has counted as `missed`.
    recovered: int = 0
    #: The events of the batch that were counted as expired before their producer stored them again.
    resent: int = 0
    #: The entry with the previous events of the same run, or 0. If it has expired, so may the `missed` ones.
    previous_seq: int = 0

    # Reports that a graph has to get before the events. `Batch.reader_reports` encodes them.
    #: The gaps of its producer that precede the batch, or that the batch fills. A reader of ranges also finds
    #: those that it has skipped.
    gaps: tuple[Gap, ...] = ()
    #: Whether results wait for missing events of its producer from here on. None if that has not changed.
    is_missing: bool | None = None
    #: Encoded progress reports, each after the producer that it is about.
    reports: tuple[tuple[bytes, bytes], ...] = ()

    #: The state of its producer before and after the batch, if the reader keeps one. A checkpoint that does
    #: not cover the batch saves the first, so that the next reader finds the same gaps.
    states: tuple[ProducerState, ProducerState] | None = None

    @property
    def has_reports(self) -> bool:
        """Whether a graph has to get a report before the batch."""
        return bool(self.gaps or self.reports) or self.is_missing is not None


NO_FINDINGS: Final = ReaderFindings()
