"""`Selection`: the conditions of a history query."""

from __future__ import annotations

from typing import NamedTuple

from meshfold_core.history.gap import Gap
from meshfold_mesh.log.summary import BlockSummary, key_hash

__all__ = ("Selection",)


class Selection(NamedTuple):
    """Event times in ns, from `since` up to but excluding `until`, and a key. None is no condition."""

    since: int | None = None
    until: int | None = None
    key: str | None = None

    def touches(self, gap: Gap) -> bool:
        """Return whether an event of a gap may be selected."""
        return self._overlaps(gap.since, gap.until)

    def may_match(self, summary: BlockSummary) -> bool:
        """Return whether an event of a block may be selected."""
        may_have_key = self.key is None or summary.keys is None or key_hash(self.key) in summary.keys
        return may_have_key and self._overlaps(summary.min_ns, summary.max_ns)

    def _overlaps(self, min_ns: int | None, max_ns: int | None) -> bool:
        is_before = max_ns is not None and self.since is not None and max_ns < self.since
        is_after = min_ns is not None and self.until is not None and min_ns >= self.until
        return not is_before and not is_after
