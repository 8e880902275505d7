"""Turns the declaration of a pipeline into its tasks."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from meshfold_core.errors import WiringError
from meshfold_core.model.route import Route
from meshfold_mesh.base.partition_key import Key
from meshfold_mesh.consumers.options import ConsumerOptions
from meshfold_mesh.consumers.partitions.assignment import task_names
from meshfold_mesh.consumers.partitions.keys import PartitionBy, Partitioner
from meshfold_mesh.consumers.pipelines.analysis.actor_changes import digest
from meshfold_mesh.consumers.pipelines.graph_definition import GraphDefinition
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring, pipeline_spec

__all__ = ("pipeline_tasks",)


def pipeline_tasks(
    options: ConsumerOptions, wiring: OperatorWiring, key_by: PartitionBy
) -> list[GraphDefinition]:
    """Return the tasks of a pipeline.

    :raises WiringError: if `key_by` does not fit the inputs or the stages
    """
    program = digest((wiring.program, options.key_version))
    wiring = replace(wiring, retry=options.retry or wiring.retry, program=program)
    if wiring.remote_ports and options.failover:
        raise WiringError(
            f"the actors of {options.name} are placed on nodes, so it cannot move to another one",
            fix="remove failover= and partitions=, or remove the placement",
            item="failover",
        )
    if options.partitions is not None:
        keys = _keys(options, wiring, key_by)
        partitioner = Partitioner(
            options,
            wiring.inputs,
            keys,
            wiring.timed_inputs,
            wiring.keyless,
            reads_progress=wiring.reads_progress,
        )
        names = task_names(options.partitions)
        return [GraphDefinition(pipeline_spec(options, wiring, name, partitioner)) for name in names]
    if key_by is not None:
        raise WiringError(
            f"{options.name} has no partitions", fix="pass partitions=, or remove key_by=", item="key_by"
        )
    return [GraphDefinition(pipeline_spec(options, wiring))]


def _keys(options: ConsumerOptions, wiring: OperatorWiring, key_by: PartitionBy) -> Mapping[Route[Any], Key]:
    if not wiring.inputs:
        raise WiringError(
            f"{options.name} reads no route with a history, so it cannot be partitioned",
            fix='declare its input with retention="7d"',
            item="partitions",
        )
    if isinstance(key_by, Mapping):
        if table := next((route for route in wiring.referred_inputs if route in key_by), None):
            raise WiringError(
                f"{options.name} cannot partition {table.text}, because its foreign-key join would spread the"
                " state of one key over several partitions",
                fix="remove that route from key_by=, so that every partition gets all its events",
                item="key_by",
            )
        return dict(key_by)  # pyright: ignore[reportUnknownArgumentType, reportUnknownVariableType]
    if len(wiring.inputs) > 1:
        raise WiringError(
            f"{options.name} reads several routes, so it is not clear which of them are partitioned",
            fix="pass key_by={route: key} for those; every partition gets all events of the others",
            item="key_by",
        )
    if key_by is None and wiring.changes_keys:
        raise WiringError(
            f"{options.name} uses key_by, so the events of one key would be spread over several partitions",
            fix="also pass that key as key_by=",
            item="key_by",
        )
    return dict.fromkeys(wiring.inputs, key_by)
