"""The gaps that sequence numbers do not show: those that producers report, and those of rejected frames."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from meshfold_core.history.gap import Gap, GapReason
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.durable.reading.mirror_losses import MIRROR_LOSSES
from meshfold_mesh.protocol.field_types import Int64
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import limit_report, report_gaps, split_key

__all__ = ("ReportedGaps",)

#: A cursor contains the gaps. Beyond so many, further ones are merged by reason.
GAPS_MAX: Final = 64
#: The same for outages, which are merged by route.
OUTAGES_MAX: Final = 256
#: The reasons that differ from the names of their causes, because they are about the input of a pipeline.
_REASONS: Final = {"lost": "input_lost", "late_version": "late"}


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
        self.since = None if self.since is None or other.since is None else min(self.since, other.since)
        self.until = None if self.until is None or other.until is None else max(self.until, other.until)
        self.device = self.device if self.device == other.device else None
        self.key = self.key if self.key == other.key else None
        self.root = self.root if self.root == other.root else b""


class ReportedGaps(msgspec.Struct, array_like=True):
    """The gaps that one query has read and selected."""

    #: by producer and id
    known: dict[bytes, _Reported] = {}
    #: those with the reason `not_measured`. They are many, and must not displace the others
    outages: dict[bytes, _Reported] = {}
    #: by route: how many of its merged outages have not ended, and what they cover
    open_outages: dict[str, tuple[int, _Reported]] = {}

    def record(self, report: Batch, selection: Selection, device: str | None, superseded_ns: int) -> None:
        """Apply a progress report.

        :param device: what the placeholders of the route stand for
        :raises DecodeError: if it is malformed
        """
        is_of_mirror = report.producer == MIRROR_LOSSES
        content = report.reports[0][1] if is_of_mirror else report.meta
        if superseded_ns < NEVER:
            content = limit_report(content, superseded_ns, report.stored_ns)
        for gap in report_gaps(content, report.producer, device):
            name = report.producer + gap.id.to_bytes(8)
            self.known.pop(name, None)
            own, key = split_key(gap.key)
            own = own or device
            has_device = None in (own, selection.device) or f"{selection.device}/".startswith(f"{own}/")
            has_key = gap.scope != "key" or selection.key in (None, key)
            if not (has_device and has_key and selection.overlaps(gap.since_ns, None)):
                continue
            is_selected = not gap.is_filled and selection.overlaps(gap.since_ns, gap.until_ns)
            reason: GapReason = msgspec.convert(_REASONS.get(gap.cause, gap.cause), GapReason)
            new = _Reported(report.route.text, reason, gap.since_ns, gap.until_ns, own, key, gap.root)
            if reason == "not_measured":
                self._record_outage(name + report.route.tag, new, is_selected=is_selected)
            elif is_selected:
                self._add(
                    name, msgspec.structs.replace(new, reason="lost", root=b"") if is_of_mirror else new
                )

    def _record_outage(self, name: bytes, new: _Reported, *, is_selected: bool) -> None:
        count, merged = self.open_outages.pop(new.route, (0, new))
        if self.outages.pop(name, None) is None and new.until is not None:
            count -= 1
        if is_selected and len(self.outages) < OUTAGES_MAX:
            self.outages[name] = new
        elif is_selected and new.until is None:
            count += 1
            merged.include(new)
        elif is_selected:
            self.outages.setdefault(new.route.encode(), new).include(new)
        if count > 0:
            self.open_outages[new.route] = count, merged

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

    def gaps(self, name_of: Callable[[bytes], str]) -> Iterator[Gap]:
        """Yield each gap once, although several stages or partitions may have reported it."""
        merged = (outage for _, outage in self.open_outages.values())
        yield from dict.fromkeys(
            Gap(
                own.route,
                own.reason,
                None,
                own.since,
                own.until,
                own.device,
                own.key,
                name_of(own.root) if own.root else None,
            )
            for own in (*self.known.values(), *self.outages.values(), *merged)
        )
