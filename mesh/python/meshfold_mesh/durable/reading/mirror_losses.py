"""Turns the events that a refill of a mirror has not brought back into gaps.

No position reveals them if their producer stores nothing more. This module uses no network and no clock.
"""

from typing import Final

from msgspec.structs import replace

from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.absent_writers import empty_report
from meshfold_mesh.durable.reading.frames import StoredFrame
from meshfold_mesh.durable.reading.home_position import HomeEntry
from meshfold_native import Gap, Report

__all__ = ("MIRROR_LOSSES", "report_of_loss")

#: The producer of these reports.
MIRROR_LOSSES: Final = b"\xffmirrors"


def report_of_loss(offset: ReaderOffset, frame: StoredFrame, last: HomeEntry, writer: bytes) -> Batch | None:
    """Return a report that events up to an entry at home are lost, unless the reader has begun after that.

    :param writer: a later report about the same writer replaces this one
    """
    entry = frame.entry
    until_ns = min(last.position.time_ns or entry.time_ns, entry.time_ns)
    if until_ns <= (offset.since_ns or 0):
        return None
    gap = Gap("lost", None, until_ns, scope="all", id=int.from_bytes(writer[:7]) + 1)
    report = empty_report(frame.route, MIRROR_LOSSES, MIRROR_LOSSES, entry.seq, entry.time_ns)
    return replace(report, home_ns=until_ns).with_findings(
        reports=((MIRROR_LOSSES, Report().gap(gap).encode()),)
    )
