"""Predicts which actors of a gateway a revision rebuilds, without a node."""

from meshfold_core.errors import WiringError
from meshfold_core.graph import Graph
from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.kernel.kernel import set_hooks
from meshfold_core.model.clocks import ManualClock
from meshfold_core.model.failure_policy import Retry
from meshfold_core.operators.operator import Background
from meshfold_mesh.consumers.pipelines.analysis.actor_changes import (
    ActorChanges,
    ActorDefinition,
    actor_definitions,
)
from meshfold_mesh.consumers.pipelines.analysis.dependencies import Dependencies
from meshfold_mesh.consumers.pipelines.operators_task import Build

__all__ = ("predict_rebuild",)


def predict_rebuild(before: Build, after: Build) -> list[str]:
    """Return the names of the actors whose state is rebuilt if `after` replaces `before`.

    No actor starts, and no saved state is read.
    """
    with Graph(clock=ManualClock()) as old_graph, Graph(clock=ManualClock()) as new_graph:
        old, old_definitions = _install(before, old_graph)
        new, new_definitions = _install(after, new_graph)
        unfit = {
            name for name in old.actors.keys() & new.actors if not _fits(old.actors[name], new.actors[name])
        }
        rebuilt = unfit | ActorChanges(new, old_definitions, new_definitions).windows
        return sorted(new.actors[name].name for name in rebuilt)


def _install(build: Build, graph: Graph) -> tuple[Dependencies, dict[str, ActorDefinition]]:
    # In the graph of a consumer, the actors are installed but do not start.
    set_hooks(graph, hooks := ConsumerHooks(Retry(0)))
    build(graph)
    dependencies = Dependencies(graph)
    return dependencies, actor_definitions(dependencies, hooks.initial)


def _fits(old: Background, new: Background) -> bool:
    shape = old.state_shape(is_final=True)
    try:
        new.check_state(new.name, shape)
    except WiringError:
        return shape.is_empty
    return True
