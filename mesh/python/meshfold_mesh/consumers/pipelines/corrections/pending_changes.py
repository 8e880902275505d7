"""`PendingChanges`: what a repair has found, and no checkpoint has yet. This module uses no network."""

from collections import Counter, deque
from collections.abc import Callable, Container, Mapping, Sequence
from itertools import groupby
from typing import Any, Final, Literal

from msgspec.structs import replace

from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.corrections.change_groups import (
    GROUP_BYTES_MAX,
    change_groups,
    size_of,
)
from meshfold_mesh.consumers.pipelines.corrections.difference import Change
from meshfold_mesh.consumers.pipelines.corrections.repair import RepairOutcome
from meshfold_mesh.consumers.ranges import Keys, Range, key_text
from meshfold_native import finalize_batch, hold_back_batch, publish_revisions

__all__ = ("PendingChanges",)

#: The most corrections in one checkpoint.
CHANGES_MAX: Final = 4096

type _Revision = tuple[
    Literal["addition", "overlap", "replacement", "withdrawal"], Event[Any], Event[Any] | None
]


class PendingChanges:
    """Those of one repair."""

    def __init__(
        self, graph: Graph, output: Route[Any], outcome: RepairOutcome, counters: Counter[str]
    ) -> None:
        self._graph = graph
        self._output = output
        self._counters = counters
        self._changes = deque(change_groups(outcome.changes))
        #: Each checkpoint then has one batch, so that no group is divided.
        self._has_groups = len(self._changes) < len(outcome.changes)
        self._present = deque(outcome.present)
        self._changed_keys = {key_text(own.event) for own in outcome.changes if outcome.present}
        #: the last results of the keys whose present state a further repair has to publish
        self.unsent: Final[list[Range]] = []

    @property
    def is_done(self) -> bool:
        """Whether it has published all."""
        return not (self._changes or self._present)

    def publish(
        self,
        room_bytes: int,
        overtaken: Mapping[str | None, int],
        later_keys: Container[str | None],
        take: Callable[[], list[OutputBatch]],
        *,
        keeps_origins: bool,
    ) -> list[OutputBatch]:
        """Return the corrections for a checkpoint. See `Repairs.publish`.

        :param overtaken: by key, the time of the last live result since the repair began
        :param later_keys: see `Restoration`
        :param keeps_origins: whether a final result names the origins of the provisional one
        """
        changes: list[Change] = []
        room_bytes = min(room_bytes, GROUP_BYTES_MAX) if self._has_groups else room_bytes
        while not self.is_done and (
            not changes
            or (
                len(changes) < CHANGES_MAX and room_bytes > size_of(self._changes[0] if self._changes else ())
            )
            # A result that stays is published together with the erasure of its earlier versions.
            or (self._changes and _follows(changes[-1], self._changes[0][0]))
        ):
            more = self._changes.popleft() if self._changes else self._next_present(overtaken, later_keys)
            changes += more
            room_bytes -= size_of(more)
        finals, updates = self._publish(changes)
        self._counters["corrected"] += len(changes) - len(finals)
        outputs = [
            replace(own, meta=finalize_batch(own.meta, finals, keeps_origins)) if finals else own
            for own in take()
        ]
        return [replace(o, meta=hold_back_batch(o.meta, updates, set())) if updates else o for o in outputs]

    def _next_present(
        self, overtaken: Mapping[str | None, int], later_keys: Container[str | None]
    ) -> list[Change]:
        present = self._present.popleft()
        key = key_text(present.result)
        if key not in overtaken and key not in later_keys:
            return present.changes(is_news=present.has_changed)
        if key not in overtaken or present.change or key in self._changed_keys:
            time_ns = overtaken.get(key, present.result.time)
            self.unsent.append(Range(Keys("key", key), time_ns, time_ns))
        return [present.change] if present.change else []

    def _publish(self, changes: Sequence[Change]) -> tuple[dict[int, Event[Any]], set[int]]:
        """Return the provisional results that the events replace, by the numbers of those.

        The second value has the numbers of the events that are provisional themselves.
        """
        finals: dict[int, Event[Any]] = {}
        updates: set[int] = set()
        for taints, run in groupby(changes, _taints_of):
            alike = list(run)
            events = publish_revisions(self._graph, self._output, list(map(_revision_of, alike)), taints)
            for event, own in zip(events, alike, strict=True):
                if own.kind in ("final", "update"):
                    finals[event.seq] = own.stored or event
                if own.kind == "update":
                    updates.add(event.seq)
        return finals, updates


def _follows(before: Change, change: Change) -> bool:
    return before.kind == "erasure" and change.kind != "erasure"


def _taints_of(change: Change) -> list[Taint]:
    if change.kind == "erasure":
        return [Taint.STATE_ERASED]
    is_first = change.kind in ("final", "update")
    return [*[Taint.STATE_RECOMPUTED] * (not is_first), *[Taint.STATE_PARTIAL] * change.is_marked]


def _revision_of(change: Change) -> _Revision:
    match change.kind:
        case "final" | "update":
            return "addition", change.event, None
        case "erasure":
            return "withdrawal", change.event, change.stored
        case kind:
            return kind, change.event, change.stored
