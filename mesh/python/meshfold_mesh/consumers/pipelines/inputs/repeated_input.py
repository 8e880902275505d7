"""What a task leaves out of the output of a pipeline that was rewound."""

from dataclasses import replace
from typing import Any

from meshfold_core.model.event import Event
from meshfold_core.model.registry import Taint
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.consumers.work_item import WorkItem
from meshfold_mesh.protocol.supersessions import NEVER
from meshfold_native import clear_recomputed, correction_indices

__all__ = ("current_items",)


def current_items(
    spec: TaskSpec, route: Route[Any], items: list[WorkItem], superseded_ns: int
) -> list[WorkItem]:
    """Return the work items that a task takes of a batch.

    :param superseded_ns: see `KnownSupersessions.superseded_ns`
    """

    def current(events: list[Event[Any]]) -> list[Event[Any]]:
        if superseded_ns < NEVER:
            events = [event for event in events if event.time < superseded_ns]
        if spec.kind != "pipeline" or correction_indices(events, True):
            return events
        # The taint would stay in the state.
        if (cleared := clear_recomputed(events)) is None:
            return events
        if any(port.route == route for port in spec.remote_ports):
            # An actor on another node has replayed what this task has already had.
            return [event for event in events if Taint.STATE_RECOMPUTED not in event.taints]
        return cleared

    return [
        item if events is item.events else replace(item, events=events)
        for item in items
        if (events := current(item.events))
    ]
