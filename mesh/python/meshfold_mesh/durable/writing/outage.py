"""`Outage`: a period in which a source has not measured. `core/src/outage.rs` has its meaning for readers."""

from collections.abc import Iterator, Sequence
from typing import Final, Literal

import msgspec

from meshfold_native import Gap, Report

__all__ = ("Outage", "outage_reports")

#: So many outages with long keys fit into a frame.
REPORT_OUTAGES_MAX: Final = 1024


class Outage(msgspec.Struct, array_like=True, frozen=True):
    """An outage of one key of a source, or of all. It includes both of its times."""

    source: int
    scope: Literal["writer", "key"]
    key: str | None
    since_ns: int
    #: no value from before it has a later time
    stale_until_ns: int
    until_ns: int | None = None

    def ended_by(self, first_ns: int, last_ns: int) -> Outage:
        """Return it with its end, given the range of the times at which its keys were measured again."""
        return msgspec.structs.replace(
            self, stale_until_ns=min(self.stale_until_ns, first_ns - 1), until_ns=last_ns - 1
        )


def outage_reports(outages: Sequence[Outage]) -> Iterator[bytes]:
    """Yield the progress reports that state some outages."""
    for start in range(0, len(outages), REPORT_OUTAGES_MAX):
        report = Report()
        for own in outages[start : start + REPORT_OUTAGES_MAX]:
            gap = Gap("not_measured", own.since_ns, own.until_ns, scope=own.scope, key=own.key)
            report.outage(gap, own.stale_until_ns, own.source)
        yield report.encode()
