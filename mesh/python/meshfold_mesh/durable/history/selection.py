"""`Selection`: the conditions of a history query."""

from typing import Any, NamedTuple

from meshfold_core.history.gap import Gap
from meshfold_core.model.route import Route
from meshfold_mesh.durable.summary import BlockSummary, key_hash

__all__ = ("Selection",)


class Selection(NamedTuple):
    """Event times in ns, from `since` up to but excluding `until`, a key and a device.

    None is no condition.
    """

    since: int | None = None
    until: int | None = None
    key: str | None = None
    device: str | None = None

    def stored(self, route: Route[Any]) -> Selection:
        """Return the conditions on the stored fields. With placeholders, the device comes from the route."""
        return self._replace(device=None) if route.placeholders else self

    def touches(self, gap: Gap) -> bool:
        """Return whether an event of a gap may be selected."""
        return self.overlaps(gap.since, gap.until)

    def may_match(self, summary: BlockSummary) -> bool:
        """Return whether an event or a gap of a block may be selected."""
        if summary.gaps_ns is not None and self.overlaps(*summary.gaps_ns):
            return True
        if not self.overlaps(summary.min_ns, summary.max_ns):
            return False
        has_time = not summary.intervals or any(self.overlaps(*times) for times in summary.intervals)
        return has_time and self._may_have_parts(summary)

    def may_have_corrections(self, summary: BlockSummary) -> bool:
        """Return whether a correction of a block may be selected."""
        return any(self.overlaps(*times) for times in summary.corrections) and self._may_have_parts(summary)

    def may_have_value(self, summary: BlockSummary) -> bool:
        """Return whether an event of a block, or a value of its snapshots, may have the key."""
        bounds = summary.snapshot_keys
        is_in_snapshot = bounds is not None and bounds[0] <= key_hash(self.key) <= bounds[1]
        return is_in_snapshot or (bool(summary.events) and self._may_have_parts(summary))

    def _may_have_parts(self, summary: BlockSummary) -> bool:
        if summary.keys is None:
            return True
        if self.device is not None and key_hash(self.device) not in summary.parts:
            return False
        if self.key is None:
            return True
        # The full key of a key that is not printable can differ from it.
        wanted = key_hash(self.key)
        return wanted in summary.keys or wanted in summary.parts or not self.key.isprintable()

    def overlaps(self, min_ns: int | None, max_ns: int | None) -> bool:
        """Return whether a time between two inclusive bounds may be selected."""
        is_before = max_ns is not None and self.since is not None and max_ns < self.since
        is_after = min_ns is not None and self.until is not None and min_ns >= self.until
        return not is_before and not is_after
