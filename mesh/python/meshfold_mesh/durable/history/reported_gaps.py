"""`ReportedGaps`: the gaps of a history query that sequence numbers do not show.

Suppose that a sensor is unplugged from 10:00 to 10:05. Its events are numbered without a gap, but its source
reports one twice, under the same id: first without an end, then with it. A query keeps the newest report of
each gap, if that concerns its selection. A frame that the query has rejected is a gap, too.

The gaps travel in the query's cursor, so their number is limited. Beyond a limit they are merged, which may
widen a gap.
"""

from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec.structs import replace

from meshfold_core.history.gap import Gap, GapReason
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.reading.mirror_losses import MIRROR_LOSSES
from meshfold_mesh.protocol.field_types import Int64
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import gap_sources, limit_report, report_gaps, split_key

__all__ = ("ReportedGaps",)

#: The gaps, and the outages, that are listed one by one.
GAPS_MAX: Final = 64
OUTAGES_MAX: Final = 256
#: The reasons that differ from the names of their causes, because they are about the input of a pipeline.
_REASONS: Final = {"lost": "input_lost", "late_version": "late"}


def _hash_of(name: bytes) -> int:
    return int.from_bytes(blake2b(name, digest_size=7).digest())


class _Reported(msgspec.Struct, array_like=True):
    route: str
    reason: GapReason
    since: Int64 | None
    until: Int64 | None
    device: str | None
    key: str | None
    #: the tag of the producer at the start of the chain
    root: bytes

    def include(self, other: _Reported) -> None:
        """Widen this gap so that it covers another one. None means any time, device or key."""
        self.since = None if self.since is None or other.since is None else min(self.since, other.since)
        self.until = None if self.until is None or other.until is None else max(self.until, other.until)
        self.device = self.device if self.device == other.device else None
        self.key = self.key if self.key == other.key else None
        self.root = self.root if self.root == other.root else b""

    def public(self, name_of: Callable[[bytes], str]) -> Gap:
        root = name_of(self.root) if self.root else None
        return Gap(self.route, self.reason, None, self.since, self.until, self.device, self.key, root)


class ReportedGaps(msgspec.Struct, array_like=True):
    """The gaps that one query has read and selected."""

    #: By producer and id. Beyond `GAPS_MAX`, there is one merged gap for each reason.
    known: dict[bytes, _Reported] = {}
    #: The gaps with the reason `not_measured`, which are many, and must not displace the others. By producer,
    #: id and route. Beyond `OUTAGES_MAX`, those that have ended are merged into one for each route.
    outages: dict[bytes, _Reported] = {}
    #: By route: the further outages that have not ended, as the sum of the hashes of their names, and their
    #: merged gap. Each end subtracts its hash, and the gap is removed at 0. A report that is repeated, or an
    #: end whose start has expired, therefore keeps it open, and cannot end another outage.
    open_outages: dict[str, tuple[int, _Reported]] = {}

    def record(
        self, report: Batch, selection: Selection, device: str | None, superseded_ns: int
    ) -> dict[bytes, int]:
        """Apply a progress report. Return the sources of its selected gaps, other than outages.

        :param device: what the placeholders of the route stand for
        :param superseded_ns: the time from which a rewind has replaced the results of its producer
        :raises DecodeError: if it is malformed
        """
        # The reader itself reports the losses of a mirror. Those are events of this route, not of an input.
        is_of_mirror = report.producer == MIRROR_LOSSES
        content = report.findings.reports[0][1] if is_of_mirror else report.meta
        if superseded_ns < NEVER:
            content = limit_report(content, superseded_ns, report.stored_ns)
        gaps = report_gaps(content, report.producer, device)
        sources = gap_sources(content) if gaps else {}
        selected: dict[bytes, int] = {}
        for gap in gaps:
            # 1. This report of the gap replaces the previous one.
            name = report.producer + gap.id.to_bytes(8)
            self.known.pop(name, None)
            # 2. Skip a gap that no report selects: one of another device or key, or that begins too late.
            gap_device, key = split_key(gap.key)
            gap_device = gap_device or device
            has_device = None in (gap_device, selection.device) or f"{selection.device}/".startswith(
                f"{gap_device}/"
            )
            has_key = gap.scope != "key" or selection.key in (None, key)
            if not (has_device and has_key and selection.overlaps(gap.since_ns, None)):
                continue
            # 3. Keep it, unless it is filled or has ended before the selection.
            is_selected = not gap.is_filled and selection.overlaps(gap.since_ns, gap.until_ns)
            reason: GapReason = msgspec.convert(_REASONS.get(gap.cause, gap.cause), GapReason)
            new = _Reported(report.route.text, reason, gap.since_ns, gap.until_ns, gap_device, key, gap.root)
            if is_selected and gap.id in sources:
                selected[name] = sources[gap.id]
            if reason == "not_measured":
                self._record_outage(name + report.route.tag, new, is_selected=is_selected)
            elif is_selected:
                self._add(name, replace(new, reason="lost", root=b"") if is_of_mirror else new)
        return selected

    def _record_outage(self, name: bytes, new: _Reported, *, is_selected: bool) -> None:
        was_listed = self.outages.pop(name, None) is not None
        if new.until is not None and not was_listed and new.route in self.open_outages:
            self._merge_open(new, -_hash_of(name))
        if is_selected and len(self.outages) < OUTAGES_MAX:
            self.outages[name] = new
        elif is_selected and new.until is None:
            self._merge_open(new, _hash_of(name))
        elif is_selected:
            self.outages.setdefault(new.route.encode(), new).include(new)

    def _merge_open(self, new: _Reported, change: int) -> None:
        total, merged = self.open_outages.pop(new.route, (0, new))
        if new.until is None:
            merged.include(new)
        if total := (total + change) % 2**63:
            self.open_outages[new.route] = total, merged

    def record_rejection(self, route: str, device: str | None) -> None:
        """Record that a route lacks events of any time, because a frame was rejected."""
        name = f"rejected {route}".encode()
        if name not in self.known:
            self._add(name, _Reported(route, "lost", None, None, device, None, b""))

    def _add(self, name: bytes, new: _Reported) -> None:
        if len(self.known) < GAPS_MAX:
            self.known[name] = new
        else:
            self.known.setdefault(new.reason.encode(), new).include(new)

    def reported_by(self, producer: bytes, sources: Mapping[bytes, int]) -> dict[tuple[int, int], Gap]:
        """Return the gaps of a producer, by the source and the id in their report.

        :param sources: what `record` has returned
        """
        return {
            (sources[name], int.from_bytes(name[-8:]) ^ sources[name]): gap.public(bytes.hex)
            for name, gap in self.known.items()
            if name[:-8] == producer and name in sources
        }

    def of_their_producers(self, name_of: Callable[[bytes], str]) -> list[tuple[bytes, Gap]]:
        """Return those of `gaps` that a producer has reported of its own events, each with that producer."""
        known = self.known.items()
        return [(gap.root, gap.public(name_of)) for name, gap in known if gap.root and name[:-8] == gap.root]

    def gaps(self, name_of: Callable[[bytes], str]) -> Iterable[Gap]:
        """Return each gap once, although several stages or partitions may have reported it."""
        merged = (outage for _, outage in self.open_outages.values())
        reported = *self.known.values(), *self.outages.values(), *merged
        return dict.fromkeys(gap.public(name_of) for gap in reported)
