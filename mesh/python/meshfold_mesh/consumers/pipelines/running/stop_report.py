"""Decides on which outputs a pipeline can say that it stops with nothing left to send.

If its node is then retired, these outputs have no gap. So no input may be left or still come, and no stage
may hold events: an open window is lost with the node.
"""

from typing import Any

from meshfold_core.model.route import Route
from meshfold_mesh.base.producer_keys import producer_of
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.analysis.lookback import holds_events
from meshfold_mesh.consumers.pipelines.inputs.task_inputs import TaskInputs
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.runner import RunContext

__all__ = ("plan_stop_report",)


def plan_stop_report(
    context: RunContext, state: TaskGraph, checkpoints: Checkpoints, inputs: TaskInputs
) -> bool:
    """Call it before the last checkpoint of a run. Return whether that has such a report."""
    me = context.me
    task = state.task
    spec = state.spec
    is_last_run = me.shutdown.has_begun and checkpoints.is_local
    has_other_input = not spec.inputs or spec.live_inputs or spec.remote_ports
    is_busy = task.has_workers or task.has_work() or task.is_paused() or state.replay.is_active
    if task.progress is None or not is_last_run or has_other_input or is_busy or not inputs.has_read_own_rows:
        return False
    offset = inputs.offset()

    def has_ended(route: Route[Any]) -> bool:
        share = context.durable.shared(route.address)
        if share is None or not share.reporter.has_only_stopped_sources:
            return False
        producers = {producer_of(name) for name in offset.producers_of(route.addr.tag)}
        return share.outbox.written >= share.outbox.last_batch and producers <= {me.identity.tag}

    dependencies = Dependencies(state.graph)

    def is_finished(output: Route[Any]) -> bool:
        before = dependencies.upstream([output])
        return (
            all(has_ended(route) for route in spec.inputs if route in before.routes)
            and not any(holds_events(dependencies, name) for name in before.operators)
            and not before.routes.isdisjoint(spec.inputs)
        )

    return task.progress.plan_stop(is_finished)
