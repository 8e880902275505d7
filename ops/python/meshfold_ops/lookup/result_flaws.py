"""What explains a stored result besides its causes: gaps, late events and missing rows."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from meshfold_core.errors import GrantDenied, MeshfoldError, TooLarge
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_mesh.protocol.lineage import Cause
from meshfold_mesh.route_lookup.routes import stored_route
from meshfold_ops.lookup.event_line import input_line, key_text
from meshfold_ops.lookup.omissions import EVENTS_MAX, InputEvent, Omissions, find_omissions
from meshfold_ops.lookup.result_marks import Mark

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("Flaws", "Remark", "find_flaws")

#: How far before a tainted result its gaps are looked for.
GAP_LOOKBACK: Final = timedelta(days=31)


class Remark(NamedTuple):
    """A sentence about a result, and the events that it introduces."""

    text: str
    events: Sequence[InputEvent] = ()


@dataclass
class Flaws:
    """The flaws of one event."""

    #: the gaps that may have tainted it
    gaps: list[str] = field(default_factory=list[str])
    #: the gaps of late events that have not, because it was final by then
    late_gaps: list[str] = field(default_factory=list[str])
    outages: list[str] = field(default_factory=list[str])
    omissions: Omissions = field(default_factory=Omissions)

    def document(self) -> dict[str, Any]:
        """Return its fields in the output of `--json`."""
        return {"gaps": [*self.gaps, *self.late_gaps, *self.outages], **msgspec.to_builtins(self.omissions)}

    def remarks(self, limit: int | None) -> Iterator[Remark]:
        """Yield what it says, about up to `limit` missing rows."""
        yield from (Remark(f"it is tainted STATE_PARTIAL: {gap}") for gap in self.gaps)
        yield from (Remark(f"in its window, {outage}") for outage in self.outages)
        if not self.omissions.late_events:
            yield from (Remark(f"it is not tainted, but {gap}") for gap in self.late_gaps)
        if certain := [event for event in self.omissions.late_events if event.is_certain]:
            yield Remark("it lacks these late events:", certain)
        if possible := [event for event in self.omissions.late_events if not event.is_certain]:
            text = "input came late. It may lack these events of its window, which are in no result:"
            yield Remark(text, possible)
        for row in self.omissions.missing_rows[:limit]:
            effect = "it lacks" if all(event.is_certain for event in row.events) else "it may lack"
            effect = "these events were joined with None" if row.is_joined else f"{effect} these events"
            key = key_text(row.device, row.key)
            text = f"{row.table} had no {f'row for{key}' if key else 'matching row'}, so {effect}:"
            yield Remark(text, row.events)
        if limit is not None and len(self.omissions.missing_rows) > limit:
            more = len(self.omissions.missing_rows) - limit
            yield Remark(f"({more} more rows were missing; --expand lists them)")
        for reason in dict.fromkeys(self.omissions.unchecked):
            yield Remark(f"not all late events and missing rows can be named: {reason}")

    def lines(self, limit: int | None) -> Iterator[str]:
        """Yield its lines, with up to `limit` entries in each list."""
        for text, events in self.remarks(limit):
            yield text
            yield from (f"  {input_line(event)}" for event in events[:limit])
            if limit is not None and len(events) > limit:
                yield f"  ({len(events) - limit} more; --expand lists them)"


async def find_flaws(node: Node, tree: Cause, marks: Collection[Mark]) -> Flaws:
    """Return the flaws of the event at the root of a tree. An error becomes a part of their description.

    :param marks: those of that event
    """
    flaws = Flaws(await _gaps(node, tree))
    if not tree.causes or tree.route is None or tree.time is None:
        return flaws
    try:
        r = await stored_route(node, Address.parse(tree.route))
    except MeshfoldError:
        return flaws
    try:
        if r.has_history:
            await _add_window(node, r, tree, tree.time, marks, flaws)
    except GrantDenied:
        pass
    except MeshfoldError as error:
        flaws.omissions.unchecked.append(f"the gaps in its window cannot be read: {error.what}")
    return flaws


async def _add_window(
    node: Node, r: Route[Any], tree: Cause, time_ns: int, marks: Collection[Mark], flaws: Flaws
) -> None:
    # With a limit, the node logs no warning about the gaps, which may be those of other keys.
    read = partial(node.history, r, until=time_ns + 1, limit=EVENTS_MAX)
    results = await read(since=time_ns)
    if results.cursor is not None:
        raise TooLarge(f"more than {EVENTS_MAX} results have its time")
    own = [result for result in results if (result.device, result.key) == (tree.device, tree.key)]
    starts = [result.window_start for result in own if result.window_start is not None]
    past = await read(since=min(starts, default=time_ns), device=tree.device, key=tree.key)
    flaws.outages += (str(gap) for gap in past.gaps if starts and gap.reason == "not_measured")
    # History has no result that an update or a rewind has replaced. The gaps are those of its successor.
    result = next((result for result in own if result.id == tree.event), None)
    if result is None or result.provisional:
        return
    gaps = [
        gap
        for gap in past.gaps
        if gap.producer is not None or gap.reason in ("late", "dropped")
        if gap.reason != "not_measured" and gap.key in (None, tree.key)
        if gap.until is None or gap.until >= time_ns
    ]
    if Taint.STATE_PARTIAL not in tree.taints:
        flaws.late_gaps += (str(gap) for gap in gaps if gap.reason == "late")
    reasons = {gap.reason for gap in gaps}
    if tree.task is not None or gaps:
        flaws.omissions = await find_omissions(node, result, results, reasons)
    if "closed" in marks and "late" not in reasons:
        # No gap says whether input has come after the period was closed.
        absent = (await find_omissions(node, result, results, {*reasons, "late"})).late_events
        flaws.omissions.late_events += (event for event in absent if event.is_certain)


async def _gaps(node: Node, tree: Cause) -> list[str]:
    """Describe each gap that may have tainted an event."""
    if Taint.STATE_PARTIAL not in tree.taints or tree.route is None or tree.time is None:
        return []
    try:
        r = await stored_route(node, Address.parse(tree.route))
        # A running total or a session also depends on earlier gaps.
        for lookback in (timedelta(0), timedelta(days=1), GAP_LOOKBACK):
            at = datetime.fromtimestamp(tree.time // 10**9, UTC)
            past = await node.history(
                r, since=at - lookback, until=at + timedelta(seconds=1), device=tree.device, key=tree.key
            )
            gaps = [gap for gap in past.gaps if gap.producer is not None and gap.reason != "not_measured"]
            if gaps := [gap for gap in gaps if gap.reason != "tainted"] or gaps:
                return list(map(str, gaps))
    except MeshfoldError as error:
        return [f"its gaps cannot be read: {error.what}"]
    return [
        f"its route has no gap in the {GAP_LOOKBACK.days} days before it, so see the taints of its causes"
    ]
