"""`SupersededInputs`: gives a pipeline one version of the results of the pipelines before it.

Invariant: a pipeline takes a recomputed event only if its state lacks the results that the event replaces.
It then takes it without the taint, which would otherwise stay in its state.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.supersessions import KnownSupersessions, state_of
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.protocol.gaps import rewind_command
from meshfold_mesh.protocol.supersessions import NEVER, Supersession
from meshfold_native import clear_recomputed, correction_indices, limit_report

__all__ = ("SupersededInputs",)


class SupersededInputs:
    """The selection of one run."""

    def __init__(self, graph: TaskGraph, known: KnownSupersessions) -> None:
        self._graph = graph
        self._known = known
        self._applied = graph.commands.supersessions
        #: the inputs that a rewind can correct
        self._inputs = [route for route in graph.spec.inputs if route not in graph.spec.ordered_inputs]
        #: called with the state whose recomputed events it skips
        self.on_skipped: Callable[[bytes], object] = len

    def _record(self, batch: Batch, route: Route[Any]) -> Supersession | None:
        if route in self._graph.spec.ordered_inputs:
            return None
        return self._applied.of(batch, route, self._known)

    def events(self, batch: Batch, route: Route[Any], items: list[WorkItem]) -> list[WorkItem]:
        """Return the work items that the task takes of a batch of an input."""
        record = self._record(batch, route)
        if record is not None and (since_ns := record.superseded_ns) < NEVER:
            items = [replace(item, events=[e for e in item.events if e.time < since_ns]) for item in items]
        selected: list[WorkItem] = []
        for item in items:
            is_rewound = self._graph.spec.kind == "pipeline" and not correction_indices(item.events, True)
            events = clear_recomputed(item.events) if is_rewound else None
            if events is not None and record is None and route not in self._graph.spec.table_inputs:
                events = [event for event in item.events if Taint.STATE_RECOMPUTED not in event.taints]
                self.on_skipped(state_of(batch))
                saved = self._graph.results.kept.saved
                times_ns = (event.time for event in item.events if Taint.STATE_RECOMPUTED in event.taints)
                saved.skipped_ns = min([saved.skipped_ns, *times_ns])
            if item.events if events is None else events:
                selected.append(item if events is None else replace(item, events=events))
        return selected

    def report(self, batch: Batch, route: Route[Any], content: bytes) -> bytes:
        """Return the progress that the task takes of a batch of an input.

        :raises DecodeError: if it is not valid
        """
        record = self._record(batch, route)
        if record is None or record.superseded_ns == NEVER:
            return content
        return limit_report(content, record.superseded_ns, self._graph.input_time(batch))

    def apply(self) -> int:
        """Apply all known rewinds, because the task replays its inputs.

        Return the event time from which on that changes its inputs, or `NEVER`.
        """
        since_ns = self.outdated_ns
        self._applied.apply(self._inputs, self._known)
        return since_ns

    @property
    def outdated_ns(self) -> int:
        """The event time from which on it has read superseded results, or `NEVER`."""
        since_ns = min(self._applied.unapplied(self._inputs, self._known), default=(NEVER,))[0]
        return NEVER if since_ns == NEVER else min(since_ns, self._graph.results.kept.saved.skipped_ns)

    def check(self, node: str, *, will_rewind: bool) -> None:
        """Report a problem if it has read superseded results, and no command is going to correct it.

        :param node: the node that has its checkpoint, or an empty string with failover
        """
        problems = self._graph.graph.problems
        earliest = min(self._applied.unapplied(self._inputs, self._known), default=None)
        if earliest is None or will_rewind:
            problems.clear("superseded")
            return
        address = earliest[1]
        problems.report(
            "superseded",
            f"it has read results of {parse_address(address).short} that a rewind has superseded",
            fix=f"run `{rewind_command(self._graph.spec.name.consumer, self.outdated_ns, node)}`",
        )
