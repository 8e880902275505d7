"""`VersionCuts`: where the results of a rebuilt version begin, which is after the last one of their key.

This module uses no network and no clock.

Invariants:
- A tumbling window that spans the cut of its key begins there, in the live graph and in each repair.
- A window up to the cut has no second result. The rebuild publishes those after it.
- If a `key_by` follows the window, the cut is that of its origins: see `OriginTimes`.
- Any other result that may have input of an earlier one is tainted. One that may be missing is a gap.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.record_codec import NEWEST_LEVEL, VersionedCodec
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.analysis.output_shapes import OutputShape
from meshfold_mesh.consumers.pipelines.rebuild.last_results import LastResults, newest_keys
from meshfold_mesh.consumers.pipelines.rebuild.origin_times import OriginTimes, Place
from meshfold_mesh.consumers.pipelines.rebuild.saved_operators import is_widened, saved_widths
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.consumers.ranges import (
    ALL_KEYS,
    FIRST_NS,
    LAST_NS,
    FinalTimes,
    Keys,
    Range,
    key_text,
    span_of,
)
from meshfold_mesh.durable.history.stored_events import digest_of
from meshfold_native import (
    batch_events,
    cut_windows,
    final_times,
    format_level_of,
    hold_back_batch,
    runs_since,
    split_key,
)

__all__ = ("Doubt", "KeyChange", "VersionCuts")

#: How the keys of an output relate to those of the earlier version. `shared`: they are the same, and several
#: windows may have one key and time.
type KeyChange = Literal["unknown", "changed", "same", "shared"]


class _Cut(msgspec.Struct, omit_defaults=True):
    """That of one output. Its defaults apply before the level of corrections."""

    #: the full keys whose first window is shortened, each with the time of its last result
    windows: list[tuple[str | None, int]] = []
    #: whether the earlier version had a result for all its input
    is_dense: bool = False
    #: If the keys have changed: a result that begins up to this time may have input of an earlier one.
    all_ns: int | None = None
    #: The same for a key whose last result is not known. None unless the program has changed.
    others_ns: int | None = None
    #: by how much the input of a window may precede it, because an earlier stage has changed
    inner_ns: int = 0
    #: If the rebuild may withhold results that the earlier version had not published: its `Holding.ns`,
    #: or 1 if only the keys have changed.
    hold_ns: int = 0
    #: by full key: the time of the last of those so far
    withheld_ns: dict[str | None, int] = {}
    #: None unless one of the versions `is_regrouped`
    origins: OriginTimes | None = None


class Doubt(NamedTuple):
    """Results around a cut that only a rewind makes right."""

    output: Route[Any]
    results: Range
    #: Otherwise they are tainted.
    is_missing: bool


_LAST: Final = "closed windows"
#: The time of the last final result before a rebuild, by output and digest of the key.
_LAST_RECORD: Final = VersionedCodec("pipeline.closed_windows", dict[str, dict[bytes, int]], since=4)
_CUTS: Final = "cuts"
_CUTS_RECORD: Final = VersionedCodec("pipeline.cuts", dict[str, _Cut], since=CORRECTIONS_LEVEL)
_SHAPES: Final = "output shapes"
_SHAPES_RECORD: Final = VersionedCodec(
    "pipeline.output_shapes", dict[str, OutputShape], since=CORRECTIONS_LEVEL
)


def _digest(key: str | None) -> bytes:
    device, own = split_key(key)
    return digest_of(own if device is None else (device, own))


def _is_reshaped(old: OutputShape, new: OutputShape) -> bool:
    return (old.holding.timing, old.keys, old.is_regrouped) != (
        new.holding.timing,
        new.keys,
        new.is_regrouped,
    )


def _origin_times(old: OutputShape | None, new: OutputShape, last: LastResults) -> OriginTimes | None:
    if not (new.is_regrouped or (old is not None and old.is_regrouped)):
        return None
    if old is None or old.origins != new.origins:
        return OriginTimes(is_retimed=True)
    return replace(last.origins, is_retimed=old.holding.timing != new.holding.timing)


class VersionCuts:
    """The cuts of a task's outputs, by their addresses."""

    def __init__(self, spec: TaskSpec, saved: Mapping[str, bytes]) -> None:
        self._spec = spec
        self._outputs = {route.address: route for route in spec.outputs if route.address in spec.shapes}
        self._last_ns = _LAST_RECORD.decode(saved[_LAST]) if _LAST in saved else {}
        self._cuts = _CUTS_RECORD.decode(saved[_CUTS]) if _CUTS in saved else {}
        self._before = self.shapes_in(saved)
        self._widths_ns = saved_widths(saved)
        self._shapes = self.parts_of(spec.shapes)
        #: `Rewind.continued` for the cuts that this run has set
        self.continued: Final[dict[str, int]] = {}
        #: what it has found since this list was last cleared
        self.doubts: list[Doubt] = []
        self._changed()

    @staticmethod
    def shapes_in(saved: Mapping[str, bytes]) -> dict[str, OutputShape]:
        """Return the shapes of the version that has written a checkpoint. Level 4 has none."""
        return _SHAPES_RECORD.decode(saved[_SHAPES]) if _SHAPES in saved else {}

    @staticmethod
    def parts_of(shapes: Mapping[str, OutputShape]) -> dict[str, bytes]:
        """Return the parts of a checkpoint that does not come from a run."""
        return {_SHAPES: _SHAPES_RECORD.encode(dict(shapes), CORRECTIONS_LEVEL)} if shapes else {}

    def _changed(self) -> None:
        self._last_ns = {name: own for name, own in self._last_ns.items() if own and name in self._outputs}
        self._cuts = {name: own for name, own in self._cuts.items() if name in self._outputs}
        self._parts = {_LAST: _LAST_RECORD.encode(self._last_ns, NEWEST_LEVEL)} if self._last_ns else {}
        self._parts |= {_CUTS: _CUTS_RECORD.encode(self._cuts, CORRECTIONS_LEVEL)} if self._cuts else {}
        #: Later results are not affected, unless their windows reach back to it.
        self._newest_ns = {address: max(own.values()) for address, own in self._last_ns.items()}
        for address, cut in self._cuts.items():
            times_ns = (self._newest_ns.get(address), cut.all_ns, cut.others_ns)
            self._newest_ns[address] = max((ns for ns in times_ns if ns is not None), default=FIRST_NS)

    def parts(self, graph: Graph) -> dict[str, bytes]:
        """Return its contribution to a checkpoint."""
        return self._parts | self._shapes if format_level_of(graph) >= CORRECTIONS_LEVEL else self._parts

    @property
    def reshaped(self) -> list[str]:
        """The outputs whose results have other input or other times than in the last checkpoint."""
        shapes = self._spec.shapes.items()
        before = ((address, own, self._before.get(address, own)) for address, own in shapes)
        return [address for address, new, old in before if _is_reshaped(old, new)]

    def held_ns(self, address: str) -> int:
        """Return the `Holding.ns` of an output in the last checkpoint, or 0."""
        return self._before[address].holding.ns if address in self._before else 0

    def apply(self, graph: Graph) -> None:
        """Give the cuts to a graph whose operators are installed."""
        for address, cut in self._cuts.items():
            if cut.windows:
                cut_windows(graph, self._outputs[address], dict(cut.windows))

    def is_needed(self, address: str) -> bool:
        """Return whether the results of this version or of the last one wait for later input."""
        shape = self._spec.shapes.get(address)
        return shape is not None and bool(shape.holding.ns or self.held_ns(address))

    @property
    def needs_rebuild(self) -> bool:
        """Whether only a replay finds the results of the input that the earlier version has held."""
        return any(cut.hold_ns for cut in self._cuts.values())

    def follow(
        self, graph: Graph, output: Route[Any], last: LastResults, first_ns: int | None, *, is_edited: bool
    ) -> None:
        """Let the results on an output follow those of the earlier version.

        :param first_ns: from this time on, that version had all input of this one. None if it had not
        :param is_edited: whether it was another program
        """
        address = output.address
        is_window = address in self._spec.widths_ns
        closes_later = self._closes_later(address)
        self._last_ns[address] = {_digest(key): ns for key, ns in last.times_ns.items()}
        old = self._before.get(address)
        new = self._spec.shapes[address]
        cut = _Cut()
        if format_level_of(graph) >= CORRECTIONS_LEVEL:
            self._cuts[address] = cut
            cut.windows = list(cut_windows(graph, output, last.times_ns).items()) if is_window else []
            cut.origins = _origin_times(old, new, last)
        if old is not None and (is_edited or _is_reshaped(old, new)):
            cut.others_ns = last.others_ns if _is_reshaped(old, new) else FIRST_NS
            cut.all_ns = last.newest_ns if old.keys != new.keys else None
            cut.inner_ns = max(old.inner.ns, new.inner.ns) if old.inner.timing != new.inner.timing else 0
            if old.holding.timing != new.holding.timing and not closes_later:
                cut.hold_ns = old.holding.ns
            elif (old.keys, old.is_regrouped) != (new.keys, new.is_regrouped):
                cut.hold_ns = min(1, old.holding.ns)
            cut.is_dense = not old.selects
            first_ns = first_ns if cut.is_dense and old.keys == new.keys else None
        if (is_window or cut.is_dense) and not closes_later:
            is_known = cut.is_dense and first_ns is not None
            since_ns = max(first_ns or 0, last.others_ns + 1) if is_known else LAST_NS
            self.continued[address] = min(last.newest_ns + 1, since_ns)
        self._changed()

    def compare_keys(self, address: str, last: LastResults) -> None:
        """Record whether the keys have changed on an output that needs no cut."""
        if (old := self._before.get(address)) is not None and old.keys != self._spec.shapes[address].keys:
            self._cuts[address] = _Cut(all_ns=last.newest_ns)
            self._changed()

    def _closes_later(self, address: str) -> bool:
        """Return whether the earlier version had finished all input of the windows that a rebuild closes."""
        before_ns = self._widths_ns.get(address, 0)
        after_ns = self._spec.widths_ns.get(address, 0)
        if not is_widened(before_ns, after_ns) or (old := self._before.get(address)) is None:
            return is_widened(before_ns, after_ns)
        new = self._spec.shapes[address]
        waits_as_long = old.holding.ns - before_ns <= new.holding.ns - after_ns or new.holding.ns == LAST_NS
        has_same_input = (old.inner.timing, old.keys) == (new.inner.timing, new.keys)
        return old.is_disjoint and new.is_disjoint and has_same_input and waits_as_long

    def remove(self, results: Range) -> None:
        """Record that a rewind replaces some results."""
        for cut in self._cuts.values():
            cut.windows = [own for own in cut.windows if not results.has(*own)]
        if results.keys == ALL_KEYS:
            self._last_ns = {}
            self._cuts = {address: _Cut(cut.windows) for address, cut in self._cuts.items() if cut.windows}
        self._changed()

    def key_change(self, address: str) -> KeyChange:
        """Return what the cut of an output knows of its keys."""
        if (cut := self._cuts.get(address)) is None:
            return "unknown"
        return "changed" if cut.all_ns is not None else "same" if cut.origins is None else "shared"

    def is_by_key(self, address: str) -> bool:
        """Return whether the last result of a key on an output shows how far that has come."""
        is_dense = address in self._cuts and self._cuts[address].is_dense
        return address in self._last_ns and (is_dense or address not in self._spec.filtered_outputs)

    def select(self, output: OutputBatch, since_ns: int | None) -> tuple[OutputBatch, set[int]]:
        """Return a batch with the taints that it needs, and the numbers of the results to omit.

        :param since_ns: in a rebuild, its `Rewind.continued`, or `LAST_NS` if the output has none
        """
        address = output.address
        cut = self._cuts.get(address) or _Cut()
        if address not in self._newest_ns or not self._is_near(output, cut, since_ns):
            return output, set()
        shape = self._spec.shapes[address]
        route = self._outputs[address]
        times_ns = self._last_ns.get(address, {})
        is_by_key = since_ns != LAST_NS and self.is_by_key(address)
        omitted: set[int] = set()
        tainted: list[Event[Any]] = []
        for event in batch_events(route, output.meta, None, bytes(8), bytes(8), ()):
            key_ns = times_ns.get(digest_of(event.full_key))
            place = _place_of(event, cut, shape, key_ns, is_replayed=since_ns is not None)
            if place.side == "earlier" and (shape.has_window or since_ns is not None):
                omitted.add(event.seq)
            elif since_ns is not None and (
                place.side == "unknown" or (event.time < since_ns and not (is_by_key and place.is_known))
            ):
                omitted.add(event.seq)
                if cut.hold_ns and not event.provisional:
                    key = key_text(event)
                    cut.withheld_ns[key] = max(event.time, cut.withheld_ns.get(key, FIRST_NS))
            elif place.side == "unknown" and shape.has_window:
                omitted.add(event.seq)
                self.doubts += () if event.provisional else [Doubt(route, _range_of(event), True)]
            elif not event.provisional and _may_overlap(event, cut, shape, place.last_ns):
                tainted.append(event)
        if omitted and cut.withheld_ns:
            cut.withheld_ns = newest_keys(cut.withheld_ns)
            self._changed()
        return self._tainted(output, tainted), omitted

    def of_repair(self, output: OutputBatch) -> OutputBatch:
        """Return the results of a repair with the taints that they would have had from the live graph."""
        address = output.address
        cut = self._cuts.get(address) or _Cut()
        if cut.others_ns is None or not self._is_near(output, cut, None):
            return output
        times_ns = self._last_ns.get(address, {})
        tainted = [
            event
            for event in batch_events(self._outputs[address], output.meta, None, bytes(8), bytes(8), ())
            if not (event.provisional or event.replaces or Taint.STATE_PARTIAL in event.taints)
            and _may_overlap(event, cut, self._spec.shapes[address], times_ns.get(digest_of(event.full_key)))
        ]
        return self._tainted(output, tainted)

    def _tainted(self, output: OutputBatch, results: Sequence[Event[Any]]) -> OutputBatch:
        if not results:
            return output
        route = self._outputs[output.address]
        self.doubts += (Doubt(route, _range_of(own), False) for own in results)
        return replace(output, meta=hold_back_batch(output.meta, set(), {own.seq for own in results}))

    def _is_near(self, output: OutputBatch, cut: _Cut, since_ns: int | None) -> bool:
        """Return whether a cut may concern a batch. One that is withheld anyway is read only for gaps."""
        shape = self._spec.shapes[output.address]
        reach_ns = self._newest_ns[output.address] + cut.inner_ns + shape.holding.ns + 1
        # A session may be of any length.
        until_ns = LAST_NS if shape.gap_ns else min(LAST_NS, max(since_ns or FIRST_NS, reach_ns))
        return bool(since_ns != LAST_NS or cut.hold_ns) and bool(runs_since(output.meta, FIRST_NS, until_ns))

    def end_rebuild(self, graph: Graph, now_ns: int) -> None:
        """Find the withheld results that the earlier version may not have reached."""
        for address, cut in self._cuts.items():
            self.doubts += self._missing(graph, address, cut, now_ns) if cut.withheld_ns else ()
            cut.hold_ns = 0
            cut.withheld_ns = {}
        self._changed()

    def _missing(self, graph: Graph, address: str, cut: _Cut, now_ns: int) -> Iterator[Doubt]:
        route = self._outputs[address]
        final = FinalTimes(*final_times(graph, route, ALL_KEYS))
        times_ns = self._last_ns.get(address, {}) if cut.origins is None else {}
        slowest_ns = min(times_ns.values(), default=0), final.least_of(ALL_KEYS)
        for key, until_ns in cut.withheld_ns.items():
            own_ns = times_ns.get(_digest(key), 0), final.of(key)
            reached_ns, final_ns = own_ns if cut.all_ns is None else slowest_ns
            if self._spec.shapes[address].has_window:
                # Only a window waits for all origins, as the earlier stages may have done.
                reached_ns = max(reached_ns, min(final_ns, now_ns) - cut.hold_ns + 1)
            if reached_ns < until_ns:
                yield Doubt(route, Range(Keys("key", key), reached_ns + 1, until_ns), True)


def _range_of(result: Event[Any]) -> Range:
    return Range(Keys("key", key_text(result)), *span_of(result))


def _place_of(
    result: Event[Any], cut: _Cut, shape: OutputShape, key_ns: int | None, *, is_replayed: bool
) -> Place:
    """See `OriginTimes.place_of`."""
    if cut.origins is not None:
        return cut.origins.place_of(result, key_ns, is_replayed=is_replayed)
    # A session ends a pause after its last event.
    is_earlier = key_ns is not None and result.time - max(0, shape.gap_ns - 1) <= key_ns
    return Place("earlier" if is_earlier else "later", key_ns, key_ns is not None)


def _may_overlap(result: Event[Any], cut: _Cut, shape: OutputShape, last_ns: int | None) -> bool:
    """Return whether a result may have input that one of the earlier version has, or lack what follows it."""
    times_ns = (cut.others_ns if last_ns is None else last_ns, cut.all_ns)
    until_ns = max((ns for ns in times_ns if ns is not None), default=FIRST_NS)
    if shape.is_disjoint:
        return span_of(result)[0] - cut.inner_ns <= until_ns
    return result.time <= until_ns and cut.others_ns is not None and shape.holding.ns > 0
