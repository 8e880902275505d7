"""`SourceGaps`: the gaps of one source that are not in a report yet."""

from typing import Final, Literal

from meshfold_native import Gap, Report

__all__ = ("SourceGaps",)

#: Beyond this number, the gaps of a cause are merged into one for all keys.
GAPS_MAX: Final = 16

_Cause = Literal["source", "repeat", "retired"]


class SourceGaps:
    """A start of None stands for the watermark of the source."""

    def __init__(self) -> None:
        self._gaps: dict[_Cause, dict[tuple[int | None, int, str | None], None]] = {}

    def __bool__(self) -> bool:
        return bool(self._gaps)

    def add(self, cause: _Cause, since_ns: int | None, until_ns: int, key: str | None = None) -> None:
        """Add a range of event time, of one key or of all."""
        gaps = self._gaps.setdefault(cause, {})
        gaps[since_ns, until_ns, key] = None
        if len(gaps) > GAPS_MAX:
            end_ns = max(gap[1] for gap in gaps)
            key = key if all(gap[2] == key for gap in gaps) else None
            start_ns = min((gap[0] for gap in gaps if gap[0] is not None), default=None)
            starts = [start_ns, *(None for gap in gaps if gap[0] is None)]
            self._gaps[cause] = dict.fromkeys((start, end_ns, key) for start in starts)

    def move_to(self, report: Report, source: int) -> None:
        """Add all gaps to a report, and forget them."""
        for cause, gaps in self._gaps.items():
            for since_ns, until_ns, key in gaps:
                report.gap(Gap(cause, since_ns, until_ns, scope="key" if key else "writer", key=key), source)
        self._gaps = {}
