"""Applies `consumer rewind` to a task that cannot be restored.

A running task applies commands itself. A rewind needs nothing from the checkpoint, so it also repairs a task
whose checkpoint is corrupt, or incompatible with the program or with this release.
"""

import os
from typing import Final

from meshfold_core.errors import MeshfoldError, SchemaMismatch, StoreDamaged, UnsupportedFormat, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.partitions.assignment import ASSIGNMENT, has_run
from meshfold_mesh.consumers.runner import RunContext, TaskDefinition
from meshfold_mesh.protocol.consumers import CONSUMER_PENDING, ConsumerCommand, PendingQuery

__all__ = (
    "STATE_LOSS",
    "accepts_state_loss",
    "discard_if_requested",
    "is_repairable",
    "is_state_loss",
    "pending_repair",
)

#: The timeout in seconds for the voters. The next attempt to restore the task asks again.
ASK_S: Final = 1.0
#: The field `because` of the error that rejects a version which would lose state.
STATE_LOSS: Final = "state_loss"

_log = get_logger("meshfold.mesh")


def is_repairable(task: TaskDefinition, checkpoints: Checkpoints, error: MeshfoldError) -> bool:
    """Return whether discarding the checkpoint can resolve an error of `TaskDefinition.open`."""
    return (
        task.kind != "queue"
        and has_run(checkpoints.state.parts)
        and isinstance(error, StoreDamaged | UnsupportedFormat | SchemaMismatch | WiringError)
        and error.fields.get("because") != "start"
    )


async def pending_repair(
    context: RunContext, task: TaskDefinition, *, failover: bool
) -> ConsumerCommand | None:
    """Return the pending command if it is a rewind, and the voters respond."""
    query = PendingQuery(task.name.consumer, task.name.task, failover=failover)
    try:
        response = await context.voters.ask_once(CONSUMER_PENDING, query, ASK_S)
    except MeshfoldError:
        return None
    command = response.command
    return None if command is None or command.is_forward else command


def is_state_loss(error: MeshfoldError) -> bool:
    """Return whether an error rejects a version until `accepts_state_loss`."""
    return error.fields.get("because") == STATE_LOSS


async def accepts_state_loss(context: RunContext, task: TaskDefinition) -> bool:
    """Return whether a rewind is pending for a task, or for the one that had its state in another version."""
    places = dict.fromkeys([(task.name.task, True), ("0", True), ("main", True), ("main", False)])
    for name, failover in places:
        if await pending_repair(context, task.renamed(name), failover=failover) is not None:
            return True
    return False


async def discard_if_requested(
    context: RunContext, task: TaskDefinition, checkpoints: Checkpoints
) -> ConsumerCommand | None:
    """Discard the checkpoint if a rewind is pending, and return that command.

    The next run completes the command. This function raises the errors of `Checkpoints.commit`.
    """
    if (command := await pending_repair(context, task, failover=not checkpoints.is_local)) is None:
        return None
    kept = {name: checkpoints.state.parts[name] for name in checkpoints.state.parts if name == ASSIGNMENT}
    kept |= task.salvage(context, checkpoints.state.parts, command)
    await checkpoints.commit(kept, [], checkpoints.producer_id.with_incarnation(os.urandom(8)), 0, Rewrite())
    _log.warning("%s: the checkpoint and its dead letters were discarded by a command", task.name.text)
    return command
